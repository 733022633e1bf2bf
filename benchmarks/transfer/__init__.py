"""`python -m benchmarks transfer`: T7, T8 and T9 side by side with etcd, Redis and rsync in one run.

Not among the benchmarks that run by default: with 1 GiB and three runs it takes about an hour.
"""

import argparse
import json
import os
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.harness import machine, options, replace_table
from benchmarks.transfer import away, cuts, delta, etcd, page, redis, rejoin, rsync
from benchmarks.transfer.measures import Results

PARTS = ("rejoin", "cut", "delta", "away")


def main(arguments: list[str]) -> int:
    parser = options("transfer", __doc__, "transfer.json")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}; default: all")
    parser.add_argument("--size-mib", type=int, default=1024, help="of rejoin and delta (default 1024)")
    parser.add_argument("--cut-mib", type=int, default=256, help="of an install that is cut (default 256)")
    parser.add_argument("--changed", type=float, default=0.15, help="share of the pages of delta (default 0.15)")
    parser.add_argument("--rooms", type=int, default=100_000, help="of away (default 100,000)")
    parser.add_argument("--page", type=Path, help="write the table into this file, docs/benchmarks.md")
    parser.add_argument("--draw-only", action="store_true", help="measure nothing: draw --page from --results")
    parser.add_argument("--ours-only", action="store_true", help="no peers")
    given = parser.parse_args(arguments)
    unknown = [part for part in given.parts if part not in PARTS]
    if unknown:
        parser.error(f"parts are of {', '.join(PARTS)}")
    if not given.draw_only:
        measure(given)
    if given.page is not None:
        replace_table(given.page, page.BEGIN, page.END, page.table(json.loads(given.results.read_text())))
    return 0


def measure(given: argparse.Namespace) -> None:
    """Prints all figures and saves them."""
    results = Results(runs=given.runs)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # an installed node does not compile itself at each start
    machine(results)
    started = time.monotonic()
    for part in given.parts or PARTS:
        results.note(part)
        for name, work in _works(results, given)[part].items():
            if given.ours_only and name != "lastgood":
                continue
            began = time.monotonic()
            try:
                work()
            except (OSError, RuntimeError, TimeoutError) as error:
                results.note(f"{part} {name} failed: {error}")
            results.note(f"{part} {name} took {time.monotonic() - began:.0f} s")
    _ratios(results, given.size_mib)
    about = {"size_mib": given.size_mib, "cut_mib": given.cut_mib, "changed": given.changed}
    results.save(given.results, **about, seconds=round(time.monotonic() - started))
    print(f"# results are in {given.results}")


def _works(results: Results, given: argparse.Namespace) -> dict[str, dict[str, Callable[[], None]]]:
    folder, size, cut = given.folder, given.size_mib, given.cut_mib
    return {
        "rejoin": {
            "lastgood": lambda: rejoin.run(results, folder, size),
            "etcd": lambda: etcd.rejoin(results, folder, size),
            "redis": lambda: redis.rejoin(results, folder, size),
            "rsync": lambda: rsync.rejoin(results, folder, size),
        },
        "cut": {
            "lastgood": lambda: cuts.run(results, folder, cut),
            "etcd": lambda: etcd.cut(results, folder, cut),
            "redis": lambda: redis.cut(results, folder, cut),
            "rsync": lambda: rsync.cut(results, folder, cut),
        },
        "delta": {
            "lastgood": lambda: delta.run(results, folder, size, given.changed),
            "rsync": lambda: rsync.delta(results, folder, size, given.changed),
        },
        "away": {"lastgood": lambda: away.run(results, folder, given.rooms)},
    }


def _ratios(results: Results, size: int) -> None:
    ours = f"rejoin_lastgood_{size}MiB_rate"
    for peer in ("etcd", "redis", "redis_uncompressed", "rsync", "rsync_fsync"):
        theirs = f"rejoin_{peer}_{size}MiB_rate"
        results.ratio(f"rejoin_ratio_to_{peer}", ours, theirs)
        results.ratio(f"rejoin_ratio_to_{peer}_with_process_start", f"{ours}_with_process_start", theirs)
    beside = f"rejoin_etcd_{size}MiB_rate_beside_writes"
    results.ratio("rejoin_ratio_to_etcd_beside_writes", f"{ours}_beside_writes", beside)
    for kind in rsync.DELTAS:
        theirs = f"delta_rsync{kind}_{size}MiB_seconds"
        results.ratio(f"delta_speed_over_rsync{kind}", theirs, f"delta_lastgood_{size}MiB_seconds")
        with_start = f"delta_lastgood_{size}MiB_seconds_with_process_start"
        results.ratio(f"delta_speed_over_rsync{kind}_with_process_start", theirs, with_start)
