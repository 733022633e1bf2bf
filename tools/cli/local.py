"""`lastgood up` and `lastgood down`: starts and stops a local cluster, with a process for each node."""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from string import ascii_lowercase

import click
from click.decorators import FC

import lastgood
from lastgood.connection.endpoints import parse_endpoints
from lastgood_server.cluster.config import ConfigError
from lastgood_server.cluster.telemetry.logs import plain
from lastgood_server.node.log.levels import RELEASE, THIS, Build, NewerLevel, require_level
from lastgood_server.tools.certs import CertsError
from lastgood_server.tools.cli.client import NO_ANSWER, USAGE, Client, Failure, failure, json_option
from lastgood_server.tools.cli.fleet import make_fleet
from lastgood_server.tools.cli.output import Output, announced
from lastgood_server.tools.cli.refs import Integer
from lastgood_server.tools.local import LocalCluster, LocalClusterError, NotReady, OptionsDiffer
from lastgood_server.tools.local_secrets import is_secured
from lastgood_server.tools.localfiles import (
    CLUSTER_FILE,
    BadClusterFile,
    clusters_in,
    default_folder,
    note_last,
    read_cluster,
    state_folder,
)
from lastgood_server.tools.probe import cluster_view, link_error, ready_checks

READY_TIMEOUT_S = 60.0
HALTED_S = 10.0  # for a node that has halted at an entry to hear of a skip
HTTP_PORT, RAFT_PORT, TRANSFER_PORT, NODES = 7801, 7811, 7821, 3

UP_EXAMPLE = """
\b
Example:
  lastgood up --detach
  lastgood status
  lastgood down
"""


def _folder_option(default: str) -> Callable[[FC], FC]:
    kind = click.Path(file_okay=False, path_type=Path)
    return click.option("--data", "folder", type=kind, help=f"Directory of the cluster.  [default: {default}]")


existing_folder_option = _folder_option("the most recently started local cluster")


def _port_option(what: str, default: int) -> Callable[[FC], FC]:
    text = f"First {what} port.  [default: {default}]"
    return click.option(f"--{what.lower()}-port", type=Integer(1, 65535), help=text)


@click.command("up", epilog=UP_EXAMPLE)
@click.option("--nodes", type=Integer(1, 9), default=None, help=f"Number of nodes.  [default: {NODES}]")
@click.option("--clusters", type=Integer(2, 9), default=None, help="Start a fleet of N single-node clusters.")
@_folder_option("~/.local/state/lastgood")
@_port_option("HTTP", HTTP_PORT)
@_port_option("Raft", RAFT_PORT)
@_port_option("bulk", TRANSFER_PORT)
@click.option("--secure", is_flag=True, help="Enable TLS and authentication with generated certificates and tokens.")
@click.option("--chaos", is_flag=True, help="Connect the nodes through proxies, for `lastgood chaos partition`.")
@click.option("--detach", is_flag=True, help="Return when the cluster is ready; the nodes keep running.")
@json_option
def up(
    nodes: int | None,
    clusters: int | None,
    folder: Path | None,
    http_port: int | None,
    raft_port: int | None,
    bulk_port: int | None,
    secure: bool,
    chaos: bool,
    detach: bool,
    as_json: bool,
) -> None:
    """Start a local cluster, or restart its stopped nodes.

    Prints `ready URL,URL,URL` when the cluster accepts requests. Without --detach, the command runs until you press
    Ctrl-C and then stops the nodes. The nodes inherit all LASTGOOD_* settings, but LASTGOOD_TOKEN_FILE only if it names
    a table of roles.

    Nodes that run a different release than the installed one are restarted one at a time, so the cluster stays
    available.

    You can move the directory of a stopped cluster. A copy refuses to start while the original exists.

    --secure writes tokens to DIR/token.read, DIR/token.write and DIR/token.admin, and the CA certificate to
    DIR/certs/ca.pem. Other commands use these files automatically unless you pass --endpoints.

    --chaos applies to a new or stopped cluster, and stays in effect until `lastgood down`.
    """
    stop = _asked_to_stop()
    ports = http_port, raft_port, bulk_port
    made: list[LocalCluster] = []
    started: dict[LocalCluster, list[str]] = {}
    try:
        places = list(_places((folder or state_folder()).absolute(), clusters, nodes, ports))
        if chaos and len(places) > 1:
            raise OptionsDiffer(f"--chaos needs a single cluster, not a fleet of {len(places)}")
        for root, own in places:
            like = made[0].folder if made else None
            made.append(_open_or_create(root, nodes or (1 if clusters else None), own, secure=secure, like=like))
        for cluster in made:
            started[cluster] = cluster.start(chaos=chaos)
            if cluster.proxies.is_partitioned():  # waiting for readiness would only time out
                raise Failure("all nodes are started, but the cluster is partitioned; run `lastgood chaos heal`")
    except OptionsDiffer as error:
        raise Failure(str(error), exit_code=USAGE) from None
    except (LocalClusterError, BadClusterFile, ConfigError, CertsError, OSError) as error:
        for cluster, new in started.items():
            cluster.stop(new)
        raise Failure(plain(error)) from None
    for cluster, new in started.items():
        if new and sys.stderr.isatty():
            click.echo(f"starting {', '.join(new)} in {cluster.folder} …", err=True)
    for cluster in made:
        _make_ready(cluster, stop, started[cluster], detach=detach)
    if len(made) > 1:
        _make_fleet(made)
    try:
        note_last(made[0].folder)
    except OSError as error:
        text = f"cannot record this cluster ({plain(error)}); other commands need --endpoints, and `down` needs --data"
        click.echo(text, err=True)
    endpoints = [url for cluster in made for url in cluster.endpoints]
    rows = [node for cluster in made for node in cluster.nodes]
    place = made[0].folder if len(made) == 1 else made[0].folder.parent
    document = {"ready": endpoints, "folder": str(place), "nodes": rows}
    Output(as_json=as_json).line(document, f"ready {','.join(endpoints)}")
    if sys.stderr.isatty():
        click.echo(f"console {endpoints[0]}/ui/", err=True)
    if not detach:
        _stay(made, stop)


Ports = tuple[int | None, int | None, int | None]


def _places(root: Path, clusters: int | None, nodes: int | None, ports: Ports) -> Iterator[tuple[Path, Ports]]:
    """Yields the folder of each cluster and its first ports. Raises OptionsDiffer."""
    there = clusters_in(root)
    if clusters and (root / CLUSTER_FILE).exists():
        raise OptionsDiffer(f"{root} holds a single cluster; use another --data")
    if there and clusters not in (None, len(there)):
        raise OptionsDiffer(f"{root} holds {len(there)} clusters, not {clusters}; use another --data")
    if there and ports == (None, None, None):
        yield from ((folder, ports) for folder in there)
        return
    if not clusters and not there:
        yield root, ports
        return
    usual = HTTP_PORT, RAFT_PORT, TRANSFER_PORT
    for number, letter in enumerate(ascii_lowercase[: clusters or len(there)]):
        firsts = [first if given is None else given for given, first in zip(ports, usual, strict=True)]
        http, raft, bulk = (first + number * (nodes or 1) for first in firsts)
        yield root / letter, (http, raft, bulk)


def _make_ready(cluster: LocalCluster, stop: threading.Event, started: list[str], *, detach: bool) -> None:
    """Waits until the cluster is ready, and upgrades nodes of another release."""
    try:
        _wait(cluster, stop, started if detach else cluster.ids)
        started = []
        _upgrade(cluster, stop, [] if detach else cluster.ids)
    except NotReady as error:
        raise Failure(str(error), exit_code=NO_ANSWER, lines=True) from None
    except LocalClusterError as error:
        cluster.stop(started)  # not all were ready yet
        raise Failure(str(error), lines=True) from None


def _make_fleet(made: list[LocalCluster]) -> None:
    """Makes the clusters a fleet. One that exists gets their present addresses."""
    trust = made[0].trust()
    clusters = {cluster.folder.name: ",".join(cluster.endpoints) for cluster in made}
    client = Client(made[0].endpoints, trust.token, trust.cafile, READY_TIMEOUT_S, Output(as_json=False))
    try:
        asyncio.run(make_fleet(client, clusters))
    except lastgood.LastgoodError as error:
        raise failure(error) from None


@click.command("down", epilog="\b\nExample:\n  lastgood down --data /tmp/try")
@existing_folder_option
@json_option
def down(folder: Path | None, as_json: bool) -> None:
    """Stop a local cluster and keep its data.

    Returns when all nodes, and the proxies of `lastgood up --chaos`, have exited. Without --data, the command stops the
    most recently started cluster, and fails if LASTGOOD_ENDPOINTS points to a different one.
    """
    try:
        root, clusters = find_clusters(folder)
        running = [_named(cluster, node, clusters) for cluster in clusters for node in cluster.running()]
        where = "" if folder else f" in {root}"
        with announced(f"stopping {', '.join(running)}{where}"):
            killed = [_named(cluster, node, clusters) for cluster in clusters for node in cluster.stop()]
    except (LocalClusterError, BadClusterFile, ConfigError, OSError) as error:
        raise Failure(plain(error)) from None
    text = f"stopped {', '.join(running)}{where}" if running else f"nothing was running{where}"
    hurt = f" (had to kill {', '.join(killed)})" if killed else ""
    Output(as_json=as_json).line({"stopped": running, "killed": killed}, text + hurt)


def find_clusters(folder: Path | None) -> tuple[Path, list[LocalCluster]]:
    """Returns the directory that --data selects, and the cluster or the clusters of the fleet in it."""
    root = (folder or default_folder()).absolute()
    if folder is None and root in clusters_in(root.parent):
        root = root.parent
    clusters = [LocalCluster(each) for each in clusters_in(root) or [root]]
    if folder is None:
        _require_meant(clusters, os.environ.get("LASTGOOD_ENDPOINTS"))
    return root, clusters


def _named(cluster: LocalCluster, node: str, clusters: list[LocalCluster]) -> str:
    return node if len(clusters) == 1 else f"{cluster.folder.name}/{node}"


def _require_meant(clusters: list[LocalCluster], named: str | None) -> None:
    """Refuses to use the cluster started last if LASTGOOD_ENDPOINTS names another one: the user may not know of the
    former."""
    if not named:
        return
    try:
        given = parse_endpoints(named)
    except ValueError as error:
        raise Failure(f"LASTGOOD_ENDPOINTS: {error}", exit_code=USAGE) from None
    endpoints = [url for cluster in clusters for url in cluster.endpoints]
    if not {*map(_place, given)} <= {*map(_place, endpoints)}:
        folder = clusters[0].folder if len(clusters) == 1 else clusters[0].folder.parent
        raise Failure(
            f"the local cluster started last is {','.join(endpoints)} in {folder}, but "
            f"LASTGOOD_ENDPOINTS names {','.join(given)}; to select the local cluster, pass --data "
            f"{shlex.quote(str(folder))}",
            exit_code=USAGE,
        )


def _place(url: str) -> str:
    return url.partition("://")[2].replace("localhost:", "127.0.0.1:")


def _asked_to_stop() -> threading.Event:
    """Returns an event that Ctrl-C, SIGTERM and a closed terminal set, so that they never interrupt a start half
    way. A closed terminal does not under `nohup`."""
    asked = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: asked.set())
    return asked


def _open_or_create(
    root: Path, nodes: int | None, ports: Ports, *, secure: bool, like: Path | None = None
) -> LocalCluster:
    """`like`: folder of the first cluster of the fleet, whose certificates and tokens all have."""
    if read_cluster(root) is None:
        http, raft, bulk = (
            given or usual for given, usual in zip(ports, (HTTP_PORT, RAFT_PORT, TRANSFER_PORT), strict=True)
        )
        return LocalCluster.create(
            root, nodes=nodes or NODES, http_port=http, raft_port=raft, bulk_port=bulk, secure=secure, secure_like=like
        )
    cluster = LocalCluster(root)
    if secure and not is_secured(root):
        raise OptionsDiffer(f"{root} holds a cluster that was created without --secure; use another --data")
    first = cluster.nodes[0]
    have = {
        "--nodes": len(cluster.nodes),
        "--http-port": int(first.http.rpartition(":")[2]),
        "--raft-port": int(first.raft.rpartition(":")[2]),
        "--bulk-port": int(first.bulk.rpartition(":")[2]),
    }
    for (option, value), given in zip(have.items(), (nodes, *ports), strict=True):
        if given is not None and given != value:
            raise OptionsDiffer(f"{root} holds a cluster with {option} {value}, not {given}; use another --data")
    return cluster


def _upgrade(cluster: LocalCluster, stop: threading.Event, ours: list[str]) -> None:
    """Restarts nodes of another release with the installed one: one at a time and the leader last, so that clients
    don't notice.

    Raises as `_wait` does, and leaves the remaining nodes as they are.
    """
    trust = cluster.trust()
    view = next(filter(None, (cluster_view(url, trust=trust) for url in cluster.endpoints)), None)
    if view is None:  # the cluster is secured, and we can't read the token
        return
    if "cluster_version" not in view:
        click.echo("to upgrade nodes of this old release run `lastgood down`, then `lastgood up`", err=True)
        return
    releases = {row["id"]: row["version"] for row in view["nodes"]}
    others = [node_id for node_id in cluster.ids if releases.get(node_id) not in (None, RELEASE)]
    if not others:
        return
    try:
        require_level(Build(view["cluster_version"], releases.get(view["leader"]) or ""), THIS)
    except NewerLevel as error:
        click.echo(f"the nodes keep running their current release: {error}", err=True)
        return
    others.sort(key=lambda node_id: node_id == view["leader"])
    for node_id in others:
        _wait(cluster, stop, ours, installed=True)
        click.echo(f"node {node_id} changes from {releases[node_id]} to {RELEASE}", err=True)
        cluster.stop([node_id])  # it hands over the leadership first
        cluster.start([node_id])
    _wait(cluster, stop, ours, installed=True)


def _wait(cluster: LocalCluster, stop: threading.Event, ours: list[str], *, installed: bool = False) -> None:
    """Waits for readiness in short steps, so that Ctrl-C during the start stops our nodes at once.

    Shows errors of links as they occur: the nodes keep trying, but such an error rarely goes away.
    """
    began, shown = time.monotonic(), set[str]()
    while True:
        try:
            cluster.wait_ready(timeout_s=0.5, installed=installed)
            return
        except NotReady as late:
            if stop.is_set():
                cluster.stop(ours)
                raise click.Abort from None
            if time.monotonic() > began + READY_TIMEOUT_S:
                raise NotReady(f"after {READY_TIMEOUT_S:g} s {late}") from None
            for node in cluster.nodes:
                if time.monotonic() > began + HALTED_S and "halted" in ready_checks(node.http, trust=cluster.trust()):
                    raise
                if node.id not in shown and (error := link_error(node.http, trust=cluster.trust())):
                    shown.add(node.id)
                    click.echo(f"node {node.id}: {error}; see {cluster.folder}/{node.id}/node.log", err=True)


def _stay(clusters: list[LocalCluster], stop: threading.Event) -> None:
    """Waits for Ctrl-C, or until no node runs (after `lastgood down` in another terminal). Restarts nothing."""

    def look() -> list[str]:
        return [_named(cluster, node, clusters) for cluster in clusters for node in cluster.running()]

    running = [_named(cluster, node, clusters) for cluster in clusters for node in cluster.ids]  # all were ready
    while running and not stop.wait(0.5):
        before, running = running, look()
        for node in set(before) - set(running):
            click.echo(f"node {node} has exited; run `lastgood up` to restart it", err=True)
    for cluster in clusters:
        if running:
            cluster.stop()
        elif cluster.proxies.configured:
            cluster.stop([])  # only the proxies: another `lastgood up` may have started nodes by now
