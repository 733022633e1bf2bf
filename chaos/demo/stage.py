"""Where the demo plays: the cluster behind its proxies, a client, the game, and what has been shown so far."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import lastgood
from lastgood_server.chaos.demo.game import Game
from lastgood_server.chaos.drill import ArenaDrill
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.tools.cli.output import wrapped
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.probe import ask

ROOM: Final = "room-17"
COMMAND: Final = (sys.executable, "-m", "lastgood_server.tools.cli.main")
ANSWER_S_MAX: Final = 60.0  # of one node, which may just have been killed


@dataclass
class Shown:
    """One step of the demo: its description, measurements and checks."""

    title: str
    said: str = ""
    seconds: float = 0.0
    checks: list[tuple[str, bool]] = field(default_factory=list)

    def claim(self, text: str, holds: bool) -> None:
        self.checks.append((text, holds))

    @property
    def holds(self) -> bool:
        return bool(self.checks) and all(held for _, held in self.checks)


class DemoDrill(ArenaDrill):
    """Tells what it does as lines of a step: without the time."""

    def say(self, text: str) -> None:
        self._out(f"   {text[:1].upper()}{text[1:]}.")


@dataclass
class DemoStage:
    """Shared by the steps. `good` is the state of the room before the bad update."""

    folder: Path
    fabric: Fabric
    cluster: LocalCluster
    store: lastgood.Store
    arena: ArenaDrill
    say: Callable[[str], None]
    steps: list[Shown] = field(default_factory=list)
    game: Game = field(default_factory=Game)
    room_or_none: lastgood.Space | None = None
    good: Any = None

    @property
    def room(self) -> lastgood.Space:
        """Raises RuntimeError before the step that opens it."""
        if self.room_or_none is None:
            raise RuntimeError("the room is not open yet")
        return self.room_or_none

    async def step(self, title: str, act: Callable[[DemoStage, Shown], Awaitable[None]]) -> Shown:
        """Announces a step, plays it, and prints its result. An exception fails the step and makes it the last one."""
        shown = Shown(title)
        self.steps.append(shown)
        self.say("")
        self._paragraph(f"{len(self.steps)}. ", title)
        started = time.monotonic()
        try:
            await act(self, shown)
        except Exception as error:
            # After any error, tell the viewer and clean the cluster up.
            shown.claim(f"{type(error).__name__}: {error}", False)
        shown.seconds = time.monotonic() - started
        if shown.said:
            self.note(shown.said)
        for text, held in shown.checks:
            self._paragraph("   ok   " if held else "   FAIL ", text)
        return shown

    def note(self, text: str) -> None:
        """A line of the step that is being played."""
        if text.startswith(("$", " ")):  # commands, their output and code keep their lines
            self.say(f"   {text}")
        else:
            self._paragraph("   ", text)

    def _paragraph(self, marker: str, text: str) -> None:
        lines = wrapped(text, " " * len(marker)) if sys.stdout.isatty() else [text]
        self.say(marker + "\n".join(lines).lstrip())

    @property
    def holds(self) -> bool:
        return bool(self.steps) and all(shown.holds for shown in self.steps)

    async def command(self, *words: str) -> str:
        """Runs `lastgood` as an operator would, and returns its output. Raises RuntimeError if it fails."""
        self.note(f"$ lastgood {shlex.join(words)}")
        path = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])  # for a script in Python
        process = await asyncio.create_subprocess_exec(
            *COMMAND,
            *words,
            env={**os.environ, "LASTGOOD_ENDPOINTS": ",".join(self.cluster.endpoints), "PATH": path},
            cwd=self.folder,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        out, errors = await process.communicate()
        if process.returncode != 0:
            raise RuntimeError(
                f"the command exited with status {process.returncode}: {errors.decode(errors='replace').strip()}"
            )
        return out.decode()

    async def get(self, node_id: str, path: str) -> Any:
        """JSON that exactly this node answers. Raises RuntimeError when it does not."""
        deadline = time.monotonic() + ANSWER_S_MAX
        while True:
            answer = await asyncio.to_thread(ask, self.cluster.node(node_id).http, path, timeout_s=10.0)
            if answer is not None and answer[0] == 200:
                return answer[1]
            if time.monotonic() > deadline:
                raise RuntimeError(f"{node_id} answered {answer} to GET {path}")
            await asyncio.sleep(0.1)

    async def states(self) -> list[Any]:
        """The state of the room as each node returns it."""
        return await asyncio.gather(*(self.get(node_id, f"/v1/spaces/{ROOM}/state") for node_id in self.cluster.ids))
