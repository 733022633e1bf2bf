"""Runs commands in one bash process on a terminal of 80 columns, and returns what the terminal shows."""

import os
import pty
import re
import select
import signal
import subprocess
import termios
from pathlib import Path
from typing import Final

COLUMNS: Final = 80
SILENCE_S_MAX: Final = 300.0
# The commands arrive on a pipe, so that their standard input is the terminal. A bell follows each exit status.
COMMAND_LOOP: Final = r"""shopt -s expand_aliases
while IFS= read -r -d '' -u "$0" _command; do eval "$_command"; printf '\0%s\a' $?; done"""
END_OF_COMMAND: Final = re.compile(rb"\0(\d+)\a\Z")
CONTROL: Final = re.compile(r"(\r|\n|\x1b\[[0-9;?]*[a-zA-Z])")


class Shell:
    def __init__(self, directory: Path, environ: dict[str, str]) -> None:
        self._screen_fd, terminal_fd = pty.openpty()
        termios.tcsetwinsize(terminal_fd, (24, COLUMNS))
        self.has_ended_line = True  # whether the prompt would follow the last output on a line of its own
        read_fd, self._commands_fd = os.pipe()
        self._process = subprocess.Popen(
            ["bash", "-c", COMMAND_LOOP, str(read_fd)],
            cwd=directory,
            env=environ | {"TERM": "xterm", "COLUMNS": str(COLUMNS)},
            stdin=terminal_fd,
            stdout=terminal_fd,
            stderr=terminal_fd,
            pass_fds=[read_fd],
            start_new_session=True,
        )
        os.close(terminal_fd)
        os.close(read_fd)

    def run(self, command: str) -> tuple[str, int]:
        """Returns the text that the command leaves on the screen, and its exit status."""
        os.write(self._commands_fd, command.encode() + b"\0")
        received = b""
        while not (end := END_OF_COMMAND.search(received)):
            if not select.select([self._screen_fd], [], [], SILENCE_S_MAX)[0]:
                raise TimeoutError(f"$ {command}\n{received.decode()}")
            received += os.read(self._screen_fd, 65536)
        self.has_ended_line = received[: end.start()].endswith(b"\n") or end.start() == 0
        return render(received[: end.start()].decode()), int(end[1])

    def close(self) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        os.close(self._commands_fd)
        os.close(self._screen_fd)


def render(stream: str) -> str:
    """Applies the control sequences with which progress bars erase themselves, and drops colors."""
    lines = [""]
    row = column = 0
    for part in CONTROL.split(stream):
        if part == "\r":
            column = 0
        elif part == "\n":
            row += 1
            if row == len(lines):
                lines.append("")
        elif part == "\x1b[1A":
            row = max(row - 1, 0)
        elif part == "\x1b[2K":
            lines[row] = ""
        elif not part.startswith("\x1b"):
            lines[row] = lines[row][:column] + part + lines[row][column + len(part) :]
            column += len(part)
    return "\n".join(line.rstrip() for line in lines).strip("\n")
