"""`lastgood watch --exec`: runs a command with each new state of a space, on a small machine with a bad connection.

It is a process of its own, and only imports the standard library: the client would triple its memory.
"""

from __future__ import annotations

import base64
import hashlib
import http.client
import io
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import IO, Any, Final, NamedTuple
from urllib.parse import urlencode, urlsplit

from lastgood_server.cluster.units import decode_text

PIECE_BYTES: Final = 1024 * 1024  # the most that nodes send in one answer, and so with a digest
CHUNK_BYTES: Final = 64 * 1024
RETRY_S_MAX: Final = 300.0
STALL_S: Final = 3.0  # silence after which a node is probed, and the time limit of the probe
SAVED: Final = (b"LGST", b"LGMM")  # first bytes of saved objects (lastgood/memento)
BUSY: Final = frozenset({429, 500, 502, 503, 504})
ELSEWHERE: Final = frozenset({307, 421})


class Job(NamedTuple):
    """Options of `lastgood watch`. Files are read again for each connection, so that they can be replaced."""

    space: str
    command: list[str]
    endpoints: list[str]
    token_file: str | None
    cafile: str | None
    timeout_s: float
    every_s: float
    as_json: bool
    unconfirmed: bool


class Version(NamedTuple):
    """A version of the space: the state right after `lvc`, or that of a snapshot."""

    uid: int
    lvc: int
    etag: str
    snapshot: int | None = None


class NoLink(Exception):
    """No node gave a usable answer."""


class Refused(Exception):
    """A node refused the request."""

    def __init__(self, status: int, detail: str, nodes: Sequence[str] = ()) -> None:
        """`nodes`: in a fleet, those of the cluster that has the space."""
        super().__init__(detail)
        self.status, self.nodes = status, nodes


class _PatientReader(io.RawIOBase):
    """Reads a response, and waits beyond the timeout of the socket for as long as `is_slow(silent_s)` is true."""

    def __init__(self, sock: socket.socket, is_slow: Callable[[float], bool]) -> None:
        self._sock, self._is_slow = sock, is_slow
        self._file = sock.makefile("rb", 0)  # keeps the socket open until the response is closed

    def makefile(self, mode: str) -> io.BufferedReader[Any]:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        began_s = time.monotonic()
        while True:
            try:
                return self._sock.recv_into(buffer)
            except TimeoutError:
                if not self._is_slow(time.monotonic() - began_s):
                    raise

    def close(self) -> None:
        self._file.close()
        super().close()


class Link:
    """Connects to one node at a time, whichever answers. Leaves a hung node and waits for a slow one, with the policy
    of `lastgood/connection/liveness.py`."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._urls, self._at = job.endpoints, 0
        self._open: http.client.HTTPConnection | None = None
        self._stall_s = min(STALL_S, job.timeout_s)

    def ask(self, path: str, **query: object) -> Any:
        """Requests a JSON document. Raises NoLink, Refused."""
        body = io.BytesIO()
        self.fetch(body, hashlib.sha256(), path, **query)
        return json.loads(body.getvalue())

    def fetch(self, into: IO[bytes], whole: Any, path: str, **query: object) -> tuple[str, Any]:
        """Appends the content of an answer to a file, after checking its digest. Returns its ETag, and `whole` updated
        with the content.

        Raises NoLink, Refused.
        """
        start, target = into.tell(), f"/v1/spaces/{self._job.space}{path}?{urlencode(query)}"
        why: Exception | None = None
        left, followed = len(self._urls) + 1, False
        while left:
            left, fresh = left - 1, self._open is None
            try:
                began_s = time.monotonic()
                fetched = self._once(into, whole.copy(), target)
                if fresh:  # a slow network keeps the time that it needs
                    self._stall_s = min(self._stall_s, max(STALL_S, 2 * (time.monotonic() - began_s)))
                return fetched
            except Refused as error:
                nodes = [url for url in error.nodes if self._may_ask(url)]
                if not nodes and error.status not in BUSY:
                    raise
                why, fresh = error, True
                if nodes and not followed:  # the endpoints stay, to tell of new addresses
                    self._urls, self._at = [*nodes, *self._job.endpoints], 0
                    left, followed, fresh = len(nodes), True, False
            except (OSError, http.client.HTTPException) as error:
                into.seek(start)
                into.truncate()
                why, fresh = error, fresh or isinstance(error, TimeoutError)
            self.close()
            if fresh:  # a connection that was kept may have been closed
                self._at += 1
        if isinstance(why, TimeoutError):  # if all nodes seem to hang, the network may be slow
            self._stall_s = min(2 * self._stall_s, self._job.timeout_s)
        raise NoLink(f"{self._url}: {str(why) or type(why).__name__}")

    @property
    def _url(self) -> str:
        return self._urls[self._at % len(self._urls)]

    def _may_ask(self, url: str) -> bool:
        """Without TLS a token goes only to hosts that the user has named, as in the SDK (`may_get_token`)."""
        named = {urlsplit(one).hostname for one in self._job.endpoints}
        return self._job.token_file is None or url.startswith("https:") or urlsplit(url).hostname in named

    def close(self) -> None:
        if self._open is not None:
            self._open.close()
            self._open = None

    def _once(self, into: IO[bytes], whole: Any, target: str) -> tuple[str, Any]:
        self._open = self._open or self._connection()
        self._open.response_class = self._response  # type: ignore[assignment]
        headers = {"Want-Content-Digest": "sha-256=1"}
        if self._job.token_file is not None:
            with open(self._job.token_file, "rb") as file:
                headers["Authorization"] = f"Bearer {decode_text(file.read()).strip()}"
        self._open.request("GET", target, headers=headers)
        answer = self._open.getresponse()
        if answer.status not in (200, 206):
            raise _refusal(answer.status, answer.read())
        digest = hashlib.sha256()
        while chunk := answer.read(CHUNK_BYTES):
            into.write(chunk)
            digest.update(chunk)
            whole.update(chunk)
        told = answer.getheader("Content-Digest", "")
        if told != f"sha-256=:{base64.b64encode(digest.digest()).decode()}:":
            raise http.client.HTTPException(
                "the node reported a different digest"
                if told
                else "the node reported no digest; it may run an older release"
            )
        return answer.getheader("ETag", ""), whole

    def _response(self, sock: socket.socket, method: str) -> http.client.HTTPResponse:
        return http.client.HTTPResponse(_PatientReader(sock, self._is_slow), method=method)  # type: ignore[arg-type]

    def _is_slow(self, silent_s: float) -> bool:
        """Tells whether to keep waiting for a silent node: the timeout has not passed, and it responds to a probe."""
        if silent_s >= self._job.timeout_s:
            return False
        try:
            with closing(self._connection()) as probe:
                probe.request("GET", "/livez")
                return probe.getresponse().status not in BUSY
        except (OSError, http.client.HTTPException):
            return False

    def _connection(self) -> http.client.HTTPConnection:
        parts = urlsplit(self._url)
        host, port, timeout_s = parts.hostname or "", parts.port, self._stall_s
        if parts.scheme == "http":
            return http.client.HTTPConnection(host, port, timeout=timeout_s)
        trusted = ssl.create_default_context(cafile=self._job.cafile)
        return http.client.HTTPSConnection(host, port, timeout=timeout_s, context=trusted)


def _refusal(status: int, body: bytes) -> Refused:
    try:
        told = json.loads(body)
        return Refused(status, str(told["detail"]), told.get("nodes", ()) if status in ELSEWHERE else ())
    except (ValueError, KeyError, TypeError):
        return Refused(status, "no reason was given")


class Part(NamedTuple):
    """Partly received state: `file` up to its present position, and the digest of that."""

    version: Version
    file: IO[bytes]
    digest: Any


class Watcher:
    """Keeps the newest state in a file, and remembers which one the command got."""

    def __init__(self, job: Job, folder: str) -> None:
        self._job = job
        self._path = os.path.join(folder, job.space)
        self._link = Link(job)
        self._part: Part | None = None
        self._seen: Version | None = None
        self._digest: str | None = None  # digest of the file
        self._handed: str | None = None
        self._failures = 0
        self._again_s = 0.0

    def look(self) -> None:
        """Fetches the state if it is new, and runs the command. Raises NoLink, Refused."""
        if self._digest != self._handed and not os.path.exists(self._path):  # a command that failed has moved it
            self._seen = None
        newest = self._newest()
        if newest is not None and newest != self._seen:
            digest = self._get(newest)
            self._seen = newest
            if digest != self._digest:
                self._digest, self._failures, self._again_s = digest, 0, 0.0
        if self._digest not in (None, self._handed) and time.monotonic() >= self._again_s:
            self._run()

    def _newest(self) -> Version | None:
        """Returns the version to fetch, None if nothing was written yet. During an update that is the version before
        it, unless the command is to try unconfirmed states."""
        found = self._link.ask("")
        uid, lvc = found["uid"], found["lvc"]
        if found["state"] == "active" or self._job.unconfirmed:
            return Version(uid, lvc, f'"{uid}-{found["epoch"]}-{lvc}"') if lvc or found["size"] else None
        for update in self._link.ask("/updates", limit=1):
            if update["state"] == "open":
                before = self._before(update)
                taken = self._link.ask(f"/snapshots/{before}")
                if self._seen is None or (uid, taken["lvc"]) != (self._seen.uid, self._seen.lvc):
                    return Version(uid, taken["lvc"], f'"{taken["root"]}"', before)
        return self._seen

    def _before(self, update: Any) -> int:
        """Returns the snapshot from before an update. One of very many spaces does not list them."""
        listed = (part for part in update["spaces"] if part["space"] == self._job.space)
        found = next(listed, None) or self._link.ask("/moment", at=f"update:{update['label']}")
        return int(found["snapshot"])

    def _get(self, version: Version) -> str:
        """Fetches that state into the file, and continues an interrupted attempt. Returns the digest of the whole."""
        staged = f"{self._path}.part"
        if self._part is None or self._part.version != version:
            self._drop()
            fd = os.open(staged, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            self._part = Part(version, os.fdopen(fd, "w+b"), hashlib.sha256())
        _, file, digest = self._part
        whole = self._saved(version, file) if file.tell() == 0 else None
        while whole is None:
            start = file.tell()
            digest = self._read(version, file, digest, start, PIECE_BYTES)
            self._part = Part(version, file, digest)
            whole = digest if file.tell() < start + PIECE_BYTES else None
        self._drop()
        os.replace(staged, self._path)
        return str(whole.hexdigest())

    def _saved(self, version: Version, file: IO[bytes]) -> Any:
        """Fetches a saved object as JSON. Returns its digest, None if the space has other content."""
        self._read(version, start := io.BytesIO(), hashlib.sha256(), 0, 4)
        if start.getvalue() not in SAVED:
            return None
        at = f"lvc:{version.lvc}" if version.snapshot is None else version.snapshot
        try:
            return self._link.fetch(file, hashlib.sha256(), "/state", at=at)[1]
        except Refused as error:
            if error.status != 415:  # its codec is only known to the program
                raise
            return None

    def _read(self, version: Version, into: IO[bytes], digest: Any, offset: int, length: int) -> Any:
        """Appends bytes of that version to a file. Returns `digest` updated with them."""
        path, moment = f"/snapshots/{version.snapshot}/data", {}
        if version.snapshot is None:
            path, moment = "/data", {"at_lvc": version.lvc}
        etag, digest = self._link.fetch(into, digest, path, offset=offset, length=length, **moment)
        if etag != version.etag:
            raise Refused(404, "the space changed during the download")
        return digest

    def _drop(self) -> None:
        if self._part is not None:
            self._part.file.close()
            self._part = None

    def _run(self) -> None:
        """Runs the command, with the name of the file as last argument, and waits for its end."""
        job, seen, began_s = self._job, self._seen, time.monotonic()
        self._handed = None  # a failed run may have done half: then even the last state counts as new
        size = os.path.getsize(self._path)
        process = subprocess.Popen(
            [*job.command, self._path], stdin=subprocess.DEVNULL, stdout=sys.stderr if job.as_json else None
        )
        try:
            status = process.wait()
        except BaseException:  # this process has to end, so the command too
            process.terminate()
            process.wait()
            raise
        if status == 0:
            self._handed, self._failures = self._digest, 0
        else:
            self._failures += 1
            self._again_s = time.monotonic() + min(RETRY_S_MAX, job.every_s * 2.0 ** min(self._failures, 16))
        took_s = round(time.monotonic() - began_s, 3)
        facts = {"space": job.space, "lvc": seen and seen.lvc, "size": size, "sha256": self._digest}
        if job.as_json:
            say(json.dumps({**facts, "exit_status": status, "took_s": took_s}))
        else:
            ending = "done" if status == 0 else f"exit status {status}, will retry"
            say(f"{job.space}: lvc {facts['lvc']}, {size} bytes: {ending}")


def say(text: str, to: IO[str] | None = None) -> None:
    print(text, file=to or sys.stdout, flush=True)


def watch(job: Job) -> None:
    """Watches without end. Reports a problem once, and again only if it was solved in between: it may last for days."""
    trouble = ""
    with tempfile.TemporaryDirectory(prefix="lastgood-") as folder:
        watcher = Watcher(job, folder)
        while True:
            began_s = time.monotonic()
            try:
                watcher.look()
                now, why = "", ""
            except NoLink as error:  # each node may have another reason
                now, why = "no connection, retrying", f": {error}"
            except (Refused, OSError) as error:  # an OSError is of the command or the disk
                now, why = f"waits: {error}", ""
            if now != trouble:
                say(now + why or "resumed", sys.stderr)
                trouble = now
            time.sleep(max(0.0, began_s + job.every_s - time.monotonic()))


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        watch(Job(**json.loads(sys.argv[1])))
    except KeyboardInterrupt:
        pass


if __name__ == "__main__":
    main()
