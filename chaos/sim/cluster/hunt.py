"""Prints a table of the number of seeds that it takes to detect each planted bug.

python -m lastgood_server.chaos.sim.cluster.hunt [--starts 0 500 1000] [--seeds-max 100] [--jobs 2] [NAME ...]
"""

import argparse
import multiprocessing
import re
import sys
from statistics import median_low
from typing import Final, NamedTuple

from lastgood_server.chaos.sim.cluster.command import SIMULATOR_ERROR, ClusterJob, run_job
from lastgood_server.chaos.sim.cluster.plants import PLANTS
from lastgood_server.chaos.sim.cluster.seeds import pin_hashes

TABLE_HEADER: Final = """\
| plant | layer | from {} | least, median, most | found as |
| --- | --- | --- | --- | --- |"""
# A plant that uses an outdated name or signature raises one of these. The location does not identify the plant, because
# a call with the wrong arguments fails in the product's code.
OUTDATED_PLANT_ERROR: Final = re.compile(r"\b(?:TypeError|AttributeError|NameError)\b")
SEARCHES_PER_PROCESS: Final = 20


class PlantSearch(NamedTuple):
    """A range of seeds in which to look for one planted bug."""

    plant: str
    first_seed: int
    seeds_max: int


def search_for_plant(search: PlantSearch) -> tuple[int | None, str]:
    """Returns the number of seeds that it took to detect the bug, or None, and the first rule that was violated."""
    for count in range(1, search.seeds_max + 1):
        verdict = run_job(ClusterJob(search.first_seed + count - 1, PLANTS[search.plant].nodes, search.plant))
        if verdict.violations:
            _, rule, text = verdict.violations[0]
            # A plant that no longer matches the product can crash the simulator or a node. Neither is a detection.
            is_broken = rule == SIMULATOR_ERROR or OUTDATED_PLANT_ERROR.search(text) is not None
            return (None, f"broken: {text}") if is_broken else (count, rule)
    return None, ""


def format_row(name: str, detections: list[tuple[int | None, str]], seeds_max: int) -> str:
    """Formats the table row of one plant. `detections` has one result for each first seed."""
    seed_counts = [count for count, _ in detections if count is not None]
    counts_text = ", ".join(f"none of {seeds_max}" if count is None else str(count) for count, _ in detections)
    spread = (
        f"{min(seed_counts)}, {median_low(seed_counts)}, {max(seed_counts)}"
        if len(seed_counts) == len(detections)
        else "–"
    )
    rules = ", ".join(dict.fromkeys(rule for _, rule in detections if rule))
    return f"| `{name}` | {PLANTS[name].layer} | {counts_text} | {spread} | {rules} |"


def main() -> int:
    """Runs the command. The exit status is 1 unless every bug is detected from every first seed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="default: all")
    parser.add_argument(
        "--starts", type=int, nargs="+", default=[0, 500, 1000], help="first seeds (default: %(default)s)"
    )
    parser.add_argument("--seeds-max", type=int, default=100, help="tried from each start (default: %(default)s)")
    parser.add_argument("--jobs", type=int, default=2, help="processes (default: %(default)s)")
    options = parser.parse_args()
    if unknown_names := sorted(set(options.names) - set(PLANTS)):
        parser.error(f"no such plant: {', '.join(unknown_names)}; there are {', '.join(PLANTS)}")
    names = options.names or list(PLANTS)
    starts = options.starts
    print(TABLE_HEADER.format(", ".join(map(str, starts))), flush=True)
    missed_plant_count = 0
    with multiprocessing.get_context("spawn").Pool(options.jobs, maxtasksperchild=SEARCHES_PER_PROCESS) as pool:
        all_detections = pool.imap(
            search_for_plant,
            [PlantSearch(name, first_seed, options.seeds_max) for name in names for first_seed in starts],
        )
        for name in names:
            detections = [next(all_detections) for _ in starts]
            missed_plant_count += any(count is None for count, _ in detections)
            print(format_row(name, detections, options.seeds_max), flush=True)
    return 1 if missed_plant_count else 0


if __name__ == "__main__":
    pin_hashes("lastgood_server.chaos.sim.cluster.hunt")
    sys.exit(main())
