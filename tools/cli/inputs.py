"""Reads stdin and the files that a user names. Any of them may be an endless pipe, so every read has a limit."""

import codecs
import sys
from typing import IO, Final

import click

from lastgood.api.operation import TX_BYTES_MAX
from lastgood.process.text_files import decode_text, detect_encoding
from lastgood_server.tools.cli.client import Failure
from lastgood_server.tools.cli.output import size_text

# UTF-16 doubles the size of ASCII text. The node checks the exact size after the conversion to UTF-8.
STATE_FILE_BYTES_MAX: Final = 2 * TX_BYTES_MAX + len(codecs.BOM_UTF16)
NAMES_FILE_BYTES_MAX: Final = 256 << 20
NAMES_FIRST_READ_BYTES: Final = 1 << 20  # each further read quadruples the total
ANSWER_CHARS_MAX: Final = 1_000


def read_input(file: IO[bytes], name: str, bytes_max: int) -> bytes:
    """Returns the rest of a file. Raises Failure, with `name` in the message, as soon as it exceeds `bytes_max`."""
    content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise _too_large(name, bytes_max)
    return content


def read_state(file: IO[bytes], name: str) -> bytes:
    """Returns the JSON of a state as UTF-8. Raises Failure if it is too large, and ValueError if it is not text."""
    content = file.read(STATE_FILE_BYTES_MAX + 1)
    if len(content) > STATE_FILE_BYTES_MAX:
        raise _too_large(name, TX_BYTES_MAX)
    return decode_text(content).encode()


def read_space_names(file: IO[bytes], count_max: int = sys.maxsize) -> list[str]:
    """Reads a `--names` file. Raises Failure as soon as it has more than `count_max` names, or is too large."""
    content = bytearray()
    bytes_max = NAMES_FIRST_READ_BYTES
    while True:
        content += file.read(bytes_max + 1 - len(content))
        if len(content) > NAMES_FILE_BYTES_MAX:
            raise _too_large("--names", NAMES_FILE_BYTES_MAX)
        names = content.decode(detect_encoding(content), "replace").split()
        is_complete = len(content) <= bytes_max
        # The end of a part may be half of a character, which looks like one more name.
        if len(names) > (count_max if is_complete else count_max + 1):
            raise Failure(
                f"--names has more than {count_max:,} names, which is the limit; nothing was changed", code="too_large"
            )
        if is_complete:
            break
        bytes_max = min(4 * bytes_max, NAMES_FILE_BYTES_MAX)
    if not names:
        raise click.UsageError("--names: the file contains no space names")
    return names


def _too_large(name: str, bytes_max: int) -> Failure:
    return Failure(f"{name} exceeds the limit of {size_text(bytes_max)}; nothing was changed", code="too_large")


def confirm_or_abort(question: str, *, default: bool = False) -> None:
    """Asks on stderr, and raises Abort unless the answer is yes. `click.confirm` would read a line of any length."""
    while True:
        click.echo(f"{question} [{'Y/n' if default else 'y/N'}]: ", nl=False, err=True)
        line = sys.stdin.readline(ANSWER_CHARS_MAX)
        if not line or len(line) == ANSWER_CHARS_MAX:
            raise click.Abort
        answer = line.strip().lower() or ("y" if default else "n")
        if answer in ("y", "yes"):
            return
        if answer in ("n", "no"):
            raise click.Abort
        click.echo("Answer y or n.", err=True)
