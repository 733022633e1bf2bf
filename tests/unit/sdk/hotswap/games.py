"""Rules from source text, for tests of migrations."""

from pathlib import Path
from typing import Any

import lastgood
from lastgood import hotswap
from lastgood.hotswap import Host, Outcome
from tests.unit.sdk.hotswap import hosts
from tests.unit.sdk.hotswap.hosts import NEVER_S, PATIENT

HEAD = "import dataclasses, decimal, enum, lastgood\nfrom dataclasses import dataclass, field\ndef tick(state): pass\n"
PLAIN = "def new_state(): return {'gold': 17}\n"


class Game:
    """Starts and swaps one file, with changing sources."""

    def __init__(self, folder: Path, room: lastgood.Space) -> None:
        self.path, self.room = folder / "rules.py", room

    def host(self, source: str) -> Host:
        self.path.write_text(HEAD + source)
        return Host(hotswap.load(self.path), room=self.room, limits=PATIENT, save_every_s=NEVER_S)

    async def start(self, source: str) -> Any:
        async with self.host(source) as host:
            return host.state

    async def swap(self, host: Host, source: str, *, live: bool = True) -> Outcome:
        self.path.write_text(HEAD + source)
        outcome, _ = await hosts.swap(host, self.path)
        assert outcome.live == live, outcome.trace
        return outcome


def typed(fields: str, version: int, more: str = "", options: str = "") -> str:
    body = "".join(f"    {one.strip()}\n" for one in fields.split(";"))
    codec = f"CODEC = lastgood.StructCodec(Game, version={version}, {options})\n"
    return f"@dataclass\nclass Game:\n{body}{codec}new_state = Game\n{more}\n"
