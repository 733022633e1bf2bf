"""Runs the user's function or script, which receives the JSON of one space at a time and returns its new state."""

import asyncio
import codecs
import os
import select
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Raw, Struct

from lastgood.client.repair.long_lines import LineBuffer
from lastgood.client.repair.outcome import Declined, Leave, RepairFailed
from lastgood.client.repair.responses import ScriptResponse
from lastgood.client.repair.returned_types import encode_returned
from lastgood.encoding import exact
from lastgood.process.linux import widen_pipe

type ScriptRunner = Callable[[str, Iterable[bytes]], Awaitable[ScriptResponse]]
"""Calls the user's code with the name of a space and its JSON input, in pieces.

It raises Leave or RepairFailed, and must not be called concurrently.
"""

RESPONSE_TIMEOUT_S: Final = 10.0
INPUT_BYTES_PER_EXTRA_S: Final = 1 << 20  # the timeout grows by one second for this much input
STDERR_POLL_S: Final = 0.1
STDERR_STALL_MS: Final = 500
EXIT_TIMEOUT_S: Final = 2.0  # how long a script may take to exit after its input is closed
PIECE_BYTES: Final = 1 << 20
LINE_BYTES_MAX: Final = 512 << 20  # the size of a response, excluding its steps


def function_runner(function: Callable[[dict[str, Any]], Any]) -> ScriptRunner:
    """Returns a runner for a function that receives JSON values."""

    async def call(space: str, pieces: Iterable[bytes]) -> ScriptResponse:
        state = await call_function(function, space, partial(msgspec.json.decode, b"".join(pieces)))
        if (json := exact.encode_if_lossless(state)) is not None:
            return ScriptResponse(json)
        try:
            return ScriptResponse(encode_returned(state), returned=state)
        except (TypeError, ValueError, RecursionError) as error:
            raise RepairFailed(f"{space}: the function's state is not a JSON value: {error}") from None

    return call


async def call_function(function: Callable[[Any], Any], space: str, build_record: Callable[[], Any]) -> Any:
    """Returns the repaired state. A synchronous function runs in a thread. Exceptions propagate to the repair."""

    def call() -> Any:
        record = build_record()  # raises Leave if a state does not fit the function's type
        with _leave_as_declined():
            return function(record)

    state = call() if iscoroutinefunction(function) else await asyncio.to_thread(call)
    if isawaitable(state):
        with _leave_as_declined():
            state = await state
    if state is None:
        raise RepairFailed(f"{space}: the function returned None, not the repaired state")
    if isinstance(state, dict) and state.get("space") == space and state.keys() >= {"before", "after", "now"}:
        raise RepairFailed(f'{space}: the function returned the whole case, not its "now"')
    return state


@contextmanager
def _leave_as_declined() -> Iterator[None]:
    try:
        yield
    except Leave as reason:
        raise Declined(str(reason)) from reason


class _ResponseFields(Struct):
    """The fields of a script's response that a repair uses."""

    space: Any = None
    leave: Any = None  # a reason to skip the space
    now: Raw = Raw(b"null")  # the repaired state
    before: Raw = Raw(b"null")
    after: Raw = Raw(b"null")


_decode_response: Final = msgspec.json.Decoder(_ResponseFields).decode


@asynccontextmanager
async def script_runner(command: str, *, response_timeout_s: float = RESPONSE_TIMEOUT_S) -> AsyncIterator[ScriptRunner]:
    """Runs a shell command for the duration of the block. It must respond to each line of JSON with one line."""
    pipe = asyncio.subprocess.PIPE
    environment = {"PYTHONUNBUFFERED": "1", **os.environ}
    process = await asyncio.create_subprocess_shell(
        command, stdin=pipe, stdout=pipe, env=environment, limit=PIECE_BYTES, start_new_session=True
    )
    script = _ScriptProcess(process, response_timeout_s)
    try:
        yield script.call
        await script.end()
    finally:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)  # includes the shell's child processes
        script.stdin.close()
        with suppress(TimeoutError):
            async with asyncio.timeout(EXIT_TIMEOUT_S):
                while await script.stdout.read(PIECE_BYTES):  # `wait` waits for the pipes too
                    pass
                await process.wait()


class _ScriptProcess:
    """Exchanges lines of JSON with a running script, one request at a time."""

    def __init__(self, process: asyncio.subprocess.Process, response_timeout_s: float) -> None:
        if process.stdin is None or process.stdout is None:
            raise RuntimeError("the script's stdin and stdout must be pipes")
        self._process = process
        self.stdin = process.stdin
        self.stdout = process.stdout
        self._response_timeout_s = response_timeout_s
        if not self.stdin.is_closing():  # otherwise the script has already exited
            widen_pipe(self.stdin.get_extra_info("pipe").fileno())
        self._pending_output = b""
        self._sent_bytes = 0  # counts only the current line

    async def end(self) -> None:
        self.stdin.close()
        await self._wait_for_exit()

    async def _wait_for_exit(self) -> int | None:
        """Returns the exit status, or None if the script is still running after EXIT_TIMEOUT_S."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._process.wait(), EXIT_TIMEOUT_S)
        return self._process.returncode

    async def call(self, space: str, pieces: Iterable[bytes]) -> ScriptResponse:
        try:
            output = await self._exchange(pieces)
        except TimeoutError:
            hint = "unless it has printed an error, does it flush its output? jq needs --unbuffered"
            raise RepairFailed(f"{space}: the script did not respond within {self._timeout_s:.0f} s ({hint})") from None
        except RepairFailed as error:
            raise RepairFailed(f"{space}: {error}") from None
        try:
            response = _decode_response(output)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise RepairFailed(
                f"{space}: the script printed {_excerpt(output)}, not a line of JSON ({error})"
            ) from None
        if response.space != space:
            problem = 'has no "space"' if response.space is None else f"is for {response.space!r:.140}"
            raise RepairFailed(f"{space}: the script's response {problem}")
        if self._pending_output.strip():
            raise RepairFailed(f"{space}: the script printed a second line, {_excerpt(self._pending_output)}")
        if response.leave is not None and response.leave is not False:
            raise Declined(
                response.leave if isinstance(response.leave, str) and response.leave else "the script skipped it"
            )
        if bytes(response.now) == b"null":
            raise RepairFailed(f'{space}: the script\'s response has neither "now" nor "leave"')
        return ScriptResponse(bytes(response.now), (bytes(response.before), bytes(response.after)))

    @property
    def _timeout_s(self) -> float:
        return self._response_timeout_s + self._sent_bytes / INPUT_BYTES_PER_EXTRA_S

    async def _exchange(self, pieces: Iterable[bytes]) -> bytearray:
        """Sends a line and concurrently reads the response, because a script may respond before it has read it all."""
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                self._pending_output += await self.stdout.read(PIECE_BYTES)
        if self._pending_output.strip():  # it could be mistaken for the response to a newer state of the same space
            raise RepairFailed(
                f"the script printed unexpected output {_excerpt(self._pending_output)}; it must print exactly one "
                "line per input line"
            )
        self._sent_bytes = 0
        started_s = asyncio.get_running_loop().time()

        async def send() -> None:
            with suppress(ConnectionError):  # `_read_line` reports how the script has exited
                for piece in pieces:
                    self._sent_bytes += len(piece)
                    timeout.reschedule(started_s + self._timeout_s)
                    # Node.js treats U+2028 and U+2029 as line breaks.
                    self.stdin.write(piece if piece.isascii() else _escape_line_separators(piece))
                    await self.stdin.drain()
                self.stdin.write(b"\n")

        async def postpone_while_stderr_is_stalled() -> None:
            """The script shares our stderr, so a slow reader of it blocks a script that prints diagnostics."""
            nonlocal started_s
            while True:
                await asyncio.sleep(STDERR_POLL_S)
                if await asyncio.to_thread(_is_blocked_by_stderr, self._process.pid) and not timeout.expired():
                    started_s = asyncio.get_running_loop().time()
                    timeout.reschedule(started_s + self._timeout_s)

        async with asyncio.timeout(self._response_timeout_s) as timeout:
            send_task = asyncio.ensure_future(send())
            postpone_task = asyncio.ensure_future(postpone_while_stderr_is_stalled())
            try:
                line = await self._read_line()
                await send_task
            finally:
                send_task.cancel()
                postpone_task.cancel()
        return line

    async def _read_line(self) -> bytearray:
        """Returns the next line that is not empty."""
        line = LineBuffer()
        while True:
            piece, newline, self._pending_output = self._pending_output.partition(b"\n")
            line.add(piece)
            if newline:
                if content := line.content().removeprefix(codecs.BOM_UTF8).strip():
                    return content
                line = LineBuffer()
                continue
            if len(line) > LINE_BYTES_MAX:
                raise RepairFailed(f"the script printed more than {LINE_BYTES_MAX:,} bytes, excluding the steps")
            self._pending_output = await self.stdout.read(PIECE_BYTES)
            if not self._pending_output and len(line):
                self._pending_output = b"\n"  # the last line does not need a line break
            if not self._pending_output:
                status = await self._wait_for_exit()
                outcome = "closed its output" if status is None else f"ended with status {status}"
                raise RepairFailed(f"the script has {outcome} without responding")


def _is_blocked_by_stderr(process_group: int) -> bool:
    """A script that prints in an endless loop also keeps stderr full, but it continues to write."""
    poller = select.poll()
    poller.register(2, select.POLLOUT)
    if poller.poll(0):
        return False
    written_bytes = _written_bytes(process_group)
    return not poller.poll(STDERR_STALL_MS) and _written_bytes(process_group) == written_bytes


def _written_bytes(process_group: int) -> int:
    """Returns how much its processes have written, or 0 on systems other than Linux."""
    total_bytes = 0
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process may have ended.
            if os.getpgid(int(path.name)) == process_group:
                total_bytes += int((path / "io").read_text().partition("wchar:")[2].split()[0])
    return total_bytes


def _excerpt(output: bytes | bytearray) -> str:
    return repr(output[:80].decode(errors="replace").strip())


def _escape_line_separators(piece: bytes) -> bytes:
    return piece.replace("\u2028".encode(), rb"\u2028").replace("\u2029".encode(), rb"\u2029")
