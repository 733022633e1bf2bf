"""Searches for inputs that crash a decoder: `python -m lastgood_server.chaos.fuzz TARGET|all --seconds N`.

If atheris is installed (`pip install atheris`), the search is guided by coverage, and inputs that reach new code are
added to the corpus. Otherwise, inputs from the corpus are mutated at random. A failing input is saved in the corpus as
`crash-<sha1>`. After you fix the decoder, rename that file to describe the cause.
"""

import argparse
import hashlib
import importlib.util
import random
import subprocess
import sys
import time
from pathlib import Path

from lastgood_server.chaos.fuzz.mutate import mutations

CORPUS = Path(__file__).resolve().parents[2] / "tests" / "fuzz" / "corpus"


def corpus_of(name: str) -> list[bytes]:
    """Returns the stored inputs of a target, sorted by file name."""
    directory = CORPUS / name
    return [path.read_bytes() for path in sorted(directory.iterdir())] if directory.is_dir() else []


def main() -> None:
    from lastgood_server.chaos.fuzz.targets import TARGETS

    parser = argparse.ArgumentParser(prog="python -m lastgood_server.chaos.fuzz", description=__doc__)
    parser.add_argument("target", choices=["all", *TARGETS])
    parser.add_argument("--seconds", type=int, default=10, help="for each target")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--engine", choices=["auto", "atheris", "random"], default="auto")
    options = parser.parse_args()
    if not CORPUS.is_dir():
        parser.error("it changes the inputs in tests/fuzz/corpus: run it from a checkout")
    engine = options.engine
    if engine == "auto":
        engine = "atheris" if importlib.util.find_spec("atheris") else "random"
    failed_targets = 0
    fuzz = _fuzz_with_atheris if engine == "atheris" else _fuzz_randomly
    target_names = list(TARGETS) if options.target == "all" else [options.target]
    for name in target_names:
        failed_targets += fuzz(name, options)
    sys.exit(1 if failed_targets else 0)


def _fuzz_randomly(name: str, options: argparse.Namespace) -> int:
    """Runs a target on random mutations of its corpus. Returns 1 if an input fails, and 0 otherwise."""
    from lastgood_server.chaos.fuzz.targets import TARGETS

    target = TARGETS[name]
    corpus = corpus_of(name)
    input_count = 0
    deadline = time.monotonic() + options.seconds
    rng = random.Random(options.seed)
    while time.monotonic() < deadline:
        for mutated_input in mutations(corpus or [b""], rng, 100):
            input_count += 1
            try:
                target(mutated_input)
            except Exception as error:
                path = CORPUS / name / f"crash-{hashlib.sha1(mutated_input).hexdigest()}"
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(mutated_input)
                print(f"{name}: {type(error).__name__}: {error}: {path}")
                return 1
    print(f"{name}: {input_count} inputs, no failures")
    return 0


def _fuzz_with_atheris(name: str, options: argparse.Namespace) -> int:
    """Runs a target in a subprocess, because atheris exits when it finishes. Returns 1 if it fails, and 0 otherwise."""
    directory = CORPUS / name
    directory.mkdir(parents=True, exist_ok=True)
    command = [
        sys.executable,
        "-P",
        "-m",
        "lastgood_server.chaos.fuzz.guided",
        name,
        str(directory),
        f"-max_total_time={options.seconds}",
        f"-seed={options.seed}",
        "-max_len=4096",
        f"-artifact_prefix={directory}/",
        "-rss_limit_mb=1024",
        "-timeout=5",
    ]
    process = subprocess.run(command, capture_output=True, text=True)
    lines = process.stderr.splitlines() + process.stdout.splitlines()
    summary_lines = [
        line for line in lines if "DONE" in line or "Error" in line or "Violation" in line or "SUMMARY" in line
    ]
    print(f"{name}: exit {process.returncode}: {' | '.join(summary_lines[-3:])}", flush=True)
    return 1 if process.returncode else 0


if __name__ == "__main__":
    main()
