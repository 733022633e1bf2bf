"""The user's code, as a function or as a script. Either gets the JSON of one space at a time, and answers its state."""

from __future__ import annotations

import asyncio
import codecs
import json
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from inspect import isawaitable, iscoroutinefunction
from typing import Any, Final, TypeAlias

import msgspec
from msgspec import Raw, Struct

from lastgood.linux import widen_pipe
from lastgood.repair.answers import Answer
from lastgood.repair.long_lines import Line
from lastgood.repair.outcome import Leave, RepairFailed

Mender: TypeAlias = Callable[[str, Iterable[bytes]], Awaitable[Answer]]
"""Gets the name of a space and its JSON in pieces. Raises Leave, RepairFailed. Not called again before it returns."""

ANSWER_S: Final = 10.0  # for a line
BYTES_PER_S: Final = 1 << 20  # a long line gets more time
END_S: Final = 2.0  # for a script to end after its input has
PIECE_BYTES: Final = 1 << 20
LINE_BYTES_MAX: Final = 512 << 20  # of an answer without its steps


def of_function(function: Callable[[dict[str, Any]], Any]) -> Mender:
    """A function that is no coroutine function runs in a thread. Its exceptions end the repair."""

    async def mend(space: str, pieces: Iterable[bytes]) -> Answer:
        line = b"".join(pieces)
        if iscoroutinefunction(function):
            state = function(msgspec.json.decode(line))
        else:
            state = await asyncio.to_thread(lambda: function(msgspec.json.decode(line)))
        if isawaitable(state):
            state = await state
        if state is None:
            raise RepairFailed(f"{space}: the function returned None, not the repaired state")
        if isinstance(state, dict) and state.get("space") == space and state.keys() >= {"before", "after", "now"}:
            raise RepairFailed(f'{space}: the function returned the whole case, not its "now"')
        try:
            return Answer(json.dumps(state, allow_nan=False, default=msgspec.to_builtins).encode())
        except (TypeError, ValueError) as error:
            raise RepairFailed(f"{space}: the function's state is not a JSON value: {error}") from None

    return mend


class _Members(Struct):
    """The members of a script's answer that count."""

    space: Any = None
    leave: Any = None
    now: Raw = Raw(b"null")
    before: Raw = Raw(b"null")
    after: Raw = Raw(b"null")


_members_of: Final = msgspec.json.Decoder(_Members).decode


@asynccontextmanager
async def of_script(command: str, *, answer_s: float = ANSWER_S) -> AsyncIterator[Mender]:
    """Runs a command in a shell during the block. It answers each line of JSON with one line."""
    pipe, environment = asyncio.subprocess.PIPE, {"PYTHONUNBUFFERED": "1", **os.environ}
    process = await asyncio.create_subprocess_shell(
        command, stdin=pipe, stdout=pipe, env=environment, limit=PIECE_BYTES, start_new_session=True
    )
    script = _Script(process, answer_s)
    try:
        yield script.mend
        await script.end()
    finally:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)  # with all that the shell has started
        script.into.close()
        with suppress(TimeoutError):
            async with asyncio.timeout(END_S):
                while await script.out.read(PIECE_BYTES):  # `wait` waits for the pipes too
                    pass
                await process.wait()


class _Script:
    def __init__(self, process: asyncio.subprocess.Process, answer_s: float) -> None:
        if process.stdin is None or process.stdout is None:
            raise RuntimeError("a script has both pipes")
        self._process, self.into, self.out, self._answer_s = process, process.stdin, process.stdout, answer_s
        if not self.into.is_closing():  # else the script has ended already
            widen_pipe(self.into.get_extra_info("pipe").fileno())
        self._unread = b""
        self._sent_bytes = 0  # of the present line

    async def end(self) -> None:
        self.into.close()
        await self._status()

    async def _status(self) -> int | None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._process.wait(), END_S)
        return self._process.returncode

    async def mend(self, space: str, pieces: Iterable[bytes]) -> Answer:
        try:
            raw = await self._exchange(pieces)
        except TimeoutError:
            hint = "does it flush its output? jq needs --unbuffered"
            raise RepairFailed(f"{space}: the script did not respond within {self._limit_s:.0f} s ({hint})") from None
        except RepairFailed as error:
            raise RepairFailed(f"{space}: {error}") from None
        try:
            line = _members_of(raw)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise RepairFailed(f"{space}: the script printed {_start_of(raw)}, not a line of JSON ({error})") from None
        if line.space != space:
            named = 'has no "space"' if line.space is None else f"is for {line.space!r:.140}"
            raise RepairFailed(f"{space}: the script's response {named}")
        if self._unread.strip():
            raise RepairFailed(f"{space}: the script printed a second line, {_start_of(self._unread)}")
        if line.leave is not None and line.leave is not False:
            raise Leave(line.leave if isinstance(line.leave, str) and line.leave else "the script skipped it")
        if bytes(line.now) == b"null":
            raise RepairFailed(f'{space}: the script\'s response has neither "now" nor "leave"')
        return Answer(bytes(line.now), (bytes(line.before), bytes(line.after)))

    @property
    def _limit_s(self) -> float:
        return self._answer_s + self._sent_bytes / BYTES_PER_S

    async def _exchange(self, pieces: Iterable[bytes]) -> bytearray:
        """Writes and reads at the same time, because a script may answer before it has read the whole line."""
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                self._unread += await self.out.read(PIECE_BYTES)
        if self._unread.strip():  # it could pass for the answer to a newer state of the same space
            raise RepairFailed(
                f"the script printed unexpected output {_start_of(self._unread)}; it must print exactly one line per "
                "input line"
            )
        self._sent_bytes, began = 0, asyncio.get_running_loop().time()

        async def send() -> None:
            with suppress(ConnectionError):  # the reader tells how the script has ended
                for piece in pieces:
                    self._sent_bytes += len(piece)
                    limit.reschedule(began + self._limit_s)
                    # Node.js takes these two characters for ends of lines.
                    self.into.write(piece if piece.isascii() else _without_separators(piece))
                    await self.into.drain()
                self.into.write(b"\n")

        async with asyncio.timeout(self._answer_s) as limit:
            sending = asyncio.ensure_future(send())
            try:
                line = await self._read_line()
                await sending
            finally:
                sending.cancel()
        return line

    async def _read_line(self) -> bytearray:
        """Returns the next line that is not empty."""
        line = Line()
        while True:
            piece, end, self._unread = self._unread.partition(b"\n")
            line.add(piece)
            if end:
                if whole := line.whole().removeprefix(codecs.BOM_UTF8).strip():
                    return whole
                line = Line()
                continue
            if len(line) > LINE_BYTES_MAX:
                raise RepairFailed(f"the script printed more than {LINE_BYTES_MAX:,} bytes, excluding the steps")
            self._unread = await self.out.read(PIECE_BYTES) or b"\n" * bool(len(line))
            if not self._unread:
                status = await self._status()
                ended = "closed its output" if status is None else f"ended with status {status}"
                raise RepairFailed(f"the script has {ended} without responding")


def _start_of(output: bytes | bytearray) -> str:
    return repr(output[:80].decode(errors="replace").strip())


def _without_separators(piece: bytes) -> bytes:
    return piece.replace("\u2028".encode(), rb"\u2028").replace("\u2029".encode(), rb"\u2029")
