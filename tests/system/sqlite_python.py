"""Python's own tests of `sqlite3`, on spaces. Prints the name of each that fails."""

import io
import os
import unittest
from importlib import import_module
from typing import Any

import sqlite_spaces  # noqa: F401

PARTS = ("backup", "dbapi", "dump", "factory", "hooks", "regression", "transactions", "types", "userfunctions")


def main() -> None:
    suite = unittest.TestSuite()
    for part in PARTS:
        module: Any = import_module(f"test.test_sqlite3.test_{part}")
        suite.addTests(unittest.defaultTestLoader.loadTestsFromModule(module))
    result = unittest.TextTestRunner(stream=io.StringIO()).run(suite)
    for failed, _ in (*result.errors, *result.failures):
        failed = getattr(failed, "test_case", failed)
        print(f"FAILED {failed.id()}")
    print(f"ran {result.testsRun}", flush=True)
    os._exit(0)


main()
