"""Runs seeds of whole clusters and prints one line a size; the command behind `make sim`.

python -m lastgood_server.chaos.sim.cluster --seeds 0:500 --nodes 3 [--jobs 2] [--plant NAME]
python -m lastgood_server.chaos.sim.cluster --trace 17 --nodes 3
python -m lastgood_server.chaos.sim.cluster --fleet --seeds 0:500
python -m lastgood_server.chaos.sim.cluster --history --seeds 0:500
python -m lastgood_server.chaos.sim.cluster --archive --seeds 0:500
python -m lastgood_server.chaos.sim.cluster --trades --seeds 0:500
"""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from lastgood_server.chaos.sim.cluster.fleet import run_fleet
from lastgood_server.chaos.sim.cluster.plants import PLANTS
from lastgood_server.chaos.sim.cluster.run import Verdict, run_seed
from lastgood_server.chaos.sim.cluster.scenario import ARCHIVE_NODES, FOUNDERS
from lastgood_server.chaos.sim.cluster.seeds import seed_range

SHOWN: Final = (
    "acks",
    "writes",
    "reads",
    "checkpoints",
    "installs",
    "opened",
    "down crash",
    "down power",
    "changes",
    "moved",
    "archived",
    "trades",
)
SHOWN_BAD_MAX: Final = 5
SIMULATOR: Final = "simulator"  # the rule that a fault of the simulator itself breaks
SEEDS_A_PROCESS: Final = 100


class ClusterJob(NamedTuple):
    """One seed to run. `fleet`: on two clusters of so many nodes each. `history`: about changes of members.
    `archive`: about old moments."""

    seed: int
    nodes: int
    plant: str | None = None
    fleet: bool = False
    history: bool = False
    archive: bool = False
    trades: bool = False

    @property
    def command(self) -> str:
        """Returns the command that reproduces this run."""
        more = " --fleet" * self.fleet + " --history" * self.history + " --archive" * self.archive
        more += " --trades" * self.trades
        more += f" --plant {self.plant}" if self.plant else ""
        return f"python -m lastgood_server.chaos.sim.cluster --trace {self.seed} --nodes {self.nodes}{more}"


def run_one(job: ClusterJob, *, loud: bool = False) -> Verdict:
    """One seed. A fault of the simulator counts as a violation: it must never look like a pass."""
    layer = None if job.plant is None else PLANTS[job.plant].layer
    try:
        if job.fleet or layer == "fleet":
            return run_fleet(job.seed, job.nodes, plant=job.plant, loud=loud)
        history, archive = job.history or layer == "history", job.archive or layer == "archive"
        return run_seed(
            job.seed, job.nodes, plant=job.plant, history=history, archive=archive, trades=job.trades, loud=loud
        )
    except Exception as error:
        if loud:
            raise
        where = traceback.extract_tb(error.__traceback__)[-1]
        text = f"{error!r} ({where.filename.rsplit('/', 1)[-1]}:{where.lineno})"
        return Verdict(job.seed, [(0.0, SIMULATOR, text)], {}, 0.0, "")


def run_all(jobs: list[ClusterJob], processes: int) -> Iterator[tuple[ClusterJob, Verdict]]:
    """One after the other, or in `processes` processes; in order."""
    gc.collect()
    gc.freeze()  # the collector need not scan imported objects after each run
    if processes <= 1 and len(jobs) <= SEEDS_A_PROCESS:  # each seed leaves garbage that slows the next ones
        for job in jobs:
            yield job, run_one(job)
        return
    with multiprocessing.get_context("spawn").Pool(
        max(1, processes), gc.freeze, maxtasksperchild=SEEDS_A_PROCESS
    ) as pool:
        yield from zip(jobs, pool.imap(run_one, jobs), strict=True)


def run_seeds(jobs: list[ClusterJob], *, processes: int = 1) -> bool:
    """Runs a range of seeds and prints its line; True when none broke a rule. A planted bug ends at its first find."""
    began_s, began_cpu_s = time.monotonic(), time.process_time()
    counts: Counter[str] = Counter()
    kinds: Counter[str] = Counter()
    bad: list[int] = []
    done = 0
    for job, verdict in run_all(jobs, processes):
        done += 1
        counts.update(verdict.counts)
        if verdict.violations:
            bad.append(job.seed)
            kinds.update({invariant for _, invariant, _ in verdict.violations})
            if len(bad) <= SHOWN_BAD_MAX:
                for at_s, invariant, text in verdict.violations[:3]:
                    print(f"  seed {job.seed}: {invariant} at {at_s} s: {text[:600]}")
                print(f"  again: {job.command}", flush=True)
            if job.plant is not None:
                break
    took_s, cpu_s = time.monotonic() - began_s, time.process_time() - began_cpu_s
    shown = " ".join(f"{name.replace(' ', '_')}={counts[name]}" for name in SHOWN)
    found = "".join(f" [{kind}]={count}" for kind, count in kinds.items())
    cpu = f" cpu_seconds={cpu_s:.1f}" if processes <= 1 and len(jobs) <= SEEDS_A_PROCESS else ""
    nodes = ",".join(map(str, sorted({job.nodes for job in jobs})))
    print(
        f"whole cluster nodes={nodes} seeds={done} violations={len(bad)}{found} {shown} seconds={took_s:.1f}{cpu}",
        flush=True,
    )
    if bad:
        print(f"  violating seeds: {' '.join(map(str, bad[:50]))}", flush=True)
    return not bad


def show(job: ClusterJob) -> bool:
    """One seed with all that happened. True when it broke no rule."""
    verdict = run_one(job, loud=True)
    for at_s, invariant, text in verdict.violations:
        print(f"violation at {at_s} s: {invariant}: {text}")
    print(
        f"seed {job.seed}: {len(verdict.violations)} violations; {verdict.counts}; "
        f"{verdict.virtual_s} s of virtual time; run {verdict.trace_hash}"
    )
    return not verdict.violations


def main(argv: list[str] | None = None) -> int:
    """The command line. Exit 1 when any run broke a rule."""
    parser = argparse.ArgumentParser(
        prog="python -m lastgood_server.chaos.sim.cluster",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seeds", type=seed_range, default=range(20), metavar="A:B")
    parser.add_argument(
        "--nodes",
        type=int,
        choices=range(1, 6),
        action="append",
        help="founders; may be given more than once; default: 3",
    )
    parser.add_argument("--jobs", type=int, default=1, help="processes to use, default: %(default)s")
    parser.add_argument("--trace", type=int, metavar="SEED", help="one seed, with all that happened")
    parser.add_argument("--plant", choices=sorted(PLANTS), help="run with a planted bug, stop when it is found")
    parser.add_argument("--fleet", action="store_true", help="two clusters, and the SDK's steps over both")
    parser.add_argument(
        "--history", action="store_true", help="many changes of members while clients write; default: 1 to 5 founders"
    )
    parser.add_argument("--trades", action="store_true", help="clients trade gold with atomic saves")
    parser.add_argument(
        "--archive", action="store_true", help="nodes keep archives, clients ask for old moments; default: 3 or 1 nodes"
    )
    arguments = parser.parse_args(argv)

    def job(seed: int, nodes: int | None) -> ClusterJob:
        usual = FOUNDERS[seed % len(FOUNDERS)] if arguments.history else 1 if arguments.fleet else 3
        usual = ARCHIVE_NODES[seed % len(ARCHIVE_NODES)] if arguments.archive else usual
        return ClusterJob(
            seed,
            nodes or usual,
            arguments.plant,
            arguments.fleet,
            arguments.history,
            arguments.archive,
            arguments.trades,
        )

    wanted = arguments.nodes or [None]
    if arguments.trace is not None:
        return 0 if show(job(arguments.trace, wanted[0])) else 1
    held = [run_seeds([job(seed, nodes) for seed in arguments.seeds], processes=arguments.jobs) for nodes in wanted]
    return 0 if all(held) else 1
