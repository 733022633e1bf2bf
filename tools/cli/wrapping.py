"""Breaks text and suggested commands into lines that fit the terminal, which would otherwise break them anywhere."""

import re
import shutil
import textwrap
from typing import Final

_QUOTED_COMMAND: Final = re.compile(r"`lastgood [^`]*`")
_UNBREAKABLE_SPACE: Final = "\0"
# Single quotes contain no escapes, and `shell_quote` uses double quotes only around a single quote.
_SHELL_WORD: Final = r"""(?:'[^']*'|"[^"]*"|[^ ])+"""
_OPTION_OR_WORD: Final = re.compile(rf"--[a-z-]+ (?!-){_SHELL_WORD}|{_SHELL_WORD}")
_CONTINUATION: Final = " \\"
_INDENT: Final = "  "


def wrap_to_terminal(text: str, indent: str = "") -> list[str]:
    """Breaks a text between words. A command in backticks stays on one line if it fits, so that it can be copied."""
    width = max(shutil.get_terminal_size().columns - len(indent), 1)

    def protect(command: re.Match[str]) -> str:
        has_room = len(command[0]) < width  # punctuation may follow
        return command[0].replace(" ", _UNBREAKABLE_SPACE) if has_room else command[0]

    lines = textwrap.wrap(_QUOTED_COMMAND.sub(protect, text), width, break_long_words=False, break_on_hyphens=False)
    return [indent + line.replace(_UNBREAKABLE_SPACE, " ") for line in lines]


def wrap_row(text: str) -> list[str]:
    """Breaks an item of a list into indented lines, if necessary within a word, because JSON has no spaces."""
    return textwrap.wrap(text, shutil.get_terminal_size().columns, subsequent_indent=_INDENT, break_on_hyphens=False)


def wrap_command(introduction: str, command: str) -> list[str]:
    """Returns one line if it fits. Otherwise, the command gets lines of its own, which a shell joins again."""
    width = shutil.get_terminal_size().columns
    if len(line := f"{introduction} {command}") <= width:
        return [line]
    first_word, *words = _OPTION_OR_WORD.findall(command)
    indent = _INDENT + " " * (len(introduction) - len(introduction.lstrip()))
    lines = [indent + first_word]
    for word in words:
        if len(f"{lines[-1]} {word}{_CONTINUATION}") <= width:
            lines[-1] += f" {word}"
        else:
            lines[-1] += _CONTINUATION
            lines.append(indent + _INDENT + word)
    return [*wrap_to_terminal(introduction), *lines]
