"""Type checkers accept a correct application of both clients, and find the planted mistakes in typed/mistakes.py."""

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import lastgood
from tests.system.sdk.typed import application

SAMPLES = Path(__file__).parent / "typed"


def mypy_errors(directory: Path) -> set[tuple[str, int]]:
    command = [sys.executable, "-m", "mypy", "--strict", "--output=json", "--follow-imports=silent", "."]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    reports = map(json.loads, result.stdout.splitlines())
    return {(report["file"], report["line"]) for report in reports if report["severity"] == "error"}


def pyright_errors(directory: Path) -> set[tuple[str, int]]:
    pyright = shutil.which("pyright", path=Path(sys.prefix) / "node_modules" / ".bin") or shutil.which("pyright")
    if pyright is None:
        pytest.skip("pyright is not installed (npm install --prefix .venv pyright)")
    command = [pyright, "--outputjson", "--level", "error", "--pythonpath", sys.executable, "."]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    reports = json.loads(result.stdout)["generalDiagnostics"]
    return {(Path(report["file"]).name, report["range"]["start"]["line"] + 1) for report in reports}


@pytest.mark.timeout(300)
@pytest.mark.parametrize("find_errors", [mypy_errors, pyright_errors])
def test_type_checker_reports_exactly_the_mistakes(find_errors, tmp_path):
    for sample in SAMPLES.glob("*.py"):  # a copy is checked without this repository's configuration
        shutil.copy(sample, tmp_path)
    lines = (SAMPLES / "mistakes.py").read_text().splitlines()
    mistakes = {("mistakes.py", number) for number, line in enumerate(lines, 1) if "# mistake:" in line}
    assert len(mistakes) >= 10
    assert find_errors(tmp_path) == mistakes


@pytest.mark.cluster
async def test_application_runs(lastgood_cluster):
    await application.use_asynchronous_client(lastgood_cluster.endpoints)
    await asyncio.to_thread(application.use_blocking_client, lastgood_cluster.endpoints)
    async with lastgood.connect(lastgood_cluster.endpoints) as store:
        assert await store.get("typed-ann") == {"gold": 18, "items": ["sword"]}
        assert await store.get("blocking-ann") == {"gold": 4, "items": []}


@pytest.mark.cluster
async def test_finite_listings_can_be_awaited_once(lastgood_cluster):
    async with lastgood.connect(lastgood_cluster.endpoints) as store:
        await store.put("listed-gone", {})
        await store.delete("listed-gone")
        room = await store.space("listed-room", create=True)
        await room.save({"gold": 1})
        async with room.guard("v2", deadline_s=60) as update:
            await room.save({"gold": 2})
        listings = [
            lambda: store.spaces("listed-"),
            lambda: store.states("listed-"),
            lambda: store.snapshots("listed-"),
            lambda: store.deleted_spaces("listed-"),
            lambda: store.updates.spaces(update.id),
            lambda: room.log("gold"),
            room.snapshots,
            room.pages,
            room.wal,
        ]
        for make_listing in listings:
            listing = make_listing()
            assert await listing == [item async for item in make_listing()] != []
            with pytest.raises(RuntimeError, match="already been awaited"):
                await listing
