"""Simulates a range of seeds and prints one summary line per cluster size. `make sim` runs this command.

python -m lastgood_server.chaos.sim.cluster --seeds 0:500 --nodes 3 [--jobs 2] [--plant NAME]
python -m lastgood_server.chaos.sim.cluster --trace 17 --nodes 3
python -m lastgood_server.chaos.sim.cluster --fleet --seeds 0:500
python -m lastgood_server.chaos.sim.cluster --history --seeds 0:500
python -m lastgood_server.chaos.sim.cluster --archive --seeds 0:500
python -m lastgood_server.chaos.sim.cluster --trades --seeds 0:500
python -m lastgood_server.chaos.sim.cluster --deadlines --seeds 0:500
python -m lastgood_server.chaos.sim.cluster --locks --seeds 0:500
"""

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
from lastgood_server.chaos.sim.cluster.scenario import ARCHIVE_NODE_COUNTS, FOUNDER_COUNTS
from lastgood_server.chaos.sim.cluster.seeds import seed_range

SUMMARY_COUNTERS: Final = (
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
    "expired",
    "fenced",
)
DETAILED_FAILURES_MAX: Final = 5
PRINTED_VIOLATIONS_MAX: Final = 3  # per seed
PRINTED_CHARS_MAX: Final = 600  # per violation
PRINTED_SEEDS_MAX: Final = 50
SIMULATOR_ERROR: Final = "simulator"  # the rule under which an exception in the simulator itself is reported
SEEDS_PER_PROCESS: Final = 100


class ClusterJob(NamedTuple):
    """The parameters of one simulation run."""

    seed: int
    nodes: int
    plant: str | None = None  # the name of a bug to inject
    fleet: bool = False  # Simulate two clusters of `nodes` nodes each.
    history: bool = False  # Concentrate on membership changes.
    archive: bool = False  # Concentrate on reads of old versions.
    trades: bool = False  # Concentrate on atomic saves.
    deadlines: bool = False  # Let spaces expire.
    locks: bool = False  # Let clients write under locks.

    @property
    def command(self) -> str:
        """Returns the command that reproduces this run."""
        modes = {"--fleet": self.fleet, "--history": self.history, "--archive": self.archive, "--trades": self.trades}
        modes |= {"--deadlines": self.deadlines, "--locks": self.locks}
        options = "".join(f" {flag}" for flag, is_enabled in modes.items() if is_enabled)
        if self.plant:
            options += f" --plant {self.plant}"
        return f"python -m lastgood_server.chaos.sim.cluster --trace {self.seed} --nodes {self.nodes}{options}"


def run_job(job: ClusterJob, *, loud: bool = False) -> Verdict:
    """Runs one seed. An exception in the simulator counts as a violation, so that it never looks like a pass."""
    layer = None if job.plant is None else PLANTS[job.plant].layer
    try:
        if job.fleet or layer == "fleet":
            return run_fleet(job.seed, job.nodes, plant=job.plant, loud=loud)
        history = job.history or layer == "history"
        archive = job.archive or layer == "archive"
        modes = {"history": history, "archive": archive, "trades": job.trades, "deadlines": job.deadlines}
        return run_seed(job.seed, job.nodes, plant=job.plant, **modes, locks=job.locks, loud=loud)
    except Exception as error:
        if loud:
            raise
        frame = traceback.extract_tb(error.__traceback__)[-1]
        text = f"{error!r} ({frame.filename.rsplit('/', 1)[-1]}:{frame.lineno})"
        return Verdict(job.seed, [(0.0, SIMULATOR_ERROR, text)], {}, 0.0, "")


def run_jobs(jobs: list[ClusterJob], processes: int) -> Iterator[tuple[ClusterJob, Verdict]]:
    """Runs the jobs in this process or in a pool, and yields their verdicts in the order of `jobs`."""
    gc.collect()
    gc.freeze()  # the collector need not scan imported objects after each run
    if processes <= 1 and len(jobs) <= SEEDS_PER_PROCESS:  # each seed leaves garbage that slows the next ones
        for job in jobs:
            yield job, run_job(job)
        return
    with multiprocessing.get_context("spawn").Pool(
        max(1, processes), gc.freeze, maxtasksperchild=SEEDS_PER_PROCESS
    ) as pool:
        yield from zip(jobs, pool.imap(run_job, jobs), strict=True)


def run_seeds(jobs: list[ClusterJob], *, processes: int = 1) -> bool:
    """Runs the jobs, prints a summary, and returns whether all passed. Stops as soon as a planted bug is detected."""
    start_s = time.monotonic()
    start_cpu_s = time.process_time()
    counts: Counter[str] = Counter()
    failures_by_rule: Counter[str] = Counter()
    failed_seeds: list[int] = []
    run_count = 0
    for job, verdict in run_jobs(jobs, processes):
        run_count += 1
        counts.update(verdict.counts)
        if verdict.violations:
            failed_seeds.append(job.seed)
            failures_by_rule.update({invariant for _, invariant, _ in verdict.violations})
            if len(failed_seeds) <= DETAILED_FAILURES_MAX:
                for at_s, invariant, text in verdict.violations[:PRINTED_VIOLATIONS_MAX]:
                    print(f"  seed {job.seed}: {invariant} at {at_s} s: {text[:PRINTED_CHARS_MAX]}")
                print(f"  again: {job.command}", flush=True)
            if job.plant is not None:
                break
    elapsed_s = time.monotonic() - start_s
    cpu_s = time.process_time() - start_cpu_s
    counts_text = " ".join(f"{name.replace(' ', '_')}={counts[name]}" for name in SUMMARY_COUNTERS)
    rules_text = "".join(f" [{rule}]={count}" for rule, count in failures_by_rule.items())
    cpu_text = f" cpu_seconds={cpu_s:.1f}" if processes <= 1 and len(jobs) <= SEEDS_PER_PROCESS else ""
    nodes = ",".join(map(str, sorted({job.nodes for job in jobs})))
    print(
        f"whole cluster nodes={nodes} seeds={run_count} violations={len(failed_seeds)}{rules_text} "
        f"{counts_text} seconds={elapsed_s:.1f}{cpu_text}",
        flush=True,
    )
    if failed_seeds:
        print(f"  violating seeds: {' '.join(map(str, failed_seeds[:PRINTED_SEEDS_MAX]))}", flush=True)
    return not failed_seeds


def trace_job(job: ClusterJob) -> bool:
    """Runs one seed and prints its full trace. Returns whether it passed."""
    verdict = run_job(job, loud=True)
    for at_s, invariant, text in verdict.violations:
        print(f"violation at {at_s} s: {invariant}: {text}")
    print(
        f"seed {job.seed}: {len(verdict.violations)} violations; {verdict.counts}; "
        f"{verdict.virtual_s} s of virtual time; run {verdict.trace_hash}"
    )
    return not verdict.violations


def main(argv: list[str] | None = None) -> int:
    """Runs the command. The exit status is 1 if any run has violated an invariant."""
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
    parser.add_argument("--deadlines", action="store_true", help="clients give spaces short TTLs")
    parser.add_argument("--locks", action="store_true", help="clients write under locks, which they may lose")
    parser.add_argument(
        "--archive", action="store_true", help="nodes keep archives, clients ask for old moments; default: 3 or 1 nodes"
    )
    arguments = parser.parse_args(argv)

    def create_job(seed: int, nodes: int | None) -> ClusterJob:
        if arguments.archive:
            default_nodes = ARCHIVE_NODE_COUNTS[seed % len(ARCHIVE_NODE_COUNTS)]
        elif arguments.history:
            default_nodes = FOUNDER_COUNTS[seed % len(FOUNDER_COUNTS)]
        else:
            default_nodes = 1 if arguments.fleet else 3
        return ClusterJob(
            seed,
            nodes or default_nodes,
            arguments.plant,
            arguments.fleet,
            arguments.history,
            arguments.archive,
            arguments.trades,
            arguments.deadlines,
            arguments.locks,
        )

    node_counts = arguments.nodes or [None]
    if arguments.trace is not None:
        return 0 if trace_job(create_job(arguments.trace, node_counts[0])) else 1
    pass_results = [
        run_seeds([create_job(seed, nodes) for seed in arguments.seeds], processes=arguments.jobs)
        for nodes in node_counts
    ]
    return 0 if all(pass_results) else 1
