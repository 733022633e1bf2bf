"""Looks for inputs that a decoder does not refuse: `python -m lastgood_server.chaos.fuzz TARGET|all --seconds N`.

With atheris installed (`pip install atheris`) the search is guided by coverage and the corpus grows by inputs that
reach something new; without it, members of the corpus are changed at random. A finding is written beside the corpus
as `crash-<sha1>` and named; keep it (under a name that says what is wrong with it) once the decoder is mended.
"""

from __future__ import annotations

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
    """The kept inputs of a target, in a fixed order."""
    folder = CORPUS / name
    return [path.read_bytes() for path in sorted(folder.iterdir())] if folder.is_dir() else []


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
    found = 0
    for name in TARGETS if options.target == "all" else [options.target]:
        found += _guided(name, options) if engine == "atheris" else _random(name, options)
    sys.exit(1 if found else 0)


def _random(name: str, options: argparse.Namespace) -> int:
    from lastgood_server.chaos.fuzz.targets import TARGETS

    target, corpus, tried = TARGETS[name], corpus_of(name), 0
    until = time.monotonic() + options.seconds
    chance = random.Random(options.seed)
    while time.monotonic() < until:
        for made in mutations(corpus or [b""], chance, 100):
            tried += 1
            try:
                target(made)
            except Exception as error:
                path = CORPUS / name / f"crash-{hashlib.sha1(made).hexdigest()}"
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(made)
                print(f"{name}: {type(error).__name__}: {error}: {path}")
                return 1
    print(f"{name}: {tried} inputs, no failures")
    return 0


def _guided(name: str, options: argparse.Namespace) -> int:
    """In a process of its own: the fuzzer ends it."""
    folder = CORPUS / name
    folder.mkdir(parents=True, exist_ok=True)
    call = [
        sys.executable,
        "-m",
        "lastgood_server.chaos.fuzz.guided",
        name,
        str(folder),
        f"-max_total_time={options.seconds}",
    ]
    call += [
        f"-seed={options.seed}",
        "-max_len=4096",
        f"-artifact_prefix={folder}/",
        "-rss_limit_mb=1024",
        "-timeout=5",
    ]
    done = subprocess.run(call, capture_output=True, text=True)
    lines = done.stderr.splitlines() + done.stdout.splitlines()
    tells = [line for line in lines if "DONE" in line or "Error" in line or "Violation" in line or "SUMMARY" in line]
    print(f"{name}: exit {done.returncode}: {' | '.join(tells[-3:])}", flush=True)
    return 1 if done.returncode else 0


if __name__ == "__main__":
    main()
