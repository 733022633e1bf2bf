"""Runs the demo and prints its output as an asciicast, which `make demo-svg` renders for the README.

The text is that of a real run. The highlighting is added, and each step stays on the screen long enough to be read.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from lastgood_server.chaos.demo.stage import COMMAND

COLUMNS: Final = 80
ROWS: Final = 26
READING_S_PER_LINE: Final = 0.6


def highlight(paragraph: str) -> str:
    """Emphasizes the title of a step, commands and passed checks."""
    for pattern, color in (
        (r"\A\d+\. .*", "yellow"),
        (r"^ *\$ (?:.*\\\n)*.*", "cyan"),
        (r"^   ok |\Aevery check held.*", "green"),
    ):
        paragraph = re.sub(pattern, click.style(r"\g<0>", fg=color), paragraph, flags=re.MULTILINE)
    return paragraph


def asciicast_lines(output: str) -> Iterator[str]:
    """Yields a recording with one frame per paragraph. Raises ValueError if a line does not fit the screen."""
    for line in output.splitlines():
        if len(line) > COLUMNS:
            raise ValueError(f"a line of the demo has {len(line)} columns, but the limit is {COLUMNS}: {line}")
    yield json.dumps({"version": 2, "width": COLUMNS, "height": ROWS})
    time_s = 0.0
    separator = "\x1b[?25l"  # hides the cursor
    for paragraph in output.rstrip().split("\n\n"):
        text = separator + highlight(paragraph)
        yield json.dumps([round(time_s, 1), "o", text.replace("\n", "\r\n")])
        time_s += READING_S_PER_LINE * len(paragraph.splitlines())
        separator = "\n\n"


def main() -> None:
    # If `lastgood` is not on the PATH, the demo prints the path of this environment.
    path = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    environ = {name: value for name, value in os.environ.items() if not name.startswith("LASTGOOD_")}
    environ |= {"PATH": path, "COLUMNS": str(COLUMNS)}
    demo = subprocess.run([*COMMAND, "demo"], env=environ, stdout=subprocess.PIPE, encoding="utf-8", check=False)
    if demo.returncode != 0:
        raise SystemExit(f"{demo.stdout}\nThe demo failed, so nothing was recorded.")
    print(*asciicast_lines(f"$ lastgood demo\n{demo.stdout}"), sep="\n")


if __name__ == "__main__":
    main()
