"""Fetches a state over real sockets."""


def fetch(node, client):
    manifest = client.run()
    client.list_entry.finish("done")
    return node.image(manifest)
