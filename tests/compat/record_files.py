"""Records what the SDK, the backup command and the archive store. `files.tar.xz` holds:

| Path | Content |
| --- | --- |
| `arena` | an arena file of ARENA_BYTES, whose first byte is 5 |
| `hosts/TYPED-LENGTH` | the bytes of a room that a hot-swap host has saved with 18 gold and version 1 of RULES |
| `backups/` | several runs, of which the last leaves the rooms at BACKED_UP_TURNS |
| `data/`, `facts.json` | a stopped node, and the digests of the versions that only its archive has |
"""

import hashlib
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Collection, Sequence
from itertools import product
from pathlib import Path
from typing import Any, Final

from lastgood_server.tools.local import LocalCluster
from tests.compat.record_killed import SETTINGS, requester
from tests.compat.stored import make_portable, pack
from tests.system.contract_client import get

PARTS: Final = ("arena", "hosts", "backups", "data")
ARENA_BYTES: Final = 4 * 4096
ARENA_PROGRAM: Final = f"""
import lastgood
with lastgood.Arena(None, {ARENA_BYTES}, path="arena", ring=2) as arena:
    for _ in range(5):
        arena.memory[0] += 1
        arena.snapshot()
"""
HOST_CASES: Final = list(product([True, False], [10, 3_900, 50_000]))  # whether the state is typed, and its length
RULES: Final = """
import dataclasses, lastgood
VERSION = "v{version}"
Game = dataclasses.make_dataclass("Game", [("gold", int), ("chat", str)])
CODEC = lastgood.StructCodec(Game, version={version}) if {typed} else None
fields = vars if CODEC else lambda state: state
def new_state(): return (Game if CODEC else dict)(gold=17, chat="x" * {length})
def tick(state): fields(state)["gold"] += 1
"""
MIGRATE: Final = "def migrate(old, version):\n    fields(old)['gold'] *= 100\n    return old\n"
HOST_PROGRAM: Final = """
import os, sys, lastgood.sync
from lastgood import hotswap
with lastgood.sync.connect(os.environ["LASTGOOD_ENDPOINTS"]) as store:
    for name in sys.argv[1:]:
        with hotswap.ThreadHost(hotswap.load(name + ".py"), room=store.space(name, create=True)) as host:
            host.tick()
"""
ROOMS_PER_RUN: Final = (3, 20, 16, 3)  # 16 changed rooms are packed, but 3 get objects of their own
BACKED_UP_TURNS: Final = [3] * 3 + [2] * 13 + [1] * 4
ARCHIVED_BYTES: Final = {"small": 1_000, "large": 40_000}


def record_files(
    record: Path, scratch: Path, parts: Collection[str] = PARTS, python: str = sys.executable, **options: Any
) -> None:
    """Writes `files.tar.xz`. `options`: see `LocalCluster`."""
    with LocalCluster.create(scratch / "data", nodes=1, settings=SETTINGS, **options).up() as cluster:
        (url,) = cluster.endpoints
        request = requester(url)

        def run(program: str, arguments: Sequence[str] = ()) -> None:
            environ = os.environ | options.get("env", {}) | {"LASTGOOD_ENDPOINTS": url}
            command = [python, "-P", "-c", program, *arguments]
            subprocess.run(command, cwd=scratch, env=environ, stdout=subprocess.DEVNULL, check=True)

        if "arena" in parts:
            run(ARENA_PROGRAM)

        names = [f"{typed}-{length}" for typed, length in HOST_CASES]
        for name, (typed, length) in zip(names, HOST_CASES, strict=True):
            (scratch / f"{name}.py").write_text(RULES.format(version=1, typed=typed, length=length))
        run(HOST_PROGRAM, names)
        (scratch / "hosts").mkdir()
        for name in names:
            (scratch / "hosts" / name).write_bytes(get(f"{url}/v1/spaces/{name}/data")[1])

        for turn, room_count in enumerate(ROOMS_PER_RUN):
            for number in range(room_count):
                request("PUT", f"spaces/room-{number}", {})
                request("PUT", f"spaces/room-{number}/state", {"turn": turn})
            run("import lastgood_server; lastgood_server.main()", ["backup", "run", "backups", "--prefix", "room-"])

        versions: dict[str, dict[int, str]] = {}
        rng = random.Random(0)
        for name, size_bytes in ARCHIVED_BYTES.items():
            request("PUT", f"spaces/{name}", {"policy": {"undo_bytes": 1}})
            versions[name] = {}
            for piece_bytes in (size_bytes, *[64] * 8):
                lvc = request("PUT", f"spaces/{name}/data?offset=0", rng.randbytes(piece_bytes))["lvc"]
                versions[name][lvc] = hashlib.sha256(get(f"{url}/v1/spaces/{name}/data")[1]).hexdigest()
    make_portable(scratch / "data")
    (scratch / "facts.json").write_text(json.dumps({"stopped_at": time.time(), "versions": versions}))
    pack(record / "files.tar.xz", scratch, [*parts, "facts.json"])
