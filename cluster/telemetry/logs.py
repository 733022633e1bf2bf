"""Writes structured logs: one JSON object per line, with an event name and its fields. Secrets are redacted.

Call `configure` once at startup. A module creates its logger with `log = get_log("cluster.api")`, and then calls, for
example, `log.info("transfer.resumed", peer=peer, done_bytes=n)`.
"""

import json
import logging
import os
import stat
import sys
import time
import traceback
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partialmethod
from typing import Any, Final, TextIO

import msgspec

from lastgood_server.cluster.telemetry.log_buffer import LogBuffer

LEVELS: Final[dict[str, int]] = {"debug": 10, "info": 20, "warning": 30, "error": 40}
SECRET_WORDS: Final = ("token", "secret", "password", "authorization", "cookie", "private_key", "credential")
REDACTED: Final = "[redacted]"
VALUE_CHARS_MAX: Final = 8_192


class _LogSink:
    """The destination and settings that all loggers share, including those created before `configure` is called."""

    def __init__(self) -> None:
        self.stream: TextIO | None = None
        self.buffer: LogBuffer | None = None
        self.failed_lines = 0
        self.threshold = LEVELS["info"]
        self.fields: dict[str, object] = {}
        self.wall_s: Callable[[], float] = time.time


_sink: Final = _LogSink()


def configure(
    *,
    stream: TextIO | None = None,
    level: str = "info",
    wall_s: Callable[[], float] = time.time,
    bridge_stdlib: bool = True,
    buffered: bool = False,
    **fields: object,
) -> None:
    """Sets the stream (stderr by default), the minimum level, and fields to add to every line, such as `node="n1"`.

    `bridge_stdlib` also logs what libraries write to `logging`. With `buffered`, a stalled reader causes lines to be
    dropped instead of blocking the caller; call `drain` before exiting. Raises ValueError for an unknown level.
    """
    if level not in LEVELS:
        raise ValueError(f"log level {level!r} must be one of {', '.join(LEVELS)}")
    _sink.stream = stream
    _sink.buffer = _buffer_for(stream or sys.stderr) if buffered else None
    _sink.failed_lines = 0
    _sink.threshold = LEVELS[level]
    _sink.fields = dict(fields)
    _sink.wall_s = wall_s
    if bridge_stdlib:
        root = logging.getLogger()
        root.handlers[:] = [_StdlibHandler()]
        root.setLevel(max(LEVELS[level], logging.WARNING))


def _buffer_for(stream: TextIO) -> LogBuffer | None:
    """Returns a buffer for the stream, or None if it is to be written directly.

    A regular file has no reader to wait for, and without a buffer a crash loses no lines.
    """
    try:
        descriptor = stream.fileno()
        mode = os.fstat(descriptor).st_mode
    except OSError, ValueError:
        return None
    return None if stat.S_ISREG(mode) else LogBuffer(descriptor)


def write_line(text: str) -> None:
    """Writes a line to the log's destination. A line that cannot be written is dropped and counted."""
    if _sink.buffer is not None:
        _sink.buffer.append(f"{text}\n".encode(errors="backslashreplace"))
        return
    stream = _sink.stream or sys.stderr
    try:
        stream.write(f"{text}\n")
        stream.flush()
    except OSError, ValueError:  # a full log disk must not stop the node
        _sink.failed_lines += 1


def drain(timeout_s: float = 1.0) -> None:
    """Gives buffered lines a limited time to be written before the process exits."""
    if _sink.buffer is not None:
        _sink.buffer.drain(timeout_s)


def dropped_lines() -> int:
    """Returns the number of lines that were lost because the destination was too slow or failed."""
    return _sink.failed_lines + (_sink.buffer.dropped_lines if _sink.buffer else 0)


class EventLog:
    """A named logger. A line below the minimum level costs only one comparison."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name

    def write(self, level: str, event: str, /, **fields: object) -> None:
        if LEVELS[level] < _sink.threshold:
            return
        line: dict[str, object] = {
            "at": datetime.fromtimestamp(_sink.wall_s(), UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": level,
            "log": self.name,
            "event": event,
            **_sink.fields,
        }
        for key, value in fields.items():
            line[key] = sanitize(key, value)
        try:
            text = msgspec.json.encode(line).decode()
        except UnicodeEncodeError:  # an exception can quote a lone surrogate, which only `json` can escape
            text = json.dumps(line, separators=(",", ":"), default=str)
        write_line(text)

    debug = partialmethod(write, "debug")
    info = partialmethod(write, "info")
    warning = partialmethod(write, "warning")
    error = partialmethod(write, "error")


get_log: Final = EventLog


def sanitize(key: str, value: object) -> object:
    """Converts a field to a JSON value of limited length, or redacts it if its key suggests a secret."""
    lowered = key.lower()
    if any(word in lowered for word in SECRET_WORDS):
        return REDACTED
    if isinstance(value, BaseException):
        lines = traceback.format_exception(value)
        return {
            "type": type(value).__name__,
            "text": str(value)[:VALUE_CHARS_MAX],
            "trace": "".join(lines)[-VALUE_CHARS_MAX:],
        }
    if isinstance(value, str):
        return value.encode("utf-8", "backslashreplace").decode()[:VALUE_CHARS_MAX]
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value[:64]).hex()
    if value is None or isinstance(value, bool | int):
        return value
    if isinstance(value, float):
        return value if value - value == 0 else str(value)  # JSON cannot represent NaN or infinity.
    if isinstance(value, dict):
        return {str(name): sanitize(str(name), entry) for name, entry in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [sanitize("", entry) for entry in value]
    return str(value)[:VALUE_CHARS_MAX]


class _StdlibHandler(logging.Handler):
    """Redirects the records that libraries write with `logging` to the structured log."""

    def emit(self, record: logging.LogRecord) -> None:
        fields: dict[str, Any] = {"text": record.getMessage()}
        if record.exc_info and record.exc_info[1] is not None:
            fields["error"] = record.exc_info[1]
        if record.levelno >= logging.ERROR:
            level = "error"
        elif record.levelno >= logging.WARNING:
            level = "warning"
        else:
            level = "info"
        EventLog(record.name).write(level, "library.message", **fields)


def format_error_for_user(error: BaseException) -> str:
    """Formats an error for users. An OSError is shown without its number, as in `FILE: Permission denied`."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    if isinstance(error, MemoryError):
        return "not enough memory"
    return str(error)
