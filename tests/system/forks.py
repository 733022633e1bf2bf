"""Forks nodes from a process that has already imported their code, which saves a second for each of hundreds of nodes.

`start` replaces subprocess.Popen in LocalCluster, for the MODULES and for `python -P -c SOURCE`. Nodes started by
`lastgood up`, the demo or a run in namespaces are fresh processes. So are nodes with another PYTHONPATH or another
command, such as FROM_SCRATCH.

    python -m tests.system.forks FD      the fork server, which reads one request per message from that socket
"""

import gc
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from lastgood_server.tools.local import NODE_COMMAND

FROM_SCRATCH: Final = (sys.executable, "-u", "-m", "lastgood_server.cluster.node_main")
MODULES: Final = (NODE_COMMAND[-1], "lastgood_server.chaos.builds")  # with a `main(arguments)`
MESSAGE_BYTES_MAX: Final = 1 << 17
# Nodes of one cluster come from different ones in turn: where replicas depend on hashes, theirs must differ.
SERVERS: Final = 2
_servers: Final[deque[Server]] = deque()
ROOT: Final = Path(__file__).resolve().parents[2]


class Server:
    """The process that is forked, as seen from the tests. It ends with them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-m", "tests.system.forks", str(theirs.fileno())]
            self._process = subprocess.Popen(command, pass_fds=[theirs.fileno()], cwd=ROOT, start_new_session=True)

    def end(self) -> None:
        self._socket.close()
        self._process.wait(timeout=60)

    def ask(self, question: Any, *fds: int) -> Any:
        with self._lock:
            socket.send_fds(self._socket, [json.dumps(question).encode()], fds)
            answer = self._socket.recv(MESSAGE_BYTES_MAX)
        assert answer, "the process that nodes are forked from has ended"
        return json.loads(answer)


def server() -> Server:
    """Each in turn."""
    if len(_servers) < SERVERS:
        _servers.append(Server())
    else:
        _servers.rotate()
    return _servers[-1]


def end() -> None:
    """The nodes have to be stopped before."""
    while _servers:
        _servers.pop().end()


class Forked:
    """As much of subprocess.Popen as LocalCluster uses."""

    def __init__(self, arguments: Sequence[str], env: Mapping[str, str], log: int) -> None:
        self._server = server()
        self.pid: int = self._server.ask([list(arguments), dict(env)], log)
        self.returncode: int | None = None
        self._polling = threading.Lock()  # a child can be reaped only once

    def poll(self) -> int | None:
        with self._polling:
            if self.returncode is None:
                self.returncode = self._server.ask(self.pid)
        return self.returncode

    def wait(self, timeout: float) -> int:
        deadline = time.monotonic() + timeout
        while (status := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(f"node {self.pid}", timeout)
            time.sleep(0.005)
        return status


def start(command: Sequence[str], *, env: Mapping[str, str], stdout: int, **more: Any) -> Any:
    """A node's process; `more` is what subprocess.Popen takes."""
    is_known = tuple(command[:2]) == NODE_COMMAND[:2] and (command[2] == "-c" or command[3] in MODULES)
    if not is_known or env.get("PYTHONPATH") != os.environ.get("PYTHONPATH"):
        return subprocess.Popen(command, env=env, stdout=stdout, **more)
    return Forked(command[2:], env, stdout)


def serve(questions: socket.socket, children: set[int]) -> None:
    """Until nobody asks any more. A number asks how that child ended, null while it runs."""
    while True:
        message, fds, _, _ = socket.recv_fds(questions, MESSAGE_BYTES_MAX, 1)
        if not message:
            return
        question = json.loads(message)
        if isinstance(question, int):
            pid, status = os.waitpid(question, os.WNOHANG)
            answer = os.waitstatus_to_exitcode(status) if pid else None
            children.discard(pid)
        else:
            answer = os.fork()
            if answer == 0:
                become(*question, log=fds[0])
            os.close(fds[0])
            children.add(answer)
        questions.send(json.dumps(answer).encode())


def become(words: list[str], env: dict[str, str], *, log: int) -> None:
    """This process is a node from now on, with nothing of its parent's but the modules."""
    status = 1
    try:
        os.setsid()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.closerange(3, 1024)
        os.environ.clear()
        os.environ.update(env)
        flag, program, *arguments = words
        sys.argv = [flag, *arguments]
        if flag == "-m":
            sys.exit(import_module(program).main(arguments))
        exec(program, {"__name__": "__main__"})
    except SystemExit as ended:
        status = ended.code if isinstance(ended.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(status)


if __name__ == "__main__":
    from lastgood_server.cluster.api.openapi import openapi_json
    from lastgood_server.cluster.service.rollback import deadline, report

    # A stall must not cut the report of a rollback short. Unit tests cover these limits.
    deadline.REPORT_S_MAX = report.COUNT_S_MAX = 20.0
    import_module(NODE_COMMAND[-1])
    openapi_json()  # most tests ask for it
    gc.collect()
    gc.freeze()
    unreaped_pids: set[int] = set()
    try:
        serve(socket.socket(fileno=int(sys.argv[1])), unreaped_pids)
    finally:
        for unreaped_pid in unreaped_pids:  # An interrupted or crashed worker has not stopped its nodes.
            os.kill(unreaped_pid, signal.SIGKILL)
