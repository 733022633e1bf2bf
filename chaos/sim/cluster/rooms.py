"""Clients of the runs with an archive. They save rooms that come and go, ask for old moments, and go back to them.

The wall clock leaps, so a run spans minutes or 40 days. At the end each node is asked for what it has to have kept.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from lastgood.api.operation import Author
from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.clients import Seen, SimClient, SimRequest, Wait
from lastgood_server.chaos.sim.cluster.many import roll_back
from lastgood_server.chaos.sim.cluster.past import PastTruth
from lastgood_server.chaos.sim.cluster.purses import PADDING_BYTES, Purses
from lastgood_server.chaos.sim.cluster.scenario import AMPLE_BYTES
from lastgood_server.chaos.sim.cluster.truth import SpaceTruth
from lastgood_server.chaos.sim.cluster.workload import Workload
from lastgood_server.chaos.verdict.model import FIRST
from lastgood_server.cluster.answer import rfc3339

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.chaos.sim.cluster.world import World

KEPT: Final = "6 kept"
MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
DAY_MS: Final = 24 * HOUR_MS
# As docs/history.md promises: the state at each multiple of the first time is kept for the second time.
PROMISED_MS: Final = ((1, DAY_MS), (MINUTE_MS, 7 * DAY_MS), (HOUR_MS, 30 * DAY_MS), (DAY_MS, 365 * DAY_MS))
ROOM: Final = "room-"
QUIET: Final = "quiet"  # is saved a few times at the start
QUIET_BYTES: Final = 256  # a larger state would take half of what an average room does, and not count as quiet
WORLDS: Final = {"world-large": (7_000, 9_000), "world-all": (0, 2_000, 5_000, 7_000)}  # their sizes
PROGRAMS: Final = ("game", "shop", "cleanup")
MIX: Final = {"save": 60, "read": 12, "list": 3, "count": 3, "go_back": 3, "all_go_back": 1}
LEAPS: Final = 24
CALM_SAVES: Final = 12  # of each of two rooms after the faults, which every node has to keep
ARCHIVED_MIN: Final = 10  # old states that a run has to get from archives
ASKED_MAX: Final = 40  # moments that one node is asked for at the end
FILLED_S: Final = 15.0  # until all nodes have filled their gaps
OPEN_S: Final = 2.5  # until a node that has started has opened its archive, and has noted its gaps


class RoomsWorkload(Workload):
    """See the module."""

    def __init__(self, world: World, checker: Checker, rng: random.Random) -> None:
        super().__init__(world, checker, rng)
        self.past = checker.truth.past = PastTruth(checker.truth)
        self._purses = Purses(self)
        self._living = checker.truth.living
        self._rooms = [f"{ROOM}{self.number()}-" for _ in range(world.scenario.space_count)]

    def _prepare(self) -> Wait:
        for name in (*(seen.name for seen in self.spaces), QUIET, *WORLDS, *self._rooms):
            yield from self.create(Seen(name), self.policy())
        client = SimClient(self, self.rng, self.world.names[0])
        for _ in range(5):
            yield from self._write(client, QUIET, 40)
        self._go(self._leap())
        for name in PADDING_BYTES:
            self._go(self._purses.play(name, random.Random(self.rng.random())))
        for number in range(self.world.scenario.client_count):
            self._go(self._client(number))

    def _leap(self) -> Wait:
        scenario, shares = self.world.scenario, [self.rng.random() ** 6 for _ in range(LEAPS)]
        for share in shares:
            yield 0.0 if self.stopped else scenario.load_s / LEAPS
            self.world.timeline.leapt_ms += int(scenario.span_ms * share / sum(shares))

    def _client(self, number: int) -> Wait:
        rng = random.Random(self.rng.random())
        client = SimClient(self, rng, self.world.names[number % len(self.world.names)])
        mix = {**MIX, "replace": self.world.scenario.turnover}
        while not self.stopped:
            yield rng.random() * 2 * self.world.scenario.think_s
            name = rng.choice([*self._rooms, *WORLDS])
            if name in self._living:
                yield from getattr(self, "_" + rng.choices([*mix], [*mix.values()])[0])(client, self._living[name])
            else:
                yield from client.settle("restoreSpace", {"space": name})

    def _some_time(self, rng: random.Random, space: SpaceTruth) -> int:
        """Returns a time at which the space existed, mostly at or beside a change."""
        versions = self.past.versions[space.uid]
        at_ms = rng.choice(versions).at_ms + rng.choice((-1, -1, 0, 0, 1, 700))
        at_ms -= at_ms % rng.choice((1, 1, 1, MINUTE_MS, HOUR_MS, DAY_MS))
        return max(versions[0].at_ms, min(at_ms, self.past.wall_ms - 1))

    # ---------------------------------------------------------------- changes

    def _write(self, client: SimClient, name: str, nbytes: int) -> Wait:
        rng = client.rng
        size = rng.choice(WORLDS.get(name, (None, None, None, FIRST // 2)))
        offset = rng.randrange(FIRST - nbytes)  # before the registers
        if name == QUIET:
            offset, size = offset % QUIET_BYTES, None
        writes = [{"offset": offset, "data": rng.randbytes(nbytes)}]
        author = Author(None, rng.choice(PROGRAMS), "")
        yield from client.settle("postTx", {"space": name, "writes": writes, "size": size, "author": author})

    def _save(self, client: SimClient, space: SpaceTruth) -> Wait:
        yield from self._write(client, space.name, client.rng.choice((8, 200, self.world.scenario.save_bytes)))

    def _replace(self, client: SimClient, space: SpaceTruth) -> Wait:
        """A room goes, and another one comes."""
        if space.name in self._rooms:
            name = self._rooms[self._rooms.index(space.name)] = f"{ROOM}{self.number()}-"
            yield from self.create(Seen(name), self.policy())
            yield from client.settle("deleteSpace", {"space": space.name})

    def _go_back(self, client: SimClient, space: SpaceTruth) -> Wait:
        at_ms, lvc = self._some_time(client.rng, space), client.rng.randint(0, space.lvc)
        moment: dict[str, Any] = client.rng.choice([{"lvc": lvc}, {"at": rfc3339(at_ms)}])
        outcome, answer = yield from client.settle("postRollback", {"space": space.name, **moment})
        if outcome != "ok":
            return
        self.checker.counts["went back"] += 1
        if "lvc" not in moment:
            self.past.time("a rollback", space, at_ms, answer.body["to_lvc"])
        elif answer.body["to_lvc"] != lvc:
            self.checker.bad("6 rollback", f"{space.name} was to go back to lvc {lvc}: {answer.body}")

    def _all_go_back(self, client: SimClient, space: SpaceTruth) -> Wait:
        """The model of planned.py judges the entries."""
        at = rfc3339(self._some_time(client.rng, space))
        undo = yield from roll_back(client, {"prefix": ROOM, "at": at, "keep_new": client.rng.random() < 0.5})
        if undo is not None and client.rng.random() < 0.4:
            yield from roll_back(client, {"to": undo})

    # ---------------------------------------------------------------- reads

    def ask_node(self, node: SimNode, op: str, args: dict[str, Any]) -> Wait:
        """Returns the body of a good answer. Failures of the node's own code are violations."""
        answer = yield SimRequest(node.name, op, args, 3.0)
        if answer is not None and answer.status == 500 and node.is_sound:
            self.checker.bad("unhandled", f"{node.name} answers {op} {args} with {answer.body}")
        if answer is not None and answer.status == 200:
            return answer.body
        self.world.trace(f"{node.name} refuses {op} {args}: {answer and answer.body['detail']}")
        return None

    def _has(self, node: SimNode, space: SpaceTruth, at_ms: int, *, by_time: bool, is_own: bool) -> Wait:
        """Reads the state of that time. Returns whether it came. `is_own`: the node must not ask others."""
        lvc, machine = self.past.lvc_at(space.uid, at_ms), node.machine
        is_own = is_own and machine is not None and at_ms < machine.wall_ms  # it may lag behind
        moment = {"at": rfc3339(at_ms)} if by_time else {"at_lvc": lvc}
        args = {"space": space.name, "consistency": "stale" if is_own else "linearizable", **moment}
        read = yield from self.ask_node(node, "getData", args)
        if read is None:
            return False
        if by_time:
            self.past.time(node.name, space, at_ms, read.lvc)
        elif (heir := self.checker.truth.spaces[read.uid]).name == space.name:
            space = heir  # a repeated creation has come after a rollback; a version is of the space that has the name
        self.past.state(node.name, space, read.lvc if by_time else lvc, read)
        self.checker.counts["archived"] += read.lvc < space.lvc - self.world.scenario.undo_records_max
        return True

    def _all_rooms(self) -> list[SpaceTruth]:
        """Also deleted ones."""
        return [space for space in self.checker.truth.spaces.values() if space.name.startswith((ROOM, QUIET))]

    def _any_node(self, client: SimClient) -> SimNode:
        return self.world.nodes[client.rng.choice(self.world.names)]

    def _read(self, client: SimClient, space: SpaceTruth) -> Wait:
        rng = client.rng
        space = rng.choice([space, space, rng.choice(self._all_rooms())])
        if (at_ms := self._some_time(rng, space)) < self.past.wall_ms:
            by_time, is_own = rng.random() < 0.7, rng.random() < 0.6
            yield from self._has(self._any_node(client), space, at_ms, by_time=by_time, is_own=is_own)

    def _list(self, client: SimClient, space: SpaceTruth) -> Wait:
        node, args = self._any_node(client), {"before": client.rng.randint(1, space.lvc + 1), "limit": 20}
        if rows := (yield from self.ask_node(node, "listVersions", {"space": space.name, **args})):
            self.past.listed(node.name, space, rows)

    def _count(self, client: SimClient, space: SpaceTruth) -> Wait:
        node, at_ms = self._any_node(client), self._some_time(client.rng, space)
        lvcs = range(self.past.lvc_at(space.uid, at_ms) + 1, space.lvc + 1)
        args = {"prefix": space.name, "since": rfc3339(at_ms), "limit": 1}
        body = yield from self.ask_node(node, "getChanges", args)
        if body and not space.away and space.name not in body.get("incomplete", ()):
            self.past.counted(node.name, space, lvcs, body["authors"])

    # ---------------------------------------------------------------- at the end

    def look_back(self) -> None:
        """Begins to ask each node for what it has to have kept."""
        self._go(self._look_back())

    def _look_back(self) -> Wait:
        client, nodes = SimClient(self, self.rng, self.world.names[0]), self.checker.roster.serving()
        yield OPEN_S
        for name in ("calm-1", "calm-2"):
            yield from self.create(Seen(name), None)
            for _ in range(CALM_SAVES):
                yield from self._write(client, name, 40)
        yield from client.open_session()  # an entry after the last change
        yield 0.3
        has_all = yield from self._await_filled(nodes)
        yield from self._purses.compare(nodes, has_all=has_all)
        for node in nodes:
            promised = [*dict.fromkeys(self._promised(node, has_all=has_all))]
            first = [(uid, at_ms) for uid, at_ms in promised if uid == self._living[QUIET].uid]
            for uid, at_ms in (*first, *self.rng.sample(promised, min(ASKED_MAX, len(promised)))):
                space = self.checker.truth.spaces[uid]
                if not (yield from self._has(node, space, at_ms, by_time=True, is_own=True)):
                    lvc, age_ms = self.past.lvc_at(uid, at_ms), self.past.wall_ms - at_ms
                    self.checker.bad(KEPT, f"{node.name} lacks lvc {lvc} of {space.name} at {at_ms}, {age_ms} ms ago")
                    return
        for space in (self._living["calm-1"], self._living["calm-2"]):
            for made in self.past.versions[space.uid][:-1]:
                yield from self._has(self.rng.choice(nodes), space, made.at_ms, by_time=False, is_own=False)
        if (count := self.checker.counts["archived"]) < ARCHIVED_MIN:
            self.checker.bad(KEPT, f"only {count} old states came from archives, a run needs {ARCHIVED_MIN}")

    def _await_filled(self, nodes: list[SimNode]) -> Wait:
        """Waits until the nodes have filled their gaps. Returns whether some member has seen every change itself, so
        that all must have it now."""
        stop_s = self.world.time_s + FILLED_S
        settled = (
            ("complete",) if len(nodes) == len(self.checker.roster.committed.incarnations) else ("complete", "waiting")
        )
        while True:
            statuses = {node.name: node.runtime.filler.status() for node in nodes if node.runtime is not None}
            if all(status.state in settled for status in statuses.values()):
                break
            if self.world.time_s > stop_s:
                self.checker.bad(KEPT, f"gaps are not filled after {FILLED_S} s: {statuses}")
                break
            yield 0.25
        is_ample = self.world.scenario.archive_bytes >= AMPLE_BYTES
        has_all = is_ample and any(node.is_sound and not node.installed_ms for node in nodes)
        self.checker.counts["filled"] += has_all and any(node.installed_ms for node in nodes)
        if has_all and any(status.lost_gaps for status in statuses.values()):
            self.checker.bad(KEPT, f"gaps were given up although a member has everything: {statuses}")
        return has_all

    def _promised(self, node: SimNode, *, has_all: bool) -> Iterator[tuple[int, int]]:
        """Yields uid and time of small states of living spaces: those that the node says it has, and those that it has
        to have, which in a full archive are only those of the quiet space. Crashes are no excuse."""
        if node.runtime is None or node.runtime.archivist is None or node.rotten:
            return
        now_ms, is_ample = self.past.wall_ms, self.world.scenario.archive_bytes >= AMPLE_BYTES
        each_change, _, each_minute = (kept.seconds * 1_000 for kept in node.runtime.archivist.kept())
        for space in self._all_rooms():
            reaches = [(1, now_ms - each_change), (MINUTE_MS, now_ms - each_minute)]
            versions = self.past.versions[space.uid]
            # A node may not know since when a copied state has been current.
            own_ms = next((made.at_ms - 1 for made in versions if made.at_ms > node.installed_ms), now_ms)
            own_ms = 0 if has_all else own_ms
            if node.is_sound and (is_ample or space.name == QUIET):
                reaches += [(unit_ms, max(own_ms, now_ms - kept_ms)) for unit_ms, kept_ms in PROMISED_MS]
            if node.is_sound and is_ample:
                reaches.append((1, max(own_ms, now_ms - 7 * DAY_MS)))
            for made in versions[1:] if self.past.is_small(space.uid) and not space.away else ():
                for unit_ms, since_ms in reaches:
                    if max(since_ms, versions[0].at_ms) < (at_ms := (made.at_ms - 1) // unit_ms * unit_ms):
                        yield space.uid, at_ms
