"""`lastgood chaos partition` and `lastgood chaos heal`: network partitions in the user's local cluster."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click

from lastgood_server.cluster.telemetry.logs import format_error_for_user
from lastgood_server.tools.cli.client import EXIT_USAGE_ERROR, Failure, json_option
from lastgood_server.tools.cli.cluster.local import existing_directory_option, find_clusters
from lastgood_server.tools.cli.output import Output
from lastgood_server.tools.local import LocalCluster, LocalClusterError
from lastgood_server.tools.localfiles import BadClusterFile
from lastgood_server.tools.probe import ready_checks, wait_until

EXAMPLE: Final = "\b\nExample:\n  lastgood up --chaos --detach\n  lastgood chaos partition n3\n  lastgood chaos heal"
DETECTION_TIMEOUT_S: Final = 30.0


@click.command("partition", epilog=EXAMPLE)
@click.argument("node_ids", metavar="NODE...", nargs=-1, required=True)
@existing_directory_option
@json_option
def partition(node_ids: tuple[str, ...], directory: Path | None, as_json: bool) -> None:
    """Isolate nodes of a cluster started with `lastgood up --chaos`.

    The named nodes can reach each other, but not the remaining nodes. Clients can still reach every node. A new
    partition replaces the previous one. The command returns when the nodes without a quorum have lost their leader.
    """
    with _proxied_cluster(directory) as cluster:
        if unknown_ids := [node_id for node_id in node_ids if node_id not in cluster.ids]:
            raise Failure(
                f"unknown node {unknown_ids[0]!r}: the nodes are {', '.join(cluster.ids)}", exit_code=EXIT_USAGE_ERROR
            )
        isolated_ids = [node_id for node_id in cluster.ids if node_id in node_ids]
        other_ids = [node_id for node_id in cluster.ids if node_id not in node_ids]
        if not other_ids:
            raise Failure(
                f"cannot isolate {', '.join(isolated_ids)}: no node would be on the other side",
                exit_code=EXIT_USAGE_ERROR,
            )
        cluster.proxies.partition(isolated_ids, cluster.ids)
        for side in (isolated_ids, other_ids):
            has_quorum = 2 * len(side) > len(cluster.ids)
            if not has_quorum:
                _wait_until_leaderless(cluster, side)
    text = f"isolated {', '.join(isolated_ids)} from {', '.join(other_ids)}"
    Output(as_json=as_json).line({"isolated": isolated_ids, "others": other_ids}, text)


@click.command("heal", epilog=EXAMPLE)
@existing_directory_option
@json_option
def heal(directory: Path | None, as_json: bool) -> None:
    """Reconnect the nodes after `lastgood chaos partition`.

    The command does not wait for the nodes to catch up. `lastgood status` shows their progress.
    """
    with _proxied_cluster(directory) as cluster:
        cluster.proxies.partition((), cluster.ids)
    Output(as_json=as_json).line({"connected": cluster.ids}, f"connected {', '.join(cluster.ids)}")


@contextmanager
def _proxied_cluster(directory: Path | None) -> Iterator[LocalCluster]:
    """Finds the cluster as `lastgood down` does, and turns the errors of the block into messages."""
    try:
        root, clusters = find_clusters(directory)
        if len(clusters) > 1:
            raise Failure(f"{root} holds a fleet, but partitions need a single cluster from `lastgood up --chaos`")
        if not clusters[0].proxies.configured:
            option = f"--data {shlex.quote(str(root))}"
            raise Failure(
                f"the cluster is not running with --chaos; run `lastgood down {option}`, "
                f"then `lastgood up --chaos {option}`"
            )
        yield clusters[0]
    except LocalClusterError as error:
        raise Failure(f"{error}; start one with `lastgood up --chaos`") from None
    except (BadClusterFile, OSError) as error:
        raise Failure(format_error_for_user(error)) from None


def _wait_until_leaderless(cluster: LocalCluster, minority: list[str]) -> None:
    def has_leader(node_id: str) -> bool:
        return ready_checks(cluster.node(node_id).http, trust=cluster.trust()).get("leader", False)

    if not wait_until(lambda: not any(map(has_leader, minority)), timeout_s=DETECTION_TIMEOUT_S):
        raise Failure(
            f"the proxies are cut, but the side of {', '.join(minority)} still has a leader after "
            f"{DETECTION_TIMEOUT_S:g} s. Addresses set by `lastgood members` bypass the proxies. "
            "Run `lastgood chaos heal` to reconnect all links"
        )
