"""Builds the programs in tests/system/clients with the Go or JavaScript client."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.go_toolchain import GO_VERSION, require_go

DRIVERS = Path(__file__).parent / "clients"
ROOT = Path(__file__).resolve().parents[2]
GO, JAVASCRIPT = TODAY = [ROOT / "examples/clients/lastgood.go", ROOT / "examples/clients/lastgood.mjs"]


def build(client: Path, source: str, tmp_path: Path) -> list:
    """Returns the command that runs a program with this source and client."""
    if client.suffix == GO.suffix:
        require_go()
    elif shutil.which("node") is None:
        pytest.skip("node is not on the PATH")
    (tmp_path / f"driver{client.suffix}").write_text(source, encoding="utf-8")
    if client.suffix == JAVASCRIPT.suffix:
        shutil.copy(client, tmp_path)
        return ["node", tmp_path / "driver.mjs"]
    (tmp_path / "lastgood").mkdir()
    shutil.copy(client, tmp_path / "lastgood")
    (tmp_path / "go.mod").write_text(f"module driver\n\ngo {GO_VERSION}\n")
    # The user's build cache is kept, because compiling the standard library takes a minute.
    settings = {"GOPATH": str(tmp_path / "path"), "GOFLAGS": "-buildvcs=false"}
    subprocess.run(["go", "build", "-o", "driver"], cwd=tmp_path, env=os.environ | settings, check=True)
    return [tmp_path / "driver"]
