"""A program with a blocking client can always exit."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, atexit
from lastgood.process.blocking import Worker
worker = Worker()
async def numbers():
    yield 1
    yield 2
def call(): print(worker.run(lambda: asyncio.sleep(0, "called")))
class Job:
    def __init__(self): self.worker, self.sleep = worker, asyncio.sleep
    def __del__(self):
        try: self.worker.run(lambda: self.sleep(0))
        except RuntimeError as error: print(error)
        self.worker.stop(self.sleep(0))
"""


@pytest.mark.parametrize(
    ("ending", "status", "output"),
    [
        ("listing = worker.iterate(numbers); print(next(listing))", 0, "1"),
        ("listing = worker.iterate(numbers); print(next(listing)); 1 / 0", 1, "1"),
        ("job = Job()", 0, "Python is exiting"),
        ("atexit.register(call)", 0, "called"),
    ],
)
def test_program_exits(ending: str, status: int, output: str) -> None:
    job = subprocess.run([sys.executable, "-c", PROGRAM + ending], capture_output=True, text=True, timeout=60)
    assert job.returncode == status and job.stdout.startswith(output), job.stderr
    assert "Exception ignored" not in job.stderr
