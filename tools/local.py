"""Runs a local cluster with one process per node, for `lastgood up` and `down`, the demo, chaos runs and tests.

A node counts as running if a process holds the lock on its data directory, or was started with its configuration file.
Starts and stops are serialized by a lock on the cluster's directory. Several `LocalCluster` objects, even in different
processes, can therefore manage the same cluster. Nodes are never restarted automatically.
"""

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

from lastgood_server.cluster.config import LOCAL_NODE_VARIABLE, load_config, non_default_fields
from lastgood_server.cluster.identity import Identity
from lastgood_server.cluster.security.tokens import is_token_table
from lastgood_server.cluster.storage.directory_lock import find_pid_by_config, lock_holder_pid
from lastgood_server.tools import local_secrets
from lastgood_server.tools.local_config import (
    HOST,
    PeersOf,
    describe_node,
    link_data_to_root,
    make_paths_relative,
    peers_for,
    write_config,
    write_node,
)
from lastgood_server.tools.local_proxies import LISTENERS, LocalProxies
from lastgood_server.tools.local_secrets import Secrets
from lastgood_server.tools.localfiles import (
    BadClusterFile,
    ClusterFile,
    LocalNode,
    former_directory,
    read_cluster,
    write_atomically,
    write_cluster,
)
from lastgood_server.tools.probe import (
    is_ready_or_installing,
    leader_of,
    ready,
    ready_checks,
    wait_until,
    why_not_ready,
)

NODES_MAX: Final = 9
# Below the kernel's range for outgoing connections, so that no client takes the port of a node that is being restarted.
FREE_PORTS = range(12_000, 24_000)  # tests/workers.py gives each test worker its own range
PROXY_PORTS: Final = range(24_000, 32_000)  # a separate range, because a node may not have bound its ports yet
PER_NODE_ENV: Final = frozenset(
    f"LASTGOOD_{name}" for name in ("ID", "DATA", "CLUSTER_ID", "HTTP_LISTEN", "RAFT_LISTEN", "BULK_LISTEN", "PEERS")
)
CLIENT_ENV: Final = frozenset({"LASTGOOD_ENDPOINTS", "LASTGOOD_CACERT"})
TOKEN_FILE_ENV: Final = "LASTGOOD_TOKEN_FILE"
# -P keeps modules in the user's working directory, such as a cluster.py, off the import path.
NODE_COMMAND: Final = (sys.executable, "-P", "-m", "lastgood_server.cluster.node_main")
STOP_GRACE_S: Final = 15.0
TAIL_BYTES: Final = 16_000
TAIL_LINES: Final = 5
TAIL_LINE_CHARS_MAX: Final = 300
LAST_LINE_CHARS_MAX: Final = 2000  # higher, because the last line of a log explains how to fix the problem
FATAL_LINE_PREFIX: Final = "lastgood node: "  # starts the line in which cluster/node_main.py reports a fatal error

# Given a node's ID, command and environment, returns those to use instead, for example to run it in a container.
Launch = Callable[[str, Sequence[str], Mapping[str, str]], tuple[Sequence[str], Mapping[str, str]]]


class LocalClusterError(Exception):
    """The cluster could not be started or found. The message explains what to do."""


class OptionsDiffer(LocalClusterError):
    """The directory holds a cluster that was created or started with different options."""


class NotReady(LocalClusterError):
    """The nodes are running, but a node did not become ready or no leader was elected before the timeout."""


class LocalCluster:
    """Starts, inspects and stops the nodes of the cluster in one directory.

    `env` is added to the environment of every node that this object starts, and `command` runs a node. `launch` can
    change both for each node.
    """

    start_process: ClassVar[Callable[..., subprocess.Popen[bytes]]] = subprocess.Popen

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        env: Mapping[str, str] | None = None,
        command: Sequence[str] = NODE_COMMAND,
        launch: Launch | None = None,
    ) -> None:
        self.folder = Path(directory).absolute()
        self.proxies = LocalProxies(self.folder)
        self._env = dict(env or {})
        self._command = tuple(command)
        self._launch = launch
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        cluster_file = read_cluster(self.folder)
        if cluster_file is None:
            raise LocalClusterError(f"{self.folder} holds no cluster")
        self._cluster_file = cluster_file

    @classmethod
    def create(
        cls,
        directory: str | os.PathLike[str],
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
        restored: Identity | None = None,
    ) -> LocalCluster:
        """Writes the files of a new cluster, without starting it.

        - The nodes get consecutive ports starting at the given ones. The value 0 selects free ports.
        - `secure` creates certificates and tokens. `secure_like` reuses the CA and tokens of another cluster.
        - `peers_of(id, nodes)` returns the addresses at which a node reaches its peers, such as proxies.
        - `host_of(id)` returns the address on which a node listens. The default is the loopback address.
        - `restored` is the identity of the data in `directory` itself, which becomes that of the only node.

        Raises LocalClusterError if the directory already holds a cluster or a port is in use, and ConfigError if a
        setting is invalid.
        """
        if not 1 <= nodes <= NODES_MAX:
            raise LocalClusterError(f"{nodes} nodes: a local cluster has 1 to {NODES_MAX}")
        root = Path(directory).absolute()
        with ensure_directory(root), cluster_lock(root):
            if read_cluster(root) is not None:
                raise LocalClusterError(f"{root} already holds a cluster")
            node_ids = [restored.node_id] if restored else [f"n{number}" for number in range(1, nodes + 1)]
            ports = choose_ports(len(node_ids), (http_port, raft_port, bulk_port))
            scheme = "https" if secure else "http"
            members = [
                describe_node(root, node_id, node_ports, scheme, host_of)
                for node_id, node_ports in zip(node_ids, ports, strict=True)
            ]
            if secure:
                local_secrets.make_secrets(root, node_ids, secure_like)
            cluster_id = f"local-{random.SystemRandom().getrandbits(48):012x}"
            if restored:
                cluster_id = restored.cluster_id
                link_data_to_root(members[0])
            for node in members:
                security = local_secrets.security_settings(root, node.id) if secure else {}
                write_node(root, node, members, cluster_id, {**security, **(settings or {})}, peers_of)
            write_cluster(root, ClusterFile(cluster_id, members))
        return cls(root, env=env, command=command, launch=launch)

    def add_node(self) -> str:
        """Writes the files of an additional node, with free ports and an empty data directory, and returns its ID.

        The node is not started. `lastgood members add` makes it a member, either before or after it starts.
        """
        with cluster_lock(self.folder):
            self._adjust_paths_if_moved()
            number = 1 + max(int(node_id[1:]) for node_id in self.ids if node_id[1:].isdigit())
            if len(self.ids) >= NODES_MAX:
                raise LocalClusterError(f"a local cluster has 1 to {NODES_MAX} nodes")
            scheme = self._cluster_file.nodes[0].http.partition(":")[0]
            reserved_ports = self._node_ports()
            ports = choose_ports(1, (0, 0, 0))[0]
            while not reserved_ports.isdisjoint(ports):  # the ports of stopped nodes appear to be free
                ports = choose_ports(1, (0, 0, 0))[0]
            node = describe_node(self.folder, f"n{number}", ports, scheme)
            nodes = [*self._cluster_file.nodes, node]
            template = load_config(str(self.folder / self.ids[0] / "node.toml"), {})
            per_node_settings = {"id", "data", "cluster_id", "http_listen", "raft_listen", "bulk_listen", "peers"}
            settings = {
                item.name: getattr(template, item.name)
                for item in non_default_fields(template)
                if item.name not in per_node_settings
            }
            if local_secrets.is_secured(self.folder):
                local_secrets.add_certificate(self.folder, node.id)
                settings |= local_secrets.security_settings(self.folder, node.id)
            write_node(self.folder, node, nodes, self._cluster_file.cluster_id, settings, None)
            self._cluster_file = ClusterFile(self._cluster_file.cluster_id, nodes)
            write_cluster(self.folder, self._cluster_file)
        return node.id

    def forget(self, node_id: str) -> None:
        """Removes a stopped node from `cluster.json`, without deleting its directory."""
        with cluster_lock(self.folder):
            if self.pid_of(node_id) is not None:
                raise LocalClusterError(f"node {node_id} is running; stop it first")
            self._adjust_paths_if_moved()
            nodes = [node for node in self._cluster_file.nodes if node.id != node_id]
            self._cluster_file = ClusterFile(self._cluster_file.cluster_id, nodes)
            write_cluster(self.folder, self._cluster_file)

    def rewire(self, peers_of: PeersOf | None = None) -> None:
        """Sets the addresses at which the nodes reach each other after their next start, by default the direct ones."""
        for node in self._cluster_file.nodes:
            path = self.folder / node.id / "node.toml"
            config = load_config(str(path), {})
            peers = peers_for(node.id, self._cluster_file.nodes, peers_of)
            write_config(self.folder, dataclasses.replace(config, peers=peers))

    def _adjust_paths_if_moved(self) -> None:
        """Updates the stored paths if the cluster's directory was moved.

        Raises LocalClusterError if the directory is a copy and the original still exists. Both clusters would have the
        same node IDs and ports, so each would mistake the other's nodes for its own.
        """
        old_path = former_directory(self.folder)
        if old_path is None:
            return
        try:
            original = read_cluster(old_path)
            is_copy = original is not None and original.cluster_id == self.cluster_id
        except OSError, BadClusterFile:  # the unreadable cluster may be the original
            is_copy = True
        if is_copy:
            raise LocalClusterError(
                f"{self.folder} is a copy of the cluster in {old_path}, which still exists. To use the copy "
                f"instead, rename or delete {old_path}. To have both, start a new cluster with another --data, and "
                "fill it with `lastgood send`"
            )
        for node_id in self.ids:
            path = self.folder / node_id / "node.toml"
            write_atomically(path, make_paths_relative(old_path, path.read_text(encoding="utf-8")))
        write_cluster(self.folder, self._cluster_file)

    @property
    def cluster_id(self) -> str:
        return self._cluster_file.cluster_id

    @property
    def nodes(self) -> list[LocalNode]:
        """The nodes, ordered by ID. Their `pid` is from the last start; use `pid_of` to find the current process."""
        return list(self._cluster_file.nodes)

    @property
    def ids(self) -> list[str]:
        return [node.id for node in self._cluster_file.nodes]

    @property
    def endpoints(self) -> list[str]:
        """The URLs of all nodes, whether running or not, ordered by ID."""
        return [node.http for node in self._cluster_file.nodes]

    def trust(self, role: str = "admin") -> Secrets:
        """Returns the CA bundle and the token for a client with this role."""
        return local_secrets.read_client_secrets(self.folder, role)

    def node(self, node_id: str) -> LocalNode:
        """Returns a node. Raises LocalClusterError for an unknown id."""
        for node in self._cluster_file.nodes:
            if node.id == node_id:
                return node
        raise LocalClusterError(f"no node {node_id!r} in {self.folder}; the nodes are {', '.join(self.ids)}")

    def pid_of(self, node_id: str) -> int | None:
        """Returns the process ID of a node, even if it is still starting, or None if it is not running."""
        child = self._children.get(node_id)
        if child is not None and child.poll() is None:
            return child.pid
        pid = lock_holder_pid(self.node(node_id).data)
        return pid if pid is not None else find_pid_by_config(self.folder / node_id / "node.toml")

    def running(self) -> list[str]:
        return [node_id for node_id in self.ids if self.pid_of(node_id) is not None]

    def leader(self, *, timeout_s: float = 1.0) -> str | None:
        """Returns the ID of the leader, or None if no running node knows of one."""
        urls = [self.node(node_id).http for node_id in self.running()]
        return leader_of(urls, trust=self.trust(), timeout_s=timeout_s)

    def log_tail(self, node_id: str) -> str:
        """Returns the last lines of a node's log, with long lines truncated."""
        try:
            with open(self.folder / node_id / "node.log", "rb") as file:
                file.seek(0, os.SEEK_END)
                file.seek(max(0, file.tell() - TAIL_BYTES))
                lines = file.read().decode("utf-8", "replace").splitlines()
        except FileNotFoundError:
            return ""
        earlier_lines = [_truncate(line, TAIL_LINE_CHARS_MAX) for line in lines[-TAIL_LINES:-1]]
        return "\n".join([*earlier_lines, *(_truncate(line, LAST_LINE_CHARS_MAX) for line in lines[-1:])])

    def start(self, node_ids: Sequence[str] | None = None, *, chaos: bool = False) -> list[str]:
        """Starts the nodes that are not running, and returns their ids. Does not wait until they are ready.

        With `chaos`, the nodes reach each other through `proxies` until `stop` has stopped the last node.
        """
        with cluster_lock(self.folder):
            self._adjust_paths_if_moved()
            stopped_ids = [node_id for node_id in self._ids_or_all(node_ids) if self.pid_of(node_id) is None]
            try:
                if chaos or self.proxies.configured:
                    self._start_proxies()
                for node_id in stopped_ids:
                    self._children[node_id] = self._spawn(node_id)
                self._record_pids()
            except BaseException:
                for node_id in stopped_ids:
                    self.kill(node_id)
                self._stop_unused_proxies()
                raise
        return stopped_ids

    def _start_proxies(self) -> None:
        if self.proxies.pid() is not None:
            return
        if not self.running():
            link_count = len(self.ids) * (len(self.ids) - 1) * len(LISTENERS)
            node_ports = self._node_ports()
            ports = (port for port in free_ports(link_count + len(node_ports), PROXY_PORTS) if port not in node_ports)
            peers = self.proxies.configure(self.nodes, ports)
            self.rewire(lambda node_id, _nodes: peers[node_id])
        elif not self.proxies.configured:
            down_command = f"lastgood down --data {shlex.quote(str(self.folder))}"
            raise OptionsDiffer(f"the cluster is running without --chaos; run `{down_command}` first")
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

    def _ids_or_all(self, node_ids: Sequence[str] | None) -> Sequence[str]:
        return self.ids if node_ids is None else node_ids

    def wait_ready(
        self, *, timeout_s: float = 60.0, node_ids: Sequence[str] | None = None, installed: bool = False
    ) -> None:
        """Waits until there is a leader and every node is ready.

        Unless `installed` is set, a node that is still receiving a snapshot transfer also counts as ready. Raises
        LocalClusterError if a node exits, and NotReady on timeout.
        """
        selected_ids = list(self._ids_or_all(node_ids))
        is_acceptable = ready if installed else is_ready_or_installing
        pending_ids = list(selected_ids)
        trust = self.trust()

        def is_cluster_ready() -> bool:
            for node_id in selected_ids:
                self._raise_if_exited(node_id)
            while pending_ids and is_acceptable(ready_checks(self.node(pending_ids[0]).http, trust=trust)):
                pending_ids.pop(0)
            urls = [self.node(node_id).http for node_id in selected_ids]
            return not pending_ids and any(ready_checks(url, trust=trust).get("leader") for url in urls)

        if not wait_until(is_cluster_ready, timeout_s=timeout_s):
            reasons = {
                node_id: why_not_ready(self.node(node_id).http, trust=trust)
                for node_id in pending_ids
                if not is_acceptable(ready_checks(self.node(node_id).http, trust=trust))
            }
            details = ", ".join(f"{node_id} ({reason})" for node_id, reason in reasons.items())
            problem = f"not ready: {details}" if details else "no leader is known"
            raise NotReady(f"{problem}; see {self.folder}/<id>/node.log")

    def _spawn(self, node_id: str) -> subprocess.Popen[bytes]:
        # These nodes have their own ports, so they need not wait to be contacted by an existing cluster.
        environ = node_environ({"LASTGOOD_FOUNDING_WAIT_MS": "0", LOCAL_NODE_VARIABLE: "1", **os.environ, **self._env})
        directory = self.folder / node_id
        command: Sequence[str] = [*self._command, "--config", str(directory / "node.toml")]
        if self._launch is not None:
            command, launch_environ = self._launch(node_id, command, environ)
            environ = dict(launch_environ)
        log_fd = os.open(directory / "node.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        try:
            # With a separate session, Ctrl-C reaches only `lastgood up`, which then stops the nodes cleanly.
            return self.start_process(
                list(command),
                stdin=subprocess.DEVNULL,
                stdout=log_fd,
                stderr=log_fd,
                env=environ,
                close_fds=True,
                start_new_session=True,
            )
        finally:
            os.close(log_fd)

    def _raise_if_exited(self, node_id: str) -> None:
        # The child's exit status is not sufficient, because another process may have restarted the node.
        if self.pid_of(node_id) is None:
            child = self._children.get(node_id)
            status = f"with status {child.returncode}" if child is not None else "already"
            tail = self.log_tail(node_id).rstrip()
            # A node that cannot start logs a final explanation. The preceding lines may be from earlier starts.
            _, _, last_line = tail.rpartition("\n")
            is_explained = last_line.startswith(FATAL_LINE_PREFIX)
            reason = f" {last_line.removeprefix(FATAL_LINE_PREFIX)}" if is_explained else f"\n{tail}"
            raise LocalClusterError(
                f"node {node_id} has ended {status}:{reason}\nits log: {self.folder}/{node_id}/node.log"
            )

    def _record_pids(self) -> None:
        nodes = [
            LocalNode(node.id, self.pid_of(node.id) or node.pid, node.http, node.raft, node.bulk, node.data)
            for node in self._cluster_file.nodes
        ]
        if nodes != self._cluster_file.nodes:
            self._cluster_file = ClusterFile(self._cluster_file.cluster_id, nodes)
            write_cluster(self.folder, self._cluster_file)

    def stop(self, node_ids: Sequence[str] | None = None, *, grace_s: float = STOP_GRACE_S) -> list[str]:
        """Stops the nodes with SIGTERM, kills those that are still running after `grace_s`, and waits for all to exit.

        Returns the IDs of the nodes that had to be killed. The proxies are stopped with the last node.
        """
        with cluster_lock(self.folder):
            running_ids = [node_id for node_id in self._ids_or_all(node_ids) if self.pid_of(node_id) is not None]
            for node_id in running_ids:
                self.signal(node_id, signal.SIGTERM)
                self.signal(node_id, signal.SIGCONT)  # a paused process would only handle SIGTERM when it continues

            def have_all_exited() -> bool:
                return all(self.pid_of(node_id) is None for node_id in running_ids)

            wait_until(have_all_exited, timeout_s=grace_s)
            killed_ids = [node_id for node_id in running_ids if self.pid_of(node_id) is not None]
            for node_id in killed_ids:
                self.kill(node_id)
            self._stop_unused_proxies()
        for node_id in self._ids_or_all(node_ids):
            self.reap(node_id)
        return killed_ids

    def kill(self, node_id: str) -> None:
        """Kills the node with SIGKILL, and waits for its process to exit."""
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
        """Sends a signal to the node's process, if it is running."""
        pid = self.pid_of(node_id)
        # A process in another PID namespace is reported as 0, for which kill() would signal our own process group.
        if pid is not None and pid > 0:
            try:
                os.kill(pid, number)
            except ProcessLookupError:
                pass

    def reap(self, node_id: str) -> None:
        """Collects the exit status of a stopped node, if this object started its process."""
        child = self._children.pop(node_id, None)
        if child is not None:
            child.wait(timeout=STOP_GRACE_S)


def _truncate(line: str, length: int) -> str:
    return line if len(line) <= length else f"{line[:length]} …"


def node_environ(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment for a node, without the LASTGOOD_* variables that are per node or meant for clients.

    LASTGOOD_TOKEN_FILE names a table of roles for a node, but a single token for a client. It is passed on only if the
    file is a table.
    """
    variables = {key: value for key, value in environ.items() if key not in PER_NODE_ENV | CLIENT_ENV}
    token_file = variables.get(TOKEN_FILE_ENV)
    if token_file is not None and not is_token_table(token_file):
        del variables[TOKEN_FILE_ENV]
    return variables


@contextmanager
def ensure_directory(root: Path) -> Iterator[None]:
    """Creates the directory if it does not exist, and in that case removes it again if the block fails."""
    is_new = not root.exists()
    root.mkdir(parents=True, exist_ok=True)
    try:
        yield
    except BaseException:
        if is_new:
            shutil.rmtree(root)
        raise


@contextmanager
def cluster_lock(root: Path) -> Iterator[None]:
    """Serializes changes to the cluster in this directory across processes."""
    fd = os.open(root / ".lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def choose_ports(nodes: int, first_ports: tuple[int, int, int]) -> list[tuple[int, int, int]]:
    """Returns the HTTP, Raft and bulk ports of each node. They count up from `first_ports`, where 0 selects free ports.

    Raises LocalClusterError if a port is in use, or if two listeners would share one.
    """
    ports_by_listener: list[list[int]] = []
    available_ports = free_ports(nodes * first_ports.count(0))
    for start in first_ports:
        if start and start + nodes > 65_536:
            raise LocalClusterError(f"cannot use {nodes} ports starting at {start}: the last port is 65535")
        ports_by_listener.append(
            list(range(start, start + nodes)) if start else [available_ports.pop() for _ in range(nodes)]
        )
    all_ports = [port for ports in ports_by_listener for port in ports]
    if len(set(all_ports)) != len(all_ports):
        http_ports, raft_ports, bulk_ports = ports_by_listener
        raise LocalClusterError(f"the ports of HTTP, Raft and bulk overlap: {http_ports}, {raft_ports}, {bulk_ports}")
    for port in all_ports:
        if not _is_free(port):
            raise LocalClusterError(
                f"port {port} on {HOST} is in use; choose other ports with --http-port, --raft-port and --bulk-port"
            )
    return list(zip(*ports_by_listener, strict=True))


_allocation_numbers: Final = itertools.count(1)
_last_allocation: Final[dict[int, int]] = {}  # by port, the number of the `free_ports` call that last returned it


def free_ports(count: int, among: range | None = None) -> list[int]:
    """Returns ports that are currently unused. They are random, so that concurrent callers rarely collide.

    A port that was returned earlier may belong to a stopped node, so such ports are used last, oldest first.
    """
    rng = random.SystemRandom()
    among = among or FREE_PORTS
    candidates = sorted(rng.sample(among, min(2_000, len(among))), key=lambda port: _last_allocation.get(port, 0))
    ports = list(itertools.islice(filter(_is_free, candidates), count))
    if len(ports) < count:
        raise LocalClusterError(f"could not find {count} free ports between {among.start} and {among.stop}")
    _last_allocation.update(dict.fromkeys(ports, next(_allocation_numbers)))
    return ports


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
        return True
