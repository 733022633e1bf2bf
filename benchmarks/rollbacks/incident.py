"""A whole incident on three nodes: a deploy has paid tenfold gains in every room, and the fixed game keeps running.
It times `changed --fields`, a dry run on a sample and the exact repair, and then compares every room with a model."""

import asyncio
import gc
import json
import random
import shlex
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import uvloop

import lastgood
from benchmarks.harness import Report, local_cluster, machine, options
from lastgood.files import in_parallel
from lastgood_server.chaos.game_day.game import Game

STATE_BYTES: Final = 20_000
GOOD_SAVES: Final = 3  # of each room before the faulty deploy
STARTING_GOLD: Final = 100_000  # nobody runs out, so that the damage does not influence later turns
CONCURRENT_SAVES: Final = 64
SAMPLE_PREFIX: Final = "room-000"  # 100 rooms
SCRIPT: Final = shlex.join([sys.executable, str(Path(__file__).with_name("overpaid_gold.py"))])


def new_state(number: int) -> dict[str, Any]:
    state = Game(number, STATE_BYTES).state
    for player in state["players"]:
        player["gold"] += STARTING_GOLD
    return state


def play_turn(number: int, state: dict[str, Any], gain_factor: int = 1) -> None:
    """A turn depends only on the room and the tick, so that the model can repeat it."""
    gold_before = [player["gold"] for player in state["players"]]
    Game.resume(state, random.Random(number << 32 | state["tick"])).step()
    for player, gold in zip(state["players"], gold_before, strict=True):
        player["gold"] += (gain_factor - 1) * max(0, player["gold"] - gold)


class Rooms:
    """The game, which keeps all states in memory and loads one again after a conflict."""

    def __init__(self, count: int) -> None:
        self.numbers = range(count)
        self.turn_counts = [0] * count
        self.latencies_s: list[float] = []
        self._states = [*map(new_state, self.numbers)]
        self._spaces: dict[int, lastgood.Space] = {}
        gc.freeze()

    async def open(self, store: lastgood.Store) -> None:
        async def open_room(number: int) -> None:
            self._spaces[number] = await store.space(f"room-{number:05}", create=True)

        await in_parallel(self.numbers, CONCURRENT_SAVES, open_room)

    async def save_turn(self, number: int, gain_factor: int = 1) -> None:
        while True:
            play_turn(number, self._states[number], gain_factor)
            try:
                await self._spaces[number].save(self._states[number])
            except lastgood.Conflict:
                self._states[number] = await self._spaces[number].load()
            else:
                self.turn_counts[number] += 1
                return

    async def deploy(self, endpoints: list[str], program: str, save_count: int, gain_factor: int) -> str:
        """Saves every room that many times, and returns a time after the last save."""
        async with lastgood.connect(endpoints, program=program, timeout_s=120) as store:
            await self.open(store)
            for _ in range(save_count):
                await in_parallel(self.numbers, CONCURRENT_SAVES, lambda number: self.save_turn(number, gain_factor))
            await asyncio.sleep(1)
            ended = await store.moment_text(timedelta())
            await asyncio.sleep(1)
            return ended

    async def keep_playing(self, saves_per_s: float, stop: asyncio.Event) -> None:
        """Each client has its own rooms, and catches up after a slow save."""

        async def play(client: int) -> None:
            rng = random.Random(client)
            interval_s = CONCURRENT_SAVES / saves_per_s
            due_s = time.monotonic() + rng.random() * interval_s
            while not stop.is_set():
                await asyncio.sleep(due_s - time.monotonic())
                started_s = time.monotonic()
                await self.save_turn(rng.choice(self.numbers[client::CONCURRENT_SAVES]))
                self.latencies_s.append(time.monotonic() - started_s)
                due_s += interval_s

        await asyncio.gather(*map(play, range(CONCURRENT_SAVES)))

    async def count_wrong(self) -> int:
        """Compares each stored state with the one that the correct code produces."""
        wrong_count = 0
        for number in self.numbers:
            expected = new_state(number)
            for _ in range(self.turn_counts[number]):
                play_turn(number, expected)
            wrong_count += await self._spaces[number].load() != expected
        return wrong_count


async def _timed_command(report: Report, name: str, endpoints: list[str], *arguments: str) -> Any:
    """Runs `lastgood`, whose progress appears on stderr, and returns its result."""
    command = [
        str(Path(sys.executable).with_name("lastgood")),
        *arguments,
        "--json",
        "--endpoints",
        ",".join(endpoints),
    ]
    started_s = time.monotonic()
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    if process.returncode:
        raise RuntimeError(f"{name} ended with status {process.returncode}: {output[-500:]!r}")
    report.add(name, [time.monotonic() - started_s], "s")
    return json.loads(output)


async def _respond(report: Report, endpoints: list[str], since: str) -> None:
    """Does what an engineer would do after the alert."""
    selection = ["--prefix", "room-", "--since", since, "--by", "game 1.1"]
    comparison = await _timed_command(report, "changed_fields", endpoints, "changed", *selection, "--fields")
    damaged_path = comparison["unusual"][0]["path"]
    report.note(f"the most unusual field is {damaged_path}")
    repair = ["repair", "overpaid", "--since", comparison["before"], "--until", comparison["last"], "--exact-steps"]
    repair += ["--step-fields", damaged_path, "--run", SCRIPT]
    await _timed_command(report, "dry_run_on_a_sample", endpoints, *repair, "--prefix", SAMPLE_PREFIX, "--dry-run")
    result = await _timed_command(report, "repair", endpoints, *repair, "--prefix", "room-")
    report.add("rooms_repaired", [len(result["changed"])], "rooms")


async def _incident(report: Report, endpoints: list[str], rooms: Rooms, faulty_saves: int, saves_per_s: float) -> int:
    """Returns the number of rooms that differ from the model."""
    since = await rooms.deploy(endpoints, "game 1.0", GOOD_SAVES, gain_factor=1)
    await rooms.deploy(endpoints, "game 1.1", faulty_saves, gain_factor=10)
    async with lastgood.connect(endpoints, program="game 1.2", timeout_s=120) as store:
        await rooms.open(store)
        stop = asyncio.Event()
        game = asyncio.create_task(rooms.keep_playing(saves_per_s, stop))
        started_s = time.monotonic()
        try:
            await _respond(report, endpoints, since)
        finally:
            stop.set()
            await game
        total_s = time.monotonic() - started_s
        report.add("total", [total_s], "s")
        report.rate("saves_of_the_game", [(len(rooms.latencies_s) / total_s, rooms.latencies_s)])
        return await rooms.count_wrong()


def main(arguments: list[str]) -> int:
    parser = options("incident", __doc__, "incident.json")
    parser.add_argument("--rooms", type=int, default=10_000, help="(default %(default)s)")
    parser.add_argument("--faulty-saves", type=int, default=30, help="of each room (default %(default)s)")
    parser.add_argument("--saves-per-s", type=float, default=200, help="of the fixed game (default %(default)s)")
    given = parser.parse_args(arguments)
    if given.rooms < CONCURRENT_SAVES:
        parser.error(f"--rooms is {given.rooms}, but each of the {CONCURRENT_SAVES} clients needs a room")
    report = Report(seconds=0, runs=1)
    machine(report)
    rooms = Rooms(given.rooms)
    with local_cluster(given.folder) as cluster:
        wrong_count = uvloop.run(_incident(report, cluster.endpoints, rooms, given.faulty_saves, given.saves_per_s))
    report.add("rooms_that_differ_from_the_model", [wrong_count], "rooms")
    report.save(given.results)
    return int(wrong_count > 0)
