"""`lastgood up` and `lastgood down`: starts and stops a local cluster, with a process for each node."""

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
from typing import TYPE_CHECKING

import click
from click.decorators import FC

import lastgood
from lastgood.connection.endpoints import parse_endpoints
from lastgood_server.cluster.config import ConfigError
from lastgood_server.cluster.telemetry.logs import format_error_for_user
from lastgood_server.node.log.levels import (
    FIRST_LEVEL,
    OLD_LEVEL_REMEDIES,
    RELEASE,
    SERVING_LEVEL,
    THIS_BUILD,
    Build,
    NewerLevel,
    require_level,
)
from lastgood_server.tools.certs import CertsError
from lastgood_server.tools.cli.argument_types import Integer
from lastgood_server.tools.cli.client import (
    EXIT_NO_RESPONSE,
    EXIT_USAGE_ERROR,
    Client,
    Failure,
    json_option,
    to_failure,
)
from lastgood_server.tools.cli.extensions.fleets.fleet import make_fleet
from lastgood_server.tools.cli.output import Output, announce_if_slow
from lastgood_server.tools.local import LocalCluster, LocalClusterError, NotReady, OptionsDiffer
from lastgood_server.tools.local_secrets import is_secured
from lastgood_server.tools.localfiles import (
    CLUSTER_FILE,
    BadClusterFile,
    clusters_in,
    default_cluster_directory,
    read_cluster,
    record_last_cluster,
    state_directory,
)
from lastgood_server.tools.probe import cluster_view, link_error, ready_checks

if TYPE_CHECKING:
    from lastgood_server.tools.cli.cluster.restored_copy import RestoredCopy

READY_TIMEOUT_S = 60.0
HALT_GRACE_S = 10.0  # allows a node that has halted at a log entry to learn that the entry was skipped
DEFAULT_NODE_COUNT = 3
DEFAULT_HTTP_PORT = 7801
DEFAULT_RAFT_PORT = 7811
DEFAULT_BULK_PORT = 7821
DEFAULT_PORTS = (DEFAULT_HTTP_PORT, DEFAULT_RAFT_PORT, DEFAULT_BULK_PORT)

Ports = tuple[int | None, int | None, int | None]  # the HTTP, Raft and bulk ports of the first node, where specified

UP_EXAMPLE = """
\b
Example:
  lastgood up --detach
  lastgood status
  lastgood down
"""


def _directory_option(default: str) -> Callable[[FC], FC]:
    path_type = click.Path(file_okay=False, path_type=Path)
    return click.option("--data", "directory", type=path_type, help=f"Directory of the cluster.  [default: {default}]")


existing_directory_option = _directory_option("the most recently started local cluster")


def _port_option(protocol: str, default: int) -> Callable[[FC], FC]:
    help_text = f"First {protocol} port.  [default: {default}]"
    return click.option(f"--{protocol.lower()}-port", type=Integer(1, 65535), help=help_text)


@click.command("up", epilog=UP_EXAMPLE)
@click.option("--nodes", type=Integer(1, 9), default=None, help=f"Number of nodes.  [default: {DEFAULT_NODE_COUNT}]")
@click.option("--clusters", type=Integer(2, 9), default=None, help="Start a fleet of N single-node clusters.")
@_directory_option("~/.local/state/lastgood")
@_port_option("HTTP", DEFAULT_HTTP_PORT)
@_port_option("Raft", DEFAULT_RAFT_PORT)
@_port_option("bulk", DEFAULT_BULK_PORT)
@click.option("--secure", is_flag=True, help="Enable TLS and authentication with generated certificates and tokens.")
@click.option("--chaos", is_flag=True, help="Connect the nodes through proxies, for `lastgood chaos partition`.")
@click.option("--detach", is_flag=True, help="Return when the cluster is ready; the nodes keep running.")
@json_option
def up(
    nodes: int | None,
    clusters: int | None,
    directory: Path | None,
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

    If DIR was created by `lastgood cluster restore --copy`, its node is started, with settings that retain its history.

    You can move the directory of a stopped cluster. A copy refuses to start while the original exists.

    --secure writes tokens to DIR/token.read, DIR/token.write and DIR/token.admin, and the CA certificate to
    DIR/certs/ca.pem. Other commands use these files automatically unless you pass --endpoints.

    --chaos applies to a new or stopped cluster, and stays in effect until `lastgood down`.
    """
    stop_requested = _install_stop_handlers()
    ports = http_port, raft_port, bulk_port
    local_clusters: list[LocalCluster] = []
    started_ids: dict[LocalCluster, list[str]] = {}
    try:
        root = (directory or state_directory()).absolute()
        restored = _find_restored_copy(root)
        if restored and (clusters or nodes not in (None, 1)):
            raise OptionsDiffer(f"{root} holds a restored copy, which has one node; omit --nodes and --clusters")
        layout = list(_plan_layout(root, clusters, nodes, ports))
        if chaos and len(layout) > 1:
            raise OptionsDiffer(f"--chaos needs a single cluster, not a fleet of {len(layout)}")
        node_count = nodes or (1 if clusters else None)
        for cluster_directory, cluster_ports in layout:
            secrets_directory = local_clusters[0].folder if local_clusters else None
            cluster = _open_or_create(
                cluster_directory,
                node_count,
                cluster_ports,
                secure=secure,
                secrets_directory=secrets_directory,
                restored=restored,
            )
            _refuse_old_level(cluster)
            local_clusters.append(cluster)
        for cluster in local_clusters:
            started_ids[cluster] = cluster.start(chaos=chaos)
            if cluster.proxies.is_partitioned():  # waiting for readiness would only time out
                raise Failure("all nodes are started, but the cluster is partitioned; run `lastgood chaos heal`")
    except OptionsDiffer as error:
        raise Failure(str(error), exit_code=EXIT_USAGE_ERROR) from None
    except (LocalClusterError, BadClusterFile, ConfigError, CertsError, OSError) as error:
        for cluster, node_ids in started_ids.items():
            cluster.stop(node_ids)
        raise Failure(format_error_for_user(error)) from None

    for cluster, node_ids in started_ids.items():
        if node_ids and sys.stderr.isatty():
            click.echo(f"starting {', '.join(node_ids)} in {cluster.folder} …", err=True)
    for cluster in local_clusters:
        _wait_and_upgrade(cluster, stop_requested, started_ids[cluster], detach=detach)
    if len(local_clusters) > 1:
        _form_fleet(local_clusters)
    try:
        record_last_cluster(local_clusters[0].folder)
    except OSError as error:
        text = (
            f"cannot record this cluster ({format_error_for_user(error)}); other commands need --endpoints, "
            "and `down` needs --data"
        )
        click.echo(text, err=True)

    endpoints = [url for cluster in local_clusters for url in cluster.endpoints]
    all_nodes = [node for cluster in local_clusters for node in cluster.nodes]
    document = {"ready": endpoints, "folder": str(_root_directory(local_clusters)), "nodes": all_nodes}
    Output(as_json=as_json).line(document, f"ready {','.join(endpoints)}")
    if sys.stderr.isatty():
        click.echo(f"console {endpoints[0]}/ui/", err=True)
    if not detach:
        _run_in_foreground(local_clusters, stop_requested)


def _find_restored_copy(root: Path) -> RestoredCopy | None:
    """Returns the restored copy in `root`, unless that has a local cluster. Raises OptionsDiffer for other data."""
    if not root.is_dir() or (root / CLUSTER_FILE).exists() or clusters_in(root):
        return None
    from lastgood_server.tools.cli.cluster.restored_copy import inspect_directory  # This import is slow.

    return inspect_directory(root)


def _root_directory(clusters: list[LocalCluster]) -> Path:
    """Returns the directory that --data refers to. The clusters of a fleet are its subdirectories."""
    return clusters[0].folder if len(clusters) == 1 else clusters[0].folder.parent


def _plan_layout(
    root: Path, cluster_count: int | None, node_count: int | None, ports: Ports
) -> Iterator[tuple[Path, Ports]]:
    """Yields the directory and first ports of each cluster. Raises OptionsDiffer if `root` has a different layout."""
    fleet_directories = clusters_in(root)
    if cluster_count and (root / CLUSTER_FILE).exists():
        raise OptionsDiffer(f"{root} holds a single cluster; use another --data")
    if fleet_directories and cluster_count not in (None, len(fleet_directories)):
        raise OptionsDiffer(f"{root} holds {len(fleet_directories)} clusters, not {cluster_count}; use another --data")
    if fleet_directories and ports == (None, None, None):
        yield from ((directory, ports) for directory in fleet_directories)
        return
    if not cluster_count and not fleet_directories:
        yield root, ports
        return
    base_ports = [default if port is None else port for port, default in zip(ports, DEFAULT_PORTS, strict=True)]
    for index, letter in enumerate(ascii_lowercase[: cluster_count or len(fleet_directories)]):
        port_offset = index * (node_count or 1)
        http, raft, bulk = (port + port_offset for port in base_ports)
        yield root / letter, (http, raft, bulk)


def _wait_and_upgrade(
    cluster: LocalCluster, stop_requested: threading.Event, starting_ids: list[str], *, detach: bool
) -> None:
    """Waits until the cluster is ready, and then upgrades any nodes that run a different release."""
    try:
        _wait_until_ready(cluster, stop_requested, starting_ids if detach else cluster.ids)
        starting_ids = []  # the nodes have started, so a failed upgrade must not stop them
        _upgrade(cluster, stop_requested, [] if detach else cluster.ids)
    except NotReady as error:
        raise Failure(str(error), exit_code=EXIT_NO_RESPONSE, lines=True) from None
    except LocalClusterError as error:
        cluster.stop(starting_ids)
        raise Failure(str(error), lines=True) from None


def _form_fleet(clusters: list[LocalCluster]) -> None:
    """Combines the clusters into a fleet, or updates their addresses if they already form one."""
    trust = clusters[0].trust()
    urls_by_name = {cluster.folder.name: ",".join(cluster.endpoints) for cluster in clusters}
    client = Client(clusters[0].endpoints, trust.token, trust.cafile, READY_TIMEOUT_S, Output(as_json=False))
    try:
        asyncio.run(make_fleet(client, urls_by_name))
    except lastgood.LastgoodError as error:
        raise to_failure(error) from None


@click.command("down", epilog="\b\nExample:\n  lastgood down --data /tmp/try")
@existing_directory_option
@json_option
def down(directory: Path | None, as_json: bool) -> None:
    """Stop a local cluster and keep its data.

    Returns when all nodes, and the proxies of `lastgood up --chaos`, have exited. Without --data, the command stops the
    most recently started cluster, and fails if LASTGOOD_ENDPOINTS points to a different one.
    """
    try:
        root, clusters = find_clusters(directory)
        running_nodes = [_node_label(cluster, node, clusters) for cluster in clusters for node in cluster.running()]
        location = "" if directory else f" in {root}"
        with announce_if_slow(f"stopping {', '.join(running_nodes)}{location}"):
            killed_nodes = [_node_label(cluster, node, clusters) for cluster in clusters for node in cluster.stop()]
    except (LocalClusterError, BadClusterFile, ConfigError, OSError) as error:
        raise Failure(format_error_for_user(error)) from None
    text = f"stopped {', '.join(running_nodes)}{location}" if running_nodes else f"nothing was running{location}"
    kill_note = f" (had to kill {', '.join(killed_nodes)})" if killed_nodes else ""
    Output(as_json=as_json).line({"stopped": running_nodes, "killed": killed_nodes}, text + kill_note)


def find_clusters(directory: Path | None) -> tuple[Path, list[LocalCluster]]:
    """Returns the directory that --data selects, and the cluster or the clusters of the fleet in it."""
    root = (directory or default_cluster_directory()).absolute()
    if directory is None and root in clusters_in(root.parent):
        root = root.parent
    clusters = [LocalCluster(path) for path in clusters_in(root) or [root]]
    if directory is None:
        _require_matching_endpoints(clusters, os.environ.get("LASTGOOD_ENDPOINTS"))
    return root, clusters


def _node_label(cluster: LocalCluster, node_id: str, clusters: list[LocalCluster]) -> str:
    return node_id if len(clusters) == 1 else f"{cluster.folder.name}/{node_id}"


def _require_matching_endpoints(clusters: list[LocalCluster], env_value: str | None) -> None:
    """Fails if LASTGOOD_ENDPOINTS points to other nodes, because the user may not be aware of the local cluster."""
    if not env_value:
        return
    try:
        env_endpoints = parse_endpoints(env_value)
    except ValueError as error:
        raise Failure(f"LASTGOOD_ENDPOINTS: {error}", exit_code=EXIT_USAGE_ERROR) from None
    endpoints = [url for cluster in clusters for url in cluster.endpoints]
    if not {*map(_normalized_address, env_endpoints)} <= {*map(_normalized_address, endpoints)}:
        directory = _root_directory(clusters)
        raise Failure(
            f"the local cluster started last is {','.join(endpoints)} in {directory}, but "
            f"LASTGOOD_ENDPOINTS names {','.join(env_endpoints)}; to select the local cluster, pass --data "
            f"{shlex.quote(str(directory))}",
            exit_code=EXIT_USAGE_ERROR,
        )


def _normalized_address(url: str) -> str:
    return url.partition("://")[2].replace("localhost:", "127.0.0.1:")


def _install_stop_handlers() -> threading.Event:
    """Returns an event that is set by Ctrl-C, SIGTERM or closing the terminal.

    The signals only set this event, so that they never interrupt the start of a node.
    """
    stop_requested = threading.Event()
    for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        is_ignored_by_nohup = signal_number == signal.SIGHUP and signal.getsignal(signal_number) == signal.SIG_IGN
        if not is_ignored_by_nohup:
            signal.signal(signal_number, lambda *_: stop_requested.set())
    return stop_requested


def _open_or_create(
    root: Path,
    node_count: int | None,
    ports: Ports,
    *,
    secure: bool,
    secrets_directory: Path | None = None,
    restored: RestoredCopy | None = None,
) -> LocalCluster:
    """Opens or creates the cluster in `root`. Raises OptionsDiffer if the options contradict an existing cluster.

    In a fleet, `secrets_directory` is the directory of the first cluster, whose certificates and tokens all share.
    """
    if read_cluster(root) is None:
        http, raft, bulk = (port or default for port, default in zip(ports, DEFAULT_PORTS, strict=True))
        return LocalCluster.create(
            root,
            nodes=node_count or DEFAULT_NODE_COUNT,
            http_port=http,
            raft_port=raft,
            bulk_port=bulk,
            secure=secure,
            secure_like=secrets_directory,
            restored=restored.identity if restored else None,
            settings=restored.settings if restored else None,
        )
    cluster = LocalCluster(root)
    if secure and not is_secured(root):
        raise OptionsDiffer(f"{root} holds a cluster that was created without --secure; use another --data")
    first_node = cluster.nodes[0]
    existing_options = {
        "--nodes": len(cluster.nodes),
        "--http-port": int(first_node.http.rpartition(":")[2]),
        "--raft-port": int(first_node.raft.rpartition(":")[2]),
        "--bulk-port": int(first_node.bulk.rpartition(":")[2]),
    }
    for (option, value), requested_value in zip(existing_options.items(), (node_count, *ports), strict=True):
        if requested_value is not None and requested_value != value:
            raise OptionsDiffer(
                f"{root} holds a cluster with {option} {value}, not {requested_value}; use another --data"
            )
    return cluster


def _refuse_old_level(cluster: LocalCluster) -> None:
    """Fails if nodes of another release are running at a feature level at which a new node could not join them."""
    urls = [cluster.node(node_id).http for node_id in cluster.running()]
    views = [view for url in urls if (view := cluster_view(url, trust=cluster.trust()))]
    level = max((view.get("cluster_version", FIRST_LEVEL) for view in views), default=SERVING_LEVEL)
    releases = {node.get("version", "") for view in views for node in view["nodes"]}
    if level < SERVING_LEVEL and releases - {None, RELEASE}:
        raise Failure(
            f"the nodes in {cluster.folder} are running at feature level {level}, but {OLD_LEVEL_REMEDIES}. "
            "To do the latter, remove any level_max from each node.toml, and run `lastgood down` and then `lastgood up`"
        )


def _upgrade(cluster: LocalCluster, stop_requested: threading.Event, ids_to_stop_on_abort: list[str]) -> None:
    """Restarts the nodes that run a different release than the installed one.

    They are restarted one at a time, with the leader last, so that the cluster stays available. If `_wait_until_ready`
    raises an error, the remaining nodes are not upgraded.
    """
    trust = cluster.trust()
    view = next(filter(None, (cluster_view(url, trust=trust) for url in cluster.endpoints)), None)
    if view is None:  # the cluster requires a token that this user cannot read
        return
    releases = {node["id"]: node["version"] for node in view["nodes"]}
    ids_to_restart = [node_id for node_id in cluster.ids if releases.get(node_id) not in (None, RELEASE)]
    if not ids_to_restart:
        return
    try:
        require_level(Build(view["cluster_version"], releases.get(view["leader"]) or ""), THIS_BUILD)
    except NewerLevel as error:
        click.echo(f"the nodes keep running their current release: {error}", err=True)
        return
    ids_to_restart.sort(key=lambda node_id: node_id == view["leader"])
    for node_id in ids_to_restart:
        _wait_until_ready(cluster, stop_requested, ids_to_stop_on_abort, installed=True)
        click.echo(f"node {node_id} changes from {releases[node_id]} to {RELEASE}", err=True)
        cluster.stop([node_id])  # a leader transfers its leadership before it exits
        cluster.start([node_id])
    _wait_until_ready(cluster, stop_requested, ids_to_stop_on_abort, installed=True)


def _wait_until_ready(
    cluster: LocalCluster, stop_requested: threading.Event, ids_to_stop_on_abort: list[str], *, installed: bool = False
) -> None:
    """Waits for readiness in short steps, so that Ctrl-C takes effect immediately.

    Errors in the connections between nodes are printed as they occur. The nodes keep retrying, but such errors are
    rarely temporary. With `installed`, it also waits for snapshot transfers to finish.
    """
    started_s = time.monotonic()
    reported_ids = set[str]()
    while True:
        try:
            cluster.wait_ready(timeout_s=0.5, installed=installed)
            return
        except NotReady as not_ready:
            if stop_requested.is_set():
                cluster.stop(ids_to_stop_on_abort)
                raise click.Abort from None
            if time.monotonic() > started_s + READY_TIMEOUT_S:
                raise NotReady(f"after {READY_TIMEOUT_S:g} s {not_ready}") from None
            for node in cluster.nodes:
                is_grace_over = time.monotonic() > started_s + HALT_GRACE_S
                if is_grace_over and "halted" in ready_checks(node.http, trust=cluster.trust()):
                    raise
                if node.id not in reported_ids and (error := link_error(node.http, trust=cluster.trust())):
                    reported_ids.add(node.id)
                    click.echo(f"node {node.id}: {error}; see {cluster.folder}/{node.id}/node.log", err=True)


def _run_in_foreground(clusters: list[LocalCluster], stop_requested: threading.Event) -> None:
    """Waits for a stop signal, and then stops the nodes. Nodes that exit are reported but not restarted.

    It also returns when no node is left, for example after `lastgood down` in another terminal.
    """
    running_nodes = [_node_label(cluster, node, clusters) for cluster in clusters for node in cluster.ids]
    # `Event.wait` briefly holds the lock that `set` needs, so a signal handler that interrupted it would deadlock.
    while running_nodes and not stop_requested.is_set():
        time.sleep(0.2)
        previous_nodes = running_nodes
        running_nodes = [_node_label(cluster, node, clusters) for cluster in clusters for node in cluster.running()]
        for node in set(previous_nodes) - set(running_nodes):
            click.echo(f"node {node} has exited; run `lastgood up` to restart it", err=True)
    for cluster in clusters:
        if running_nodes:
            cluster.stop()
        elif cluster.proxies.configured:
            cluster.stop([])  # stops only the proxies, because another `lastgood up` may have started nodes by now
