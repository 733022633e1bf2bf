"""`python -m benchmarks hotupdate`: rollbacks, arenas, and what players of a room feel of updates.

Everything in one run on one machine; not among the benchmarks that run by default.
"""

import argparse
import asyncio
import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.extensions import arena
from benchmarks.harness import Report, machine, options, provenance, replace_table
from benchmarks.rollbacks import rollback
from examples.arena_server import __main__ as demo
from lastgood.arena import Settings
from lastgood_server.tools.local import LocalCluster

BEGIN: Final = "<!-- hot updates: made by `make bench-hotupdate` -->"
END: Final = "<!-- end of hot updates -->"
PARTS: Final = ("arena", "rollback", "room")
ROWS: Final = (  # title, name of the figure, unit
    ("Rollback of 1 GiB with 15% changed, p99 latency", "rollback_1024MiB_15pct_changed_p99", "ms"),
    ("Time until other clients see that rollback, p99", "rollback_1024MiB_15pct_changed_visible_p99", "ms"),
    ("Rollback of 10,000 writes", "rollback_to_lvc_10000_back", "ms"),
    ("Tick gap during a faulty hot update, p99", "room_gap_p99", "ms"),
    ("Connections lost during hot updates", "room_connections_lost", ""),
    ("Snapshots of a 64 MiB arena with 1 dirty page", "arena_snapshots_of_1_page_in_memory_per_s", "/s"),
    ("Snapshots of a 64 MiB arena with 15% dirty pages", "arena_snapshots_of_15pct_in_memory_per_s", "/s"),
    ("Arena page reads by 16 threads of another process", "arena_page_reads_16_threads_per_s", "/s"),
)


def main(arguments: list[str]) -> int:
    parser = options("hotupdate", __doc__, "hotupdate.json")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}; default: all")
    parser.add_argument("--seconds", type=float, default=3.0, help="for each measure (default 3)")
    parser.add_argument("--players", type=int, default=1000, help="of the room (default 1000)")
    parser.add_argument("--page", type=Path, help="write the table into this Markdown file")
    parser.add_argument("--draw-only", action="store_true", help="measure nothing: draw --page from --results")
    given = parser.parse_args(arguments)
    unknown = [part for part in given.parts if part not in PARTS]
    if unknown or given.runs < 1 or not 1 <= given.players <= 2048:
        parser.error(f"parts are of {', '.join(PARTS)}, runs 1 or more, players 1 to 2048")
    if not given.draw_only:
        measure(given)
    document = json.loads(given.results.read_text(encoding="utf-8"))
    print("\n".join(table(document)))
    if given.page is not None:
        replace_table(given.page, BEGIN, END, table(document))
    return 0


def measure(given: argparse.Namespace) -> None:
    """Prints all figures as they come, and saves them."""
    report = Report(seconds=given.seconds, runs=given.runs)
    machine(report)
    parts = given.parts or PARTS
    if "arena" in parts:
        report.add("arena_ring", [Settings().ring], "snapshots")
        arena.run(report, given.folder, full=True)
    if "rollback" in parts:
        rollback.run(report, given.folder, full=True)
    if "room" in parts:
        room(report, given.folder, given.players)
    report.save(given.results, players=given.players)


def room(report: Report, folder: str | None, players: int) -> None:
    """Measures one run of the arena server's demo: a good update and four bad ones, felt by all its players."""
    with (
        tempfile.TemporaryDirectory(dir=folder) as root,
        LocalCluster.create(f"{root}/cluster").up() as cluster,
        demo.run_room(cluster.endpoints, Path(root, "room")) as (url, _),
    ):
        (calm, *felt), lost = asyncio.run(demo.run_updates(url, players))
    report.note(demo.format_table([calm, *felt]))
    together = np.concatenate([one.waits_ms for one in felt])
    for q in (50, 99):
        report.add(f"room_gap_calm_p{q}", [float(np.percentile(calm.waits_ms, q))], "ms")
        report.add(f"room_gap_p{q}", [float(np.percentile(together, q))], "ms")
        for one in felt:
            report.add(f"room_gap_{one.version}_p{q}", [float(np.percentile(one.waits_ms, q))], "ms")
    report.add("room_connections_lost", [lost], "connections")
    wrong = [one.version for one in felt if one.report["live"] != demo.UPDATES[one.version]]
    if wrong:
        report.note(f"ended otherwise than they should: {', '.join(wrong)}")


# ------------------------------------------------------------ table


def table(document: dict[str, Any]) -> Iterator[str]:
    """Markdown: a row for each figure, and what it was measured on."""
    yield "| Measurement | Result |\n| --- | ---: |"
    for told, figure, unit in ROWS:
        found = document["values"].get(figure)
        yield f"| {told} | {'not measured' if found is None else _number(found['median'], unit)} |"
    yield f"\n{provenance(document)}, {document['players']} players."


def _number(value: float, unit: str) -> str:
    shown = f"{value:,.0f}" if value >= 1000 or float(value).is_integer() else f"{value:.3g}"
    return f"{shown} {unit}".replace(" /s", "/s").strip()
