"""Fetches a state over real sockets."""

from __future__ import annotations


def fetch(node, client):
    manifest = client.run()
    client.list_entry.finish("done")
    return node.image(manifest)
