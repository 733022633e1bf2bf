"""The environment in which the steps of the demo run, and the printing of their results."""

import asyncio
import json
import os
import shlex
import shutil
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import lastgood
from lastgood_server.chaos.demo.game import Game
from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.tools.cli.output import wrap_to_terminal
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.probe import fetch

ROOM: Final = "tavern"
# The console shows argv[0] as the author of a rollback.
ENTRY_POINT: Final = "import sys, lastgood_server; sys.argv[0] = 'lastgood'; lastgood_server.main()"
COMMAND: Final = (sys.executable, "-P", "-c", ENTRY_POINT)
RETRY_TIMEOUT_S: Final = 60.0  # generous, because the node may have just been killed


def command_lines(words: Sequence[str], columns: int) -> list[str]:
    """Formats a command so that it can be pasted into a shell. A long command is continued before an option."""
    groups: list[str] = []
    for word in map(shlex.quote, words):
        if groups and not word.startswith("--"):
            groups[-1] += f" {word}"
        else:
            groups.append(word)
    lines = [f"   $ {groups[0]}"]
    for group in groups[1:]:
        if len(f"{lines[-1]} {group} \\") <= columns:
            lines[-1] += f" {group}"
        else:
            lines[-1] += " \\"
            lines.append(f"       {group}")
    return lines


@dataclass
class StepResult:
    """One step of the demo: its description, measurements and checks."""

    title: str
    summary: str = ""
    seconds: float = 0.0
    checks: list[tuple[str, bool]] = field(default_factory=list)

    def add_check(self, text: str, passed: bool) -> None:
        self.checks.append((text, passed))

    @property
    def holds(self) -> bool:
        """Whether the step has at least one check, and all of them passed."""
        return bool(self.checks) and all(passed for _, passed in self.checks)


class DemoDrill(FaultDrill):
    """Prints the drill's messages as indented sentences of the current step, without timestamps."""

    def say(self, text: str) -> None:
        self._print_line(f"   {text[:1].upper()}{text[1:]}.")


@dataclass
class DemoStage:
    """The cluster, client and game that all steps share. `good_state` is the room's state before the bad update."""

    directory: Path
    fabric: Fabric  # the proxies between the nodes
    cluster: LocalCluster
    store: lastgood.Store
    drill: FaultDrill  # injects the faults
    say: Callable[[str], None]  # prints a line unchanged, whereas `note` indents and wraps it
    steps: list[StepResult] = field(default_factory=list)
    game: Game = field(default_factory=Game)
    room_or_none: lastgood.Space | None = None
    good_state: Any = None

    @property
    def room(self) -> lastgood.Space:
        """The game room. Raises RuntimeError before the step that opens it."""
        if self.room_or_none is None:
            raise RuntimeError("the room is not open yet")
        return self.room_or_none

    async def step(self, title: str, action: Callable[[DemoStage, StepResult], Awaitable[None]]) -> StepResult:
        """Announces a step, runs it, and prints its result. An exception is recorded as a failed check."""
        step = StepResult(title)
        self.steps.append(step)
        self.say("")
        self._print_paragraph(f"{len(self.steps)}. ", title)
        started = time.monotonic()
        try:
            await action(self, step)
        except Exception as error:
            # The error is reported like any failed check, so that the demo still ends and cleans up normally.
            step.add_check(f"{type(error).__name__}: {error}", False)
        step.seconds = time.monotonic() - started
        if step.summary:
            self.note(step.summary)
        for text, passed in step.checks:
            self._print_paragraph("   ok   " if passed else "   FAIL ", text)
        return step

    def note(self, text: str) -> None:
        """Prints an indented line as part of the current step."""
        if text.startswith(" "):  # output and code are not wrapped
            self.say(f"   {text}")
        else:
            self._print_paragraph("   ", text)

    def show_command(self, *words: str) -> None:
        """Prints a command as part of the current step."""
        for line in command_lines(words, shutil.get_terminal_size().columns):
            self.say(line)

    def _print_paragraph(self, marker: str, text: str) -> None:
        lines = wrap_to_terminal(text, " " * len(marker))
        self.say(marker + "\n".join(lines).lstrip())

    @property
    def holds(self) -> bool:
        """Whether at least one step has run, and all steps passed."""
        return bool(self.steps) and all(step.holds for step in self.steps)

    async def command(self, *arguments: str) -> str:
        """Runs `lastgood` as an operator would, and returns its output. Raises RuntimeError if it fails."""
        self.show_command("lastgood", *arguments)
        # The repair step must find this Python interpreter through PATH.
        path = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
        process = await asyncio.create_subprocess_exec(
            *COMMAND,
            *arguments,
            env={**os.environ, "LASTGOOD_ENDPOINTS": ",".join(self.cluster.endpoints), "PATH": path},
            cwd=self.directory,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        stdout, stderr = await process.communicate()
        if process.returncode != 0:
            raise RuntimeError(
                f"the command exited with status {process.returncode}: {stderr.decode(errors='replace').strip()}"
            )
        return stdout.decode()

    async def get(self, node_id: str, path: str) -> Any:
        """Returns this node's JSON response to a GET request. See `get_bytes`."""
        return json.loads(await self.get_bytes(node_id, path))

    async def get_bytes(self, node_id: str, path: str) -> bytes:
        """Returns this node's response to a GET request, with retries. Raises RuntimeError on timeout."""
        deadline = time.monotonic() + RETRY_TIMEOUT_S
        while True:
            response = await asyncio.to_thread(fetch, self.cluster.node(node_id).http, path, timeout_s=10.0)
            if response is not None and response.status == 200:
                return response.body
            if time.monotonic() > deadline:
                outcome = "no response" if response is None else f"status {response.status}: {response.body!r}"
                raise RuntimeError(f"GET {path} on {node_id} failed with {outcome}")
            await asyncio.sleep(0.1)

    async def states(self) -> list[Any]:
        """Reads the state of the room through each node."""
        return await asyncio.gather(*(self.get(node_id, f"/v1/spaces/{ROOM}/state") for node_id in self.cluster.ids))
