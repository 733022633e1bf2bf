"""Applies every kind of damage to every file in the data directory of a node, on a real cluster."""

import argparse
import sys
import tempfile
from pathlib import Path
from typing import Final

from lastgood_server.chaos.damage.bench import FAILED, CaseResult, DamageBench
from lastgood_server.chaos.damage.kinds import KINDS, files_of

RELEVANT_LOG_WORDS: Final = (" damage", "refus", "lost", "state.fetched", "page.repaired", "leftovers_dropped")


def run(directory: Path, *, seed: int, only: str, kinds: list[str], rounds: int) -> list[CaseResult]:
    """Runs the cases whose file name contains `only`, and prints the result of each."""
    bench = DamageBench(directory, seed=seed)
    results: list[CaseResult] = []
    try:
        for round_number in range(rounds):
            node_id = bench.cluster.ids[(seed + round_number) % 3]
            bench.save_older_copy(node_id)
            bench.write(60)
            cases = [(file, kind) for file in files_of(bench.data_directory(node_id)) for kind in kinds]
            cases.append(("", "older"))  # an empty file name means the whole data directory
            for file, kind in cases:
                if only in file or (not file and only == "folder"):
                    results.append(bench.run_case(node_id, file, kind))
                    print_result(node_id, results[-1])
    finally:
        bench.close()
    return results


def print_result(node_id: str, result: CaseResult) -> None:
    file = result.file or "(the whole folder)"
    sys.stdout.write(
        f"{node_id} {file:36} {result.kind:9} {result.outcome:9} {result.seconds:5.1f} s  {result.description}\n"
    )
    if result.outcome == FAILED:
        sys.stdout.write(result.log + "\n")
    else:
        lines = [line for line in result.log.splitlines() if any(word in line for word in RELEVANT_LOG_WORDS)]
        sys.stdout.write(f"    {lines[-1][:400]}\n" if lines else "")
    sys.stdout.flush()


def main() -> int:
    """Returns the exit status, which is 0 if at least one case ran and none failed."""
    parser = argparse.ArgumentParser(prog="python -m lastgood_server.chaos.damage", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", default="", help="only files whose path contains this")
    parser.add_argument("--kinds", default=",".join(KINDS), help="of " + ", ".join(KINDS))
    parser.add_argument("--rounds", type=int, default=1, help="each on another node")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="lastgood-damage-") as directory:
        kinds = options.kinds.split(",")
        results = run(Path(directory), seed=options.seed, only=options.only, kinds=kinds, rounds=options.rounds)
    counts = {
        name: sum(result.outcome == name for result in results) for name in ("whole", "repaired", "refused", FAILED)
    }
    sys.stdout.write(f"{len(results)} cases: " + ", ".join(f"{count} {name}" for name, count in counts.items()) + "\n")
    return 1 if counts[FAILED] or not results else 0


if __name__ == "__main__":
    sys.exit(main())
