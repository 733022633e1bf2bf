"""Fits a table to the width of the terminal without splitting names or numbers."""

from collections.abc import Sequence
from typing import Final

from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

COLUMN_GAP: Final = 2
LAST_WORD_WIDTH_MAX: Final = 24  # the last column may hold JSON, which has no spaces to wrap at
STYLES: Final = {
    "leader": "bold green",
    "ready": "green",
    "active": "green",
    "down": "bold red",
    "unreachable": "bold red",
    "installing": "yellow",
    "disk full": "bold red",
    "not ready": "bold red",
    "no": "yellow",
    "repairing": "yellow",
    "failed": "bold red",
    "retrying": "yellow",
}


def print_table(headings: Sequence[str], rows: list[list[str]], is_numeric: list[bool]) -> None:
    """Wraps cells between words. If that is not enough, prints each row as a list of named values."""
    console = Console()
    headings = [heading.upper() for heading in headings]
    widths = _fit_widths([*zip(headings, *rows, strict=True)], console.width)
    if widths is None:
        _print_records(console, headings, rows)
        return
    table = Table(box=None, header_style="bold", padding=0)
    for index, (heading, width, numeric) in enumerate(zip(headings, widths, is_numeric, strict=True)):
        if index:
            table.add_column(width=COLUMN_GAP)
        table.add_column(Text(heading), justify="right" if numeric else "left", width=width, overflow="fold")
    for row in rows:
        cells = [part for cell in row for part in (Text(), Text(cell, style=STYLES.get(cell, "")))]
        table.add_row(*cells[1:])  # The first column has no gap before it.
    console.print(table)


def _fit_widths(columns: list[tuple[str, ...]], line_width: int) -> list[int] | None:
    """Narrows the columns that have the most width to spare until all fit. Returns None if they cannot."""
    available_width = line_width - COLUMN_GAP * (len(columns) - 1)
    minimum_widths = [
        max((cell_len(word) for cell in column for word in cell.split()), default=1) for column in columns
    ]
    minimum_widths[-1] = min(minimum_widths[-1], LAST_WORD_WIDTH_MAX)
    if sum(minimum_widths) > available_width:
        return None
    widths = [min(max(map(cell_len, column)), available_width) for column in columns]
    while sum(widths) > available_width:
        most_spare_index = max(range(len(widths)), key=lambda index: widths[index] - minimum_widths[index])
        widths[most_spare_index] -= 1
    return widths


def _print_records(console: Console, headings: Sequence[str], rows: list[list[str]]) -> None:
    if not rows:
        console.print("none")
        return
    table = Table.grid(padding=(0, COLUMN_GAP))
    table.add_column(style="bold", no_wrap=True)
    table.add_column(overflow="fold")
    for index, row in enumerate(rows):
        if index:
            table.add_row()
        for heading, cell in zip(headings, row, strict=True):
            table.add_row(Text(heading), Text(cell, style=STYLES.get(cell, "")))
    console.print(table)
