"""Records the current commit as a release, in `tests/compat/COMMIT`. `make record-release` runs it.

| File | Content |
| --- | --- |
| `*.whl` | the client and the server |
| `release.txt`, `level.txt` | the version, and the feature level, whose formats are frozen from now on |
| `data.tar.xz` | a stopped three-node cluster (`@DATA@` stands for its path), a cluster save, a sent snapshot, |
| | a backup repository, and `facts.json`, which describes their content |
| `killed.tar.xz`, `files.tar.xz`, `effects.msgpack.xz` | see record_killed.py, record_files.py, record_effects.py |
| `program.py` | a copy of `next_program.py` |
| `clients/` | the Go and JavaScript clients |
| `surface.json`, `openapi.json`, `metrics.txt`, `settings.json` | the public interface |

Only the latest release needs its wheel, program, clients and interface, so those of the previous one are deleted.
"""

import asyncio
import json
import shutil
import subprocess
import sys
import tempfile
from dataclasses import fields
from pathlib import Path
from typing import Final

from lastgood_server.cluster.config import NodeConfig
from lastgood_server.node.log.levels import LEVEL, RELEASE
from lastgood_server.tools.local import LocalCluster
from tests import tars
from tests.compat import surface
from tests.compat.record_data import fill, run_command
from tests.compat.record_effects import record_effects
from tests.compat.record_files import record_files
from tests.compat.record_killed import record_killed
from tests.compat.releases import LAST, RECORDS
from tests.compat.stored import make_portable, pack
from tests.system.contract_client import get

COMPAT: Final = Path(__file__).parent
ROOT: Final = COMPAT.parents[1]
RECORD_BYTES_MAX: Final = 7_000_000  # Every clone contains every record.
INTERFACE_FILES: Final = ("*.whl", "*.json", "metrics.txt", "program.py", "clients/*")


def git(*words: str) -> str:
    return subprocess.run(["git", *words], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def build_wheel(record: Path, scratch: Path) -> None:
    """Builds from an export, so that the wheel contains no ignored files and no leftovers of earlier builds."""
    git("archive", "--output", str(scratch / "source.tar"), "HEAD")
    tars.unpack(scratch / "source.tar", scratch / "source")
    options = ["--quiet", "--disable-pip-version-check", "--no-deps", "--wheel-dir", record]
    subprocess.run([sys.executable, "-m", "pip", "wheel", *options, scratch / "source"], check=True)


def record_source(record: Path) -> None:
    (record / "release.txt").write_text(f"{RELEASE}\n")
    (record / "level.txt").write_text(f"{LEVEL}\n")
    (record / "surface.json").write_text(json.dumps({"sdk": surface.sdk(), "cli": surface.commands()}, indent=0))
    (record / "settings.json").write_text(json.dumps([setting.name for setting in fields(NodeConfig)], indent=0))
    shutil.copy(COMPAT / "next_program.py", record / "program.py")
    (record / "clients").mkdir()
    for name in ("lastgood.go", "lastgood.mjs"):
        shutil.copy(ROOT / "examples/clients" / name, record / "clients")


def record_cluster(record: Path, scratch: Path) -> None:
    data = scratch / "data"
    with LocalCluster.create(data).up() as cluster:
        endpoints = cluster.endpoints
        facts = asyncio.run(fill(endpoints))
        run_command(endpoints, "send", "room-1@s100", str(scratch / "room-1.lgs"))
        run_command(endpoints, "backup", "create", str(scratch / "backups"), "--prefix", "")
        facts["packed"] = ["many-0007", "ledger", "user:ann~40example.org"]
        run_command(endpoints, "cluster", "save", str(scratch / "save"), "--config", str(data / "n1/node.toml"))
        facts["save"] = "save"
        (record / "openapi.json").write_bytes(get(f"{endpoints[0]}/openapi.json")[1])
        metrics = get(f"{endpoints[0]}/metrics")[1].decode().splitlines(keepends=True)
        (record / "metrics.txt").write_text("".join(sorted(line for line in metrics if line.startswith("# TYPE"))))
    make_portable(data)
    (scratch / "facts.json").write_text(json.dumps(facts))
    pack(record / "data.tar.xz", scratch, ["data", "save", "room-1.lgs", "backups", "facts.json"])


def main() -> None:
    if RELEASE in RECORDS:
        sys.exit(f"release {RELEASE} is already recorded in {RECORDS[RELEASE]}; raise the version first")
    if changes := git("status", "--short"):
        sys.exit(f"a record must match its commit; commit or remove these changes first:\n{changes}")
    destination = COMPAT / git("rev-parse", "--short=8", "HEAD")
    with tempfile.TemporaryDirectory() as directory:
        scratch = Path(directory)
        record = scratch / "record"
        record.mkdir()
        build_wheel(record, scratch)
        record_source(record)
        record_cluster(record, scratch)
        record_killed(record, scratch / "killed")
        record_files(record, scratch / "files")
        record_effects(record)
        size_bytes = sum(path.stat().st_size for path in record.rglob("*") if path.is_file())
        if size_bytes > RECORD_BYTES_MAX:
            sys.exit(f"the record has {size_bytes:,} bytes, but the limit is {RECORD_BYTES_MAX:,}; nothing was written")
        shutil.copytree(record, destination)
    for pattern in INTERFACE_FILES:
        for path in RECORDS[LAST].glob(pattern):
            path.unlink()
    print(f"recorded release {RELEASE} at feature level {LEVEL} in {destination.relative_to(ROOT)}")
    print(f"size: {size_bytes / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
