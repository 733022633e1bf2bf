"""Runs a local cluster, with a process for each node, for `lastgood up` and `down`, the demo, chaos and tests.

It never restarts a node by itself. The locks on the data folders tell which nodes run, so several `LocalCluster`
objects, even in several processes, can manage one folder.
"""

from __future__ import annotations

import dataclasses
import fcntl
import itertools
import os
import random
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, ClassVar, Final

from lastgood_server.cluster.config import NodeConfig, Peer, config_to_toml, field_values, load_config, toml_value
from lastgood_server.cluster.security.tokens import is_token_table
from lastgood_server.cluster.storage.folder_lock import holder, started_with
from lastgood_server.tools import localfiles
from lastgood_server.tools.local_proxies import LISTENERS, LocalProxies
from lastgood_server.tools.localfiles import (
    BadClusterFile,
    ClusterFile,
    LocalNode,
    Secrets,
    former_folder,
    read_cluster,
    write_atomically,
    write_cluster,
)
from lastgood_server.tools.probe import leader_of, ready, ready_checks, usable, wait_until, why_not_ready

NODES_MAX: Final = 9
# Below the kernel's range for outgoing connections, so that no client takes the port of a node that is being restarted.
FREE_PORTS = range(12_000, 24_000)  # tests/workers.py gives each test worker its own range
PROXY_PORTS: Final = range(24_000, 32_000)  # separate: a node may bind its ports late
PER_NODE_ENV: Final = frozenset(
    f"LASTGOOD_{name}" for name in ("ID", "DATA", "CLUSTER_ID", "HTTP_LISTEN", "RAFT_LISTEN", "BULK_LISTEN", "PEERS")
)
CLIENT_ENV: Final = frozenset({"LASTGOOD_ENDPOINTS", "LASTGOOD_CACERT"})
TOKEN_FILE_ENV: Final = "LASTGOOD_TOKEN_FILE"
# -P: the user's folder may have a cluster.py
NODE_COMMAND: Final = (sys.executable, "-P", "-m", "lastgood_server.cluster.node_main")
STOP_GRACE_S: Final = 15.0
TAIL_BYTES: Final = 16_000
TAIL_LINES: Final = 5
TAIL_LINE: Final = 300
LAST_LINE: Final = 2000  # it says what to do
FATAL_LINE_PREFIX: Final = "lastgood node: "  # of the line in which cluster/node_main.py says why the node ends

# Changes command and environment of a node's process, to run it in a container or namespace.
Launch = Callable[[str, Sequence[str], Mapping[str, str]], tuple[Sequence[str], Mapping[str, str]]]


class LocalClusterError(Exception):
    """The cluster could not be started or found. The text says what to do."""


class OptionsDiffer(LocalClusterError):
    """The folder has a cluster that was made with other options."""


class NotReady(LocalClusterError):
    """The nodes run, but there was no leader, or a node did not answer in time."""


class LocalCluster:
    """Cluster of the nodes in one folder.

    `env` is added to the environment of every process that this object starts. `command` runs a node. `launch` may
    change both for each node.
    """

    start_process: ClassVar[Callable[..., subprocess.Popen[bytes]]] = subprocess.Popen

    def __init__(
        self,
        folder: str | os.PathLike[str],
        *,
        env: Mapping[str, str] | None = None,
        command: Sequence[str] = NODE_COMMAND,
        launch: Launch | None = None,
    ) -> None:
        self.folder = Path(folder).absolute()
        self.proxies = LocalProxies(self.folder)
        self._env = dict(env or {})
        self._command = tuple(command)
        self._launch = launch
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        found = read_cluster(self.folder)
        if found is None:
            raise LocalClusterError(f"{self.folder} holds no cluster")
        self._file = found

    # ------------------------------------------------------------------ making

    @classmethod
    def create(
        cls,
        folder: str | os.PathLike[str],
        *,
        nodes: int = 3,
        http_port: int = 0,
        raft_port: int = 0,
        bulk_port: int = 0,
        settings: Mapping[str, Any] | None = None,
        env: Mapping[str, str] | None = None,
        peers_of: PeersOf | None = None,
        command: Sequence[str] = NODE_COMMAND,
        secure: bool = False,
        secure_like: Path | None = None,
        host_of: Callable[[str], str] | None = None,
        launch: Launch | None = None,
    ) -> LocalCluster:
        """Writes the files of a new cluster, and starts nothing. Ports count up from those given; 0 means free ones.

        `secure`: make certificates and tokens, see tools/localfiles.py; `secure_like`: with the authority and the
        tokens of the cluster in that folder. `peers_of(id, nodes)` returns the addresses at which node `id` reaches the
        others (such as proxies), by default their own. `host_of(id)` returns the address on which a node listens, by
        default loopback. Raises LocalClusterError if the folder has a cluster or a port is taken, ConfigError for bad
        settings.
        """
        if not 1 <= nodes <= NODES_MAX:
            raise LocalClusterError(f"{nodes} nodes: a local cluster has 1 to {NODES_MAX}")
        root = Path(folder).absolute()
        with new_folder(root), folder_lock(root):
            if read_cluster(root) is not None:
                raise LocalClusterError(f"{root} already holds a cluster")
            ports = choose_ports(nodes, (http_port, raft_port, bulk_port))
            scheme = "https" if secure else "http"
            rows = [node_row(root, number, own, scheme, host_of) for number, own in enumerate(ports, 1)]
            if secure:
                localfiles.make_secrets(root, [row.id for row in rows], secure_like)
            cluster_id = f"local-{random.SystemRandom().getrandbits(48):012x}"
            for row in rows:
                own = localfiles.settings_of(root, row.id) if secure else {}
                write_node(root, row, rows, cluster_id, {**own, **(settings or {})}, peers_of)
            write_cluster(root, ClusterFile(cluster_id, rows))
        return cls(root, env=env, command=command, launch=launch)

    def add_node(self) -> str:
        """Writes the files of another node, with free ports and an empty data folder. Starts nothing, and does not tell
        the cluster.

        Returns its id. `lastgood members add` makes it a member, before or after its start.
        """
        with folder_lock(self.folder):
            self._settle()
            number = 1 + max(int(node_id[1:]) for node_id in self.ids if node_id[1:].isdigit())
            if len(self.ids) >= NODES_MAX:
                raise LocalClusterError(f"a local cluster has 1 to {NODES_MAX} nodes")
            scheme = self._file.nodes[0].http.partition(":")[0]
            others = self._node_ports()
            ports = choose_ports(1, (0, 0, 0))[0]
            while not others.isdisjoint(ports):  # nodes that don't run now keep their ports
                ports = choose_ports(1, (0, 0, 0))[0]
            row = node_row(self.folder, number, ports, scheme)
            rows = [*self._file.nodes, row]
            known = load_config(str(self.folder / self.ids[0] / "node.toml"), {})
            own = {"id", "data", "cluster_id", "http_listen", "raft_listen", "bulk_listen", "peers"}
            settings = {item.name: getattr(known, item.name) for item in field_values(known) if item.name not in own}
            if localfiles.is_secured(self.folder):
                localfiles.add_certificate(self.folder, row.id)
                settings |= localfiles.settings_of(self.folder, row.id)
            write_node(self.folder, row, rows, self._file.cluster_id, settings, None)
            self._file = ClusterFile(self._file.cluster_id, rows)
            write_cluster(self.folder, self._file)
        return row.id

    def forget(self, node_id: str) -> None:
        """Removes a stopped node from the cluster's file. Its folder stays."""
        with folder_lock(self.folder):
            if self.pid_of(node_id) is not None:
                raise LocalClusterError(f"node {node_id} is running; stop it first")
            self._settle()
            rows = [row for row in self._file.nodes if row.id != node_id]
            self._file = ClusterFile(self._file.cluster_id, rows)
            write_cluster(self.folder, self._file)

    def rewire(self, peers_of: PeersOf | None = None) -> None:
        """Changes the addresses at which the nodes reach each other, from their next start on. By default to their
        own."""
        for row in self._file.nodes:
            path = self.folder / row.id / "node.toml"
            config = load_config(str(path), {})
            peers = peers_for(row.id, self._file.nodes, peers_of)
            write_config(self.folder, dataclasses.replace(config, peers=peers))

    def _settle(self) -> None:
        """Updates the paths in a folder that was moved. Raises LocalClusterError if it is a copy and the original still
        exists.

        The nodes of both would have the same names and ports, and each cluster would take the other's nodes for its
        own.
        """
        former = former_folder(self.folder)
        if former is None:
            return
        try:
            there = read_cluster(former)
            copied = there is not None and there.cluster_id == self.cluster_id
        except (OSError, BadClusterFile):  # there is something
            copied = True
        if copied:
            raise LocalClusterError(
                f"{self.folder} is a copy of the cluster in {former}, which still exists. To use the copy "
                f"instead, rename or delete {former}. To have both, start a new cluster with another --data, and fill "
                "it with `lastgood send`"
            )
        for node_id in self.ids:
            path = self.folder / node_id / "node.toml"
            write_atomically(path, as_its_node_sees(former, path.read_text(encoding="utf-8")))
        write_cluster(self.folder, self._file)

    # ------------------------------------------------------------------ looking

    @property
    def cluster_id(self) -> str:
        return self._file.cluster_id

    @property
    def nodes(self) -> list[LocalNode]:
        """Nodes in order of id. `pid` is that of the last start; `pid_of` tells what runs now."""
        return list(self._file.nodes)

    @property
    def ids(self) -> list[str]:
        return [node.id for node in self._file.nodes]

    @property
    def endpoints(self) -> list[str]:
        """URLs of all nodes in order of id, running or not."""
        return [node.http for node in self._file.nodes]

    def trust(self, role: str = "admin") -> Secrets:
        """Returns certificates and the token of a role, for a client of this cluster."""
        return localfiles.trust_of(self.folder, role)

    def node(self, node_id: str) -> LocalNode:
        """Returns a node. Raises LocalClusterError for an unknown id."""
        for node in self._file.nodes:
            if node.id == node_id:
                return node
        raise LocalClusterError(f"no node {node_id!r} in {self.folder}; the nodes are {', '.join(self.ids)}")

    def pid_of(self, node_id: str) -> int | None:
        """Returns the pid of the process that runs this node, also if it is just starting. None if there is none."""
        child = self._children.get(node_id)
        if child is not None and child.poll() is None:
            return child.pid
        pid = holder(self.node(node_id).data)
        return pid if pid is not None else started_with(self.folder / node_id / "node.toml")

    def running(self) -> list[str]:
        return [node_id for node_id in self.ids if self.pid_of(node_id) is not None]

    def leader(self, *, timeout_s: float = 1.0) -> str | None:
        """Returns the id of the leader, None if the running nodes know none."""
        urls = [self.node(node_id).http for node_id in self.running()]
        return leader_of(urls, trust=self.trust(), timeout_s=timeout_s)

    def log_tail(self, node_id: str) -> str:
        """Returns the last lines of a node's log, shortened, except for the last one: it says why the node ended."""
        try:
            with open(self.folder / node_id / "node.log", "rb") as file:
                file.seek(0, os.SEEK_END)
                file.seek(max(0, file.tell() - TAIL_BYTES))
                lines = file.read().decode("utf-8", "replace").splitlines()
        except FileNotFoundError:
            return ""
        shown = [_cut(line, TAIL_LINE) for line in lines[-TAIL_LINES:-1]]
        return "\n".join([*shown, *(_cut(line, LAST_LINE) for line in lines[-1:])])

    # ------------------------------------------------------------------ starting

    def start(self, node_ids: Sequence[str] | None = None, *, chaos: bool = False) -> list[str]:
        """Starts the nodes that are not running, and returns their ids. Does not wait until they are ready.

        With `chaos`, the nodes reach each other through `proxies` until `stop` has stopped the last node.
        """
        with folder_lock(self.folder):
            self._settle()
            missing = [node_id for node_id in self._asked(node_ids) if self.pid_of(node_id) is None]
            try:
                if chaos or self.proxies.configured:
                    self._start_proxies()
                for node_id in missing:
                    self._children[node_id] = self._spawn(node_id)
                self._note_pids()
            except BaseException:
                for node_id in missing:
                    self.kill(node_id)
                self._stop_unused_proxies()
                raise
        return missing

    def _start_proxies(self) -> None:
        if self.proxies.pid() is not None:
            return
        if not self.running():
            count = len(self.ids) * (len(self.ids) - 1) * len(LISTENERS)
            reserved = self._node_ports()
            ports = (port for port in free_ports(count + len(reserved), PROXY_PORTS) if port not in reserved)
            peers = self.proxies.configure(self.nodes, ports)
            self.rewire(lambda node_id, _nodes: peers[node_id])
        elif not self.proxies.configured:
            down = f"lastgood down --data {shlex.quote(str(self.folder))}"
            raise OptionsDiffer(f"the cluster is running without --chaos; run `{down}` first")
        self.proxies.start()

    def _stop_unused_proxies(self) -> None:
        if self.proxies.configured and not self.running():
            self.proxies.stop()
            self.rewire()
            self.proxies.unconfigure()

    def _node_ports(self) -> set[int]:
        return {int(address.rpartition(":")[2]) for node in self.nodes for address in (node.http, node.raft, node.bulk)}

    @contextmanager
    def up(self) -> Iterator[LocalCluster]:
        """Starts the cluster, waits until it is ready, and stops it at the end of the block."""
        try:
            self.start()
            self.wait_ready()
            yield self
        finally:
            self.stop()

    def _asked(self, node_ids: Sequence[str] | None) -> Sequence[str]:
        return self.ids if node_ids is None else node_ids

    def wait_ready(
        self, *, timeout_s: float = 60.0, node_ids: Sequence[str] | None = None, installed: bool = False
    ) -> None:
        """Waits until there is a leader, and each node is ready. Unless `installed`, a node that is still installing
        counts too.

        Raises LocalClusterError if a node has ended, NotReady if the time is over.
        """
        wanted, good = list(self._asked(node_ids)), ready if installed else usable
        waiting, trust = list(wanted), self.trust()

        def check() -> bool:
            for node_id in wanted:
                self._raise_if_ended(node_id)
            while waiting and good(ready_checks(self.node(waiting[0]).http, trust=trust)):
                waiting.pop(0)
            urls = [self.node(node_id).http for node_id in wanted]
            return not waiting and any(ready_checks(url, trust=trust).get("leader") for url in urls)

        if not wait_until(check, timeout_s=timeout_s):
            why = {
                node_id: why_not_ready(self.node(node_id).http, trust=trust)
                for node_id in waiting
                if not good(ready_checks(self.node(node_id).http, trust=trust))
            }
            late = ", ".join(f"{node_id} ({text})" for node_id, text in why.items())
            who = f"not ready: {late}" if late else "no leader is known"
            raise NotReady(f"{who}; see {self.folder}/<id>/node.log")

    def _spawn(self, node_id: str) -> subprocess.Popen[bytes]:
        # These nodes have ports of their own, so no member of another cluster can call.
        environ = node_environ({"LASTGOOD_FOUNDING_WAIT_MS": "0", **os.environ, **self._env})
        folder = self.folder / node_id
        command: Sequence[str] = [*self._command, "--config", str(folder / "node.toml")]
        if self._launch is not None:
            command, changed = self._launch(node_id, command, environ)
            environ = dict(changed)
        log = os.open(folder / "node.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        try:
            # A session of its own: Ctrl-C at the terminal only reaches `up`, which then stops the nodes in order.
            return self.start_process(
                list(command),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environ,
                close_fds=True,
                start_new_session=True,
            )
        finally:
            os.close(log)

    def _raise_if_ended(self, node_id: str) -> None:
        # Another process may have restarted the node, so only the lock tells.
        if self.pid_of(node_id) is None:
            child = self._children.get(node_id)
            status = f"with status {child.returncode}" if child is not None else "already"
            tail = self.log_tail(node_id).rstrip()
            # A node that can't start ends with a line for people. The lines before it may be from earlier starts.
            said = tail.rpartition("\n")[2]
            reason = f" {said.removeprefix(FATAL_LINE_PREFIX)}" if said.startswith(FATAL_LINE_PREFIX) else f"\n{tail}"
            raise LocalClusterError(
                f"node {node_id} has ended {status}:{reason}\nits log: {self.folder}/{node_id}/node.log"
            )

    def _note_pids(self) -> None:
        rows = [
            LocalNode(row.id, self.pid_of(row.id) or row.pid, row.http, row.raft, row.bulk, row.data)
            for row in self._file.nodes
        ]
        if rows != self._file.nodes:
            self._file = ClusterFile(self._file.cluster_id, rows)
            write_cluster(self.folder, self._file)

    # ------------------------------------------------------------------ stopping and hurting

    def stop(self, node_ids: Sequence[str] | None = None, *, grace_s: float = STOP_GRACE_S) -> list[str]:
        """Sends SIGTERM, and SIGKILL to nodes that still run after `grace_s`. Returns when all have ended.

        Returns the ids of the killed nodes. The proxies stop with the last node.
        """
        with folder_lock(self.folder):
            wanted = [node_id for node_id in self._asked(node_ids) if self.pid_of(node_id) is not None]
            for node_id in wanted:
                self.signal(node_id, signal.SIGTERM)
                self.signal(node_id, signal.SIGCONT)  # a paused process would only handle SIGTERM when it continues

            def gone() -> bool:
                return all(self.pid_of(node_id) is None for node_id in wanted)

            wait_until(gone, timeout_s=grace_s)
            killed = [node_id for node_id in wanted if self.pid_of(node_id) is not None]
            for node_id in killed:
                self.kill(node_id)
            self._stop_unused_proxies()
        for node_id in self._asked(node_ids):
            self.reap(node_id)
        return killed

    def kill(self, node_id: str) -> None:
        """Kills the node with SIGKILL. Returns when its process has ended."""
        self.signal(node_id, signal.SIGKILL)
        wait_until(lambda: self.pid_of(node_id) is None, timeout_s=STOP_GRACE_S)
        self.reap(node_id)

    def pause(self, node_id: str) -> None:
        self.signal(node_id, signal.SIGSTOP)

    def resume(self, node_id: str) -> None:
        self.signal(node_id, signal.SIGCONT)

    def restart(self, node_id: str) -> None:
        """Starts a node that was killed or stopped. Does not wait until it is ready."""
        self.start([node_id])

    def signal(self, node_id: str, number: int) -> None:
        """Sends a signal to the node's process. Does nothing if none runs."""
        pid = self.pid_of(node_id)
        # The pid of a process in another pid namespace shows as 0, which kill() would take for our own process group.
        if pid is not None and pid > 0:
            try:
                os.kill(pid, number)
            except ProcessLookupError:
                pass

    def reap(self, node_id: str) -> None:
        """Waits for the end of a process that this object has started and that was stopped."""
        child = self._children.pop(node_id, None)
        if child is not None:
            child.wait(timeout=STOP_GRACE_S)


def _cut(line: str, length: int) -> str:
    return line if len(line) <= length else f"{line[:length]} …"


def node_environ(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment for a node: LASTGOOD_* settings are passed on, except those that differ for each node.

    LASTGOOD_TOKEN_FILE has two meanings: for a node the table of roles, for a client its token. Only the first is
    passed on.
    """
    kept = {key: value for key, value in environ.items() if key not in PER_NODE_ENV | CLIENT_ENV}
    table = kept.get(TOKEN_FILE_ENV)
    if table is not None and not is_token_table(table):
        del kept[TOKEN_FILE_ENV]
    return kept


@contextmanager
def new_folder(root: Path) -> Iterator[None]:
    """Creates the folder if needed. If the block fails, removes a folder that it has created."""
    new = not root.exists()
    root.mkdir(parents=True, exist_ok=True)
    try:
        yield
    except BaseException:
        if new:
            shutil.rmtree(root)
        raise


@contextmanager
def folder_lock(root: Path) -> Iterator[None]:
    """Lets only one start or stop happen at a time for each folder."""
    fd = os.open(root / ".lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def choose_ports(nodes: int, first: tuple[int, int, int]) -> list[tuple[int, int, int]]:
    """Chooses ports for HTTP, Raft and bulk of each node: they count up from `first`, or are free ones where that is 0.

    Raises LocalClusterError if a port is taken, or two listeners would share one.
    """
    rows: list[list[int]] = []
    free = free_ports(nodes * first.count(0))
    for start in first:
        if start and start + nodes > 65_536:
            raise LocalClusterError(f"cannot use {nodes} ports starting at {start}: the last port is 65535")
        rows.append(list(range(start, start + nodes)) if start else [free.pop() for _ in range(nodes)])
    every = [port for row in rows for port in row]
    if len(set(every)) != len(every):
        raise LocalClusterError(f"the ports of HTTP, Raft and bulk overlap: {rows[0]}, {rows[1]}, {rows[2]}")
    for port in every:
        if not _is_free(port):
            raise LocalClusterError(
                f"port {port} on {HOST} is in use; choose other ports with --http-port, --raft-port and --bulk-port"
            )
    return list(zip(*rows, strict=True))


_turns: Final = itertools.count(1)
_given: Final[dict[int, int]] = {}  # port -> turn in which this process last handed it out


def free_ports(count: int, among: range | None = None) -> list[int]:
    """Returns ports on which no program listens now, chosen at random, so that concurrent callers rarely get the same.

    Those that it has returned before come last, oldest first: they may belong to a node that is stopped at the moment.
    """
    chance, among = random.SystemRandom(), among or FREE_PORTS
    drawn = sorted(chance.sample(among, min(2_000, len(among))), key=lambda port: _given.get(port, 0))
    found = list(itertools.islice(filter(_is_free, drawn), count))
    if len(found) < count:
        raise LocalClusterError(f"could not find {count} free ports between {among.start} and {among.stop}")
    _given.update(dict.fromkeys(found, next(_turns)))
    return found


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
        return True


# ------------------------------------------------------------------
# Configuration of the nodes of a local cluster: their addresses, and their `node.toml`.

HOST: Final = "127.0.0.1"

PeersOf = Callable[[str, Sequence[LocalNode]], Sequence[Peer]]


def node_row(
    root: Path, number: int, ports: tuple[int, int, int], scheme: str, host_of: Callable[[str], str] | None = None
) -> LocalNode:
    node_id = f"n{number}"
    http, raft, bulk = ports
    host = HOST if host_of is None else host_of(node_id)
    data = root / node_id / "data"
    return LocalNode(node_id, None, f"{scheme}://{host}:{http}", f"{host}:{raft}", f"{host}:{bulk}", str(data))


def peers_for(node_id: str, rows: Sequence[LocalNode], peers_of: PeersOf | None) -> tuple[Peer, ...]:
    """Returns the addresses at which a node reaches the others: their own, unless `peers_of` returns others."""
    if peers_of is not None:
        return tuple(peers_of(node_id, rows))
    return tuple(Peer(row.id, row.raft, row.bulk, row.http) for row in rows)


def write_node(
    root: Path,
    row: LocalNode,
    rows: Sequence[LocalNode],
    cluster_id: str,
    settings: dict[str, Any],
    peers_of: PeersOf | None,
) -> None:
    config = NodeConfig(
        id=row.id,
        cluster_id=cluster_id,
        data=row.data,
        http_listen=row.http.partition("://")[2],
        raft_listen=row.raft,
        bulk_listen=row.bulk,
        peers=peers_for(row.id, rows, peers_of),
        **settings,
    )
    Path(row.data).mkdir(parents=True, exist_ok=True)
    write_config(root, config)


def write_config(root: Path, config: NodeConfig) -> None:
    write_atomically(root / config.id / "node.toml", as_its_node_sees(root, config_to_toml(config)))


def as_its_node_sees(root: Path, settings: str) -> str:
    """Makes paths inside the cluster's folder relative to DIR/<id>/node.toml, so that they stay valid wherever DIR
    is."""
    return settings.replace(toml_value(f"{root}/")[:-1], '"../')
