"""Runs one target with the coverage-guided fuzzer atheris. `__main__.py` starts this module as a subprocess."""

import sys


def main() -> None:
    import atheris

    with atheris.instrument_imports(include=["cluster", "node", "wal", "chaos"]):
        from lastgood_server.chaos.fuzz.targets import TARGETS
    name, *arguments = sys.argv[1:]
    atheris.Setup([sys.argv[0], *arguments], TARGETS[name])
    atheris.Fuzz()


if __name__ == "__main__":
    main()
