"""`lastgood cluster`: groups the commands that save and restore a whole cluster."""

import click

from lastgood_server.tools.cli.cluster.restore import restore
from lastgood_server.tools.cli.cluster.save import save
from lastgood_server.tools.cli.cluster.status import status


@click.group(
    epilog="\b\nExample:\n  lastgood cluster save /srv/save --config /etc/lastgood/node.toml\n"
    "  lastgood cluster restore /srv/save --data /var/lib/lastgood --as games-2"
)
def cluster() -> None:
    """Save and restore a whole cluster, with its snapshots and history."""


cluster.add_command(save)
cluster.add_command(restore)
cluster.add_command(status)
