"""Plots the comparisons with etcd from the tables of docs/benchmarks.md. `make reference` runs it.

Usage: python -m benchmarks.chart docs/benchmarks.md docs/images/etcd.svg
"""

import re
import sys
from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import Final, NamedTuple

Row = dict[str, str]

WIDTH_PX: Final = 520
MARGIN_PX: Final = 16
HEADER_PX: Final = 52
ROW_PX: Final = 22
BAR_LEFT_PX: Final = 240
BAR_WIDTH_MAX_PX: Final = 220
# The chart has its own background, because a page's theme can differ from the color scheme that an image sees.
STYLE: Final = """
text { font: 14px system-ui, sans-serif; fill: #1f2328 }
.heading { font-weight: 600 }
.background { fill: #fff; stroke: #d0d7de }
.faster { fill: #0969da }
.slower { fill: #d4760a }
line { stroke: #59636e; stroke-dasharray: 3 3 }
"""


class Bar(NamedTuple):
    label: str
    ratio: float


def read_table(page: str, *columns: str) -> list[Row]:
    """Returns the rows of the first table that has these columns."""
    for table in re.findall(r"(?:^\|.*\n)+", page, re.MULTILINE):
        header, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
        if set(columns) <= set(header):
            return [dict(zip(header, row, strict=True)) for row in rows]
    raise ValueError(f"the page has no table with the columns {', '.join(columns)}")


def leading_number(cell: str) -> float:
    """Returns the figure in a cell such as `3,564/s` or `2.04 (1.60–2.10)`."""
    return float(re.split(r"[/ ]", cell)[0].replace(",", ""))


def client_name(operation: str) -> str:
    return "SDK" if operation.startswith("`room.") else "HTTP"


def save_bars(page: str) -> Iterator[Bar]:
    rows = read_table(page, "Room", "Operation", "Connections", "Throughput")
    etcd_rows = {row["Room"]: row for row in rows if row["Operation"] == "etcd put"}
    for row in rows:
        etcd_row = etcd_rows[row["Room"]]
        if row is etcd_row:
            continue
        connections = "1 connection" if row["Connections"] == "1" else f"{row['Connections']} connections"
        ratio = leading_number(row["Throughput"]) / leading_number(etcd_row["Throughput"])
        yield Bar(f"{row['Room']}, {client_name(row['Operation'])}, {connections}", ratio)


def comparisons(page: str) -> dict[str, list[Bar]]:
    loads = read_table(page, "Room", "Load", "Ratio")
    http_loads = read_table(page, "Saved", "Ratio to etcd")
    http_column = next(iter(http_loads[0]))  # its title ends with the size of the room
    transfers = read_table(page, "Measurement", "lastgood", "etcd")
    (transfer,) = (row for row in transfers if row["Measurement"].startswith("Throughput"))
    return {
        "Saves": list(save_bars(page)),
        "Loads": [Bar(f"{row['Room']}, {client_name(row['Load'])}", leading_number(row["Ratio"])) for row in loads],
        f"HTTP loads of {http_column.rpartition(' of ')[2]}": [
            Bar(f"{row[http_column].removesuffix(' load')}, saved {row['Saved']}", leading_number(row["Ratio to etcd"]))
            for row in http_loads
        ],
        "Snapshot transfer": [
            Bar("To an empty node", leading_number(transfer["lastgood"]) / leading_number(transfer["etcd"]))
        ],
    }


def text(x_px: float, y_px: int, content: str, attributes: str = "") -> str:
    return f'<text x="{x_px:.0f}" y="{y_px}"{attributes}>{escape(content)}</text>'


def render(page: str) -> str:
    groups = comparisons(page)
    ratio_max = max(1.0, *(bar.ratio for bars in groups.values() for bar in bars))
    etcd_width_px = BAR_WIDTH_MAX_PX / ratio_max
    etcd_x_px = round(BAR_LEFT_PX + etcd_width_px)
    title = "Throughput relative to etcd (higher is better)"
    shapes = [text(MARGIN_PX, 28, title, ' class="heading"')]
    y_px = HEADER_PX
    for heading, bars in groups.items():
        y_px += 8
        shapes.append(text(MARGIN_PX, y_px, heading, ' class="heading"'))
        for label, ratio in bars:
            y_px += ROW_PX
            color = "faster" if round(ratio, 2) >= 1 else "slower"
            width_px = round(ratio * etcd_width_px)
            shapes.append(text(MARGIN_PX, y_px, label))
            shapes.append(f'<rect class="{color}" x="{BAR_LEFT_PX}" y="{y_px - 12}" width="{width_px}" height="14"/>')
            shapes.append(text(WIDTH_PX - MARGIN_PX, y_px, f"{ratio:.2f}", ' text-anchor="end"'))
        y_px += ROW_PX
    shapes.append(text(etcd_x_px, HEADER_PX + 4, "etcd = 1", ' text-anchor="middle"'))
    shapes.append(f'<line x1="{etcd_x_px}" x2="{etcd_x_px}" y1="{HEADER_PX + 10}" y2="{y_px - 14}"/>')
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH_PX}" height="{y_px}" viewBox="0 0 {WIDTH_PX} {y_px}">',
        "<!-- Generated from docs/benchmarks.md by `make reference`. -->",
        f"<title>{title}</title>",
        f"<style>{STYLE}</style>",
        f'<rect class="background" x="0.5" y="0.5" width="{WIDTH_PX - 1}" height="{y_px - 1}" rx="6"/>',
        *shapes,
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    page_path, chart_path = map(Path, sys.argv[1:])
    chart_path.write_text(render(page_path.read_text(encoding="utf-8")), encoding="utf-8")
