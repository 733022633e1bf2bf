"""The workload of archive runs. Its clients create, save and delete rooms, read their history, and roll them back.

The wall clock jumps forward, so a run can span up to 40 days. At the end, each node must serve the history that it is
required to retain.

Clients are generators of the type `Wait` (see workload.py). `Seen` is a client's view of a space, and `client.settle`
sends a request with retries. `checker.truth` is the reference model, and `checker.bad` records a violation.
"""

import random
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from lastgood.api.operation import Author
from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.clients import Seen, SimClient, SimRequest, Wait
from lastgood_server.chaos.sim.cluster.many import roll_back
from lastgood_server.chaos.sim.cluster.past import PastTruth
from lastgood_server.chaos.sim.cluster.purses import PADDING_BYTES, PurseChecker
from lastgood_server.chaos.sim.cluster.scenario import AMPLE_ARCHIVE_BYTES
from lastgood_server.chaos.sim.cluster.truth import SpaceTruth
from lastgood_server.chaos.sim.cluster.workload import Workload
from lastgood_server.chaos.verdict.model import FIRST as FIRST_REGISTER_OFFSET
from lastgood_server.cluster.answer import rfc3339

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.chaos.sim.cluster.world import World

RETENTION_RULE: Final = "6 kept"
EACH_CHANGE_MS: Final = 1  # the finest resolution of history
MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
DAY_MS: Final = 24 * HOUR_MS
# The guarantees of docs/history.md as (resolution, retention): the state at each multiple of the resolution is retained
# for that long.
RETENTION_TIERS_MS: Final = (
    (EACH_CHANGE_MS, DAY_MS),
    (MINUTE_MS, 7 * DAY_MS),
    (HOUR_MS, 30 * DAY_MS),
    (DAY_MS, 365 * DAY_MS),
)
ROOM_PREFIX: Final = "room-"
QUIET_SPACE: Final = "quiet"  # This space is saved only a few times, at the start.
# A larger state would use half as much of the archive as an average room, and would not count as quiet.
QUIET_BYTES: Final = 256
# The spaces that can be large enough to be sampled, with the sizes that a save may give them.
LARGE_SPACE_SIZES: Final = {"world-large": (7_000, 9_000), "world-all": (0, 2_000, 5_000, 7_000)}
PROGRAMS: Final = ("game", "shop", "cleanup")
# Each client action is implemented by the method of the same name with a leading underscore.
ACTION_WEIGHTS: Final = {
    "save": 60,
    "read": 12,
    "list_versions": 3,
    "count_changes": 3,
    "roll_back": 3,
    "roll_back_all": 1,
}
CLOCK_JUMPS: Final = 24
SAVES_AFTER_FAULTS: Final = 12  # for each of two new spaces, whose history no fault can affect
ARCHIVE_READS_MIN: Final = 10  # A run fails if archives have served fewer reads than this.
FINAL_READS_PER_NODE: Final = 40
GAP_FILL_TIMEOUT_S: Final = 15.0
QUERY_TIMEOUT_S: Final = 3.0
ARCHIVE_OPEN_S: Final = 2.5  # the time that a restarted node needs to open its archive and record its gaps


class RoomsWorkload(Workload):
    """Runs the clients of an archive run, and checks their reads against the model in `past.py`."""

    def __init__(self, world: World, checker: Checker, rng: random.Random) -> None:
        super().__init__(world, checker, rng)
        self.past = checker.truth.past = PastTruth(checker.truth)
        self._purses = PurseChecker(self)
        self._existing_spaces = checker.truth.living
        self._room_names = [f"{ROOM_PREFIX}{self.number()}-" for _ in range(world.scenario.space_count)]

    def _prepare(self) -> Wait:
        for name in (*(space.name for space in self.spaces), QUIET_SPACE, *LARGE_SPACE_SIZES, *self._room_names):
            yield from self.create(Seen(name), self.policy())
        client = SimClient(self, self.rng, self.world.names[0])
        for _ in range(5):
            yield from self._write(client, QUIET_SPACE, nbytes=40)
        self._spawn(self._advance_wall_clock())
        # Purses are the spaces that are used to check searches of history.
        for name in PADDING_BYTES:
            self._spawn(self._purses.play(name, random.Random(self.rng.random())))
        for number in range(self.world.scenario.client_count):
            self._spawn(self._run_client(number))

    def _advance_wall_clock(self) -> Wait:
        """Moves the wall clock forward by `Scenario.span_ms` in total, in jumps of very different sizes."""
        scenario = self.world.scenario
        weights = [self.rng.random() ** 6 for _ in range(CLOCK_JUMPS)]
        for weight in weights:
            yield 0.0 if self.stopped else scenario.load_s / CLOCK_JUMPS
            self.world.timeline.wall_offset_ms += int(scenario.span_ms * weight / sum(weights))

    def _run_client(self, number: int) -> Wait:
        rng = random.Random(self.rng.random())
        client = SimClient(self, rng, self.world.names[number % len(self.world.names)])
        weights = {**ACTION_WEIGHTS, "replace": self.world.scenario.turnover}
        while not self.stopped:
            yield rng.random() * 2 * self.world.scenario.think_s
            name = rng.choice([*self._room_names, *LARGE_SPACE_SIZES])
            if name in self._existing_spaces:
                (action,) = rng.choices(list(weights), list(weights.values()))
                yield from getattr(self, f"_{action}")(client, self._existing_spaces[name])
            else:
                yield from client.settle("restoreSpace", {"space": name})

    def _random_time_ms(self, rng: random.Random, space: SpaceTruth) -> int:
        """Returns a time since the creation of the space, usually at or close to one of its changes."""
        versions = self.past.versions[space.uid]
        at_ms = rng.choice(versions).at_ms + rng.choice((-1, -1, 0, 0, 1, 700))
        at_ms -= at_ms % rng.choice((1, 1, 1, MINUTE_MS, HOUR_MS, DAY_MS))
        return max(versions[0].at_ms, min(at_ms, self.past.wall_ms - 1))

    # ---------------------------------------------------------------- changes

    def _write(self, client: SimClient, name: str, nbytes: int) -> Wait:
        rng = client.rng
        size = rng.choice(LARGE_SPACE_SIZES.get(name, (None, None, None, FIRST_REGISTER_OFFSET // 2)))
        offset = rng.randrange(FIRST_REGISTER_OFFSET - nbytes)
        if name == QUIET_SPACE:
            offset = offset % QUIET_BYTES
            size = None
        writes = [{"offset": offset, "data": rng.randbytes(nbytes)}]
        author = Author(None, rng.choice(PROGRAMS), "")
        yield from client.settle("postTx", {"space": name, "writes": writes, "size": size, "author": author})

    def _save(self, client: SimClient, space: SpaceTruth) -> Wait:
        yield from self._write(client, space.name, client.rng.choice((8, 200, self.world.scenario.save_bytes)))

    def _replace(self, client: SimClient, space: SpaceTruth) -> Wait:
        """Creates a new room, and deletes this one."""
        if space.name in self._room_names:
            name = self._room_names[self._room_names.index(space.name)] = f"{ROOM_PREFIX}{self.number()}-"
            yield from self.create(Seen(name), self.policy())
            yield from client.settle("deleteSpace", {"space": space.name})

    def _roll_back(self, client: SimClient, space: SpaceTruth) -> Wait:
        at_ms = self._random_time_ms(client.rng, space)
        lvc = client.rng.randint(0, space.lvc)
        moment: dict[str, Any] = client.rng.choice([{"lvc": lvc}, {"at": rfc3339(at_ms)}])
        outcome, response = yield from client.settle("postRollback", {"space": space.name, **moment})
        if outcome != "ok":
            return
        self.checker.counts["went back"] += 1
        if "lvc" not in moment:
            self.past.check_time("a rollback", space, at_ms, response.body["to_lvc"])
        elif response.body["to_lvc"] != lvc:
            self.checker.bad("6 rollback", f"{space.name} was to go back to lvc {lvc}: {response.body}")

    def _roll_back_all(self, client: SimClient, space: SpaceTruth) -> Wait:
        """Rolls back all rooms, and sometimes undoes that. The model in `planned.py` checks the log entries."""
        at = rfc3339(self._random_time_ms(client.rng, space))
        undo_moment = yield from roll_back(
            client, {"prefix": ROOM_PREFIX, "at": at, "keep_new": client.rng.random() < 0.5}
        )
        if undo_moment is not None and client.rng.random() < 0.4:
            yield from roll_back(client, {"to": undo_moment})

    # ---------------------------------------------------------------- reads

    def query_node(self, node: SimNode, op: str, args: dict[str, Any]) -> Wait:
        """Returns the body of a successful response, or None. An internal error on a healthy disk is a violation."""
        response = yield SimRequest(node.name, op, args, QUERY_TIMEOUT_S)
        if response is not None and response.status == 500 and node.is_sound:
            self.checker.bad("unhandled", f"{node.name} answers {op} {args} with {response.body}")
        if response is not None and response.status == 200:
            return response.body
        self.world.trace(f"{node.name} refuses {op} {args}: {response and response.body['detail']}")
        return None

    def _read_old_state(self, node: SimNode, space: SpaceTruth, at_ms: int, *, by_time: bool, local_only: bool) -> Wait:
        """Reads and checks the state at `at_ms`, by time or by version. Returns whether the node served it.

        With `local_only`, the node must use its own history instead of that of other members.
        """
        lvc = self.past.lvc_at(space.uid, at_ms)
        machine = node.machine
        # A lagging node may not have reached that time yet.
        local_only = local_only and machine is not None and at_ms < machine.wall_ms
        moment = {"at": rfc3339(at_ms)} if by_time else {"at_lvc": lvc}
        args = {"space": space.name, "consistency": "stale" if local_only else "linearizable", **moment}
        read = yield from self.query_node(node, "getData", args)
        if read is None:
            return False
        if by_time:
            self.past.check_time(node.name, space, at_ms, read.lvc)
        elif (successor := self.checker.truth.spaces[read.uid]).name == space.name:
            # A retried creation has reused the name after a rollback. A version number refers to the space that has the
            # name now.
            space = successor
        self.past.check_state(node.name, space, read.lvc if by_time else lvc, read)
        # A version from before the undo window must have come from an archive.
        self.checker.counts["archived"] += read.lvc < space.lvc - self.world.scenario.undo_records_max
        return True

    def _all_rooms(self) -> list[SpaceTruth]:
        """Returns the quiet space and all rooms, including deleted ones."""
        return [
            space for space in self.checker.truth.spaces.values() if space.name.startswith((ROOM_PREFIX, QUIET_SPACE))
        ]

    def _random_node(self, client: SimClient) -> SimNode:
        return self.world.nodes[client.rng.choice(self.world.names)]

    def _read(self, client: SimClient, space: SpaceTruth) -> Wait:
        rng = client.rng
        space = rng.choice([space, space, rng.choice(self._all_rooms())])
        at_ms = self._random_time_ms(rng, space)
        if at_ms < self.past.wall_ms:
            by_time = rng.random() < 0.7
            local_only = rng.random() < 0.6
            yield from self._read_old_state(
                self._random_node(client), space, at_ms, by_time=by_time, local_only=local_only
            )

    def _list_versions(self, client: SimClient, space: SpaceTruth) -> Wait:
        node = self._random_node(client)
        args = {"before": client.rng.randint(1, space.lvc + 1), "limit": 20}
        rows = yield from self.query_node(node, "listVersions", {"space": space.name, **args})
        if rows:
            self.past.check_listing(node.name, space, rows)

    def _count_changes(self, client: SimClient, space: SpaceTruth) -> Wait:
        node = self._random_node(client)
        at_ms = self._random_time_ms(client.rng, space)
        lvcs = range(self.past.lvc_at(space.uid, at_ms) + 1, space.lvc + 1)
        args = {"prefix": space.name, "since": rfc3339(at_ms), "limit": 1}
        body = yield from self.query_node(node, "getChanges", args)
        if body and not space.away and space.name not in body.get("incomplete", ()):
            self.past.check_author_counts(node.name, space, lvcs, body["authors"])

    # ---------------------------------------------------------------- final checks

    def look_back(self) -> None:
        """Starts the final checks, in which each node must serve the history that it is required to retain."""
        self._spawn(self._run_final_checks())

    def _run_final_checks(self) -> Wait:
        client = SimClient(self, self.rng, self.world.names[0])
        nodes = self.checker.roster.serving()
        yield ARCHIVE_OPEN_S
        for name in ("calm-1", "calm-2"):
            yield from self.create(Seen(name), None)
            for _ in range(SAVES_AFTER_FAULTS):
                yield from self._write(client, name, nbytes=40)
        yield from client.open_session()  # appends a log entry after the last change
        yield 0.3
        has_full_history = yield from self._wait_for_filled_gaps(nodes)
        yield from self._purses.compare_nodes(nodes, has_full_history=has_full_history)
        for node in nodes:
            is_retained = yield from self._check_retention(node, has_full_history=has_full_history)
            if not is_retained:
                return
        for space in (self._existing_spaces["calm-1"], self._existing_spaces["calm-2"]):
            for version in self.past.versions[space.uid][:-1]:
                yield from self._read_old_state(
                    self.rng.choice(nodes), space, version.at_ms, by_time=False, local_only=False
                )
        count = self.checker.counts["archived"]
        if count < ARCHIVE_READS_MIN:
            self.checker.bad(
                RETENTION_RULE, f"only {count} old states came from archives, a run needs {ARCHIVE_READS_MIN}"
            )

    def _check_retention(self, node: SimNode, *, has_full_history: bool) -> Wait:
        """Reads all required moments of the quiet space and a sample of all others. Returns whether all were served."""
        moments = list(dict.fromkeys(self._required_moments(node, has_full_history=has_full_history)))
        quiet_moments = [(uid, at_ms) for uid, at_ms in moments if uid == self._existing_spaces[QUIET_SPACE].uid]
        sampled_moments = self.rng.sample(moments, min(FINAL_READS_PER_NODE, len(moments)))
        for uid, at_ms in (*quiet_moments, *sampled_moments):
            space = self.checker.truth.spaces[uid]
            was_served = yield from self._read_old_state(node, space, at_ms, by_time=True, local_only=True)
            if not was_served:
                lvc = self.past.lvc_at(uid, at_ms)
                age_ms = self.past.wall_ms - at_ms
                self.checker.bad(
                    RETENTION_RULE, f"{node.name} lacks lvc {lvc} of {space.name} at {at_ms}, {age_ms} ms ago"
                )
                return False
        return True

    def _wait_for_filled_gaps(self, nodes: list[SimNode]) -> Wait:
        """Waits until the nodes have filled the gaps in their archives.

        Returns whether some member has archived every change itself, in which case all must now have the full history.
        """
        stop_s = self.world.time_s + GAP_FILL_TIMEOUT_S
        are_all_members_serving = len(nodes) == len(self.checker.roster.committed.incarnations)
        final_states = ("complete",) if are_all_members_serving else ("complete", "waiting")
        while True:
            statuses = {node.name: node.runtime.filler.status() for node in nodes if node.runtime is not None}
            if all(status.state in final_states for status in statuses.values()):
                break
            if self.world.time_s > stop_s:
                self.checker.bad(RETENTION_RULE, f"gaps are not filled after {GAP_FILL_TIMEOUT_S} s: {statuses}")
                break
            yield 0.25
        has_ample_archive = self.world.scenario.archive_bytes >= AMPLE_ARCHIVE_BYTES
        # `installed_ms` is the time of a node's last snapshot transfer, or 0. `is_sound` means no disk faults.
        has_full_history = has_ample_archive and any(node.is_sound and not node.installed_ms for node in nodes)
        self.checker.counts["filled"] += has_full_history and any(node.installed_ms for node in nodes)
        if has_full_history and any(status.lost_gaps for status in statuses.values()):
            self.checker.bad(RETENTION_RULE, f"gaps were given up although a member has everything: {statuses}")
        return has_full_history

    def _required_moments(self, node: SimNode, *, has_full_history: bool) -> Iterator[tuple[int, int]]:
        """Yields the (uid, time) of the states that a node must serve, for small spaces that were never deleted.

        These are the states that the node claims to retain, and those that the manual guarantees even after crashes.
        If the archive is full, the guarantee covers only the quiet space.
        """
        if node.runtime is None or node.runtime.archivist is None or node.rotten:
            return
        now_ms = self.past.wall_ms
        each_change, _, each_minute = node.runtime.archivist.retention_by_resolution()
        claimed_tiers = [
            (EACH_CHANGE_MS, now_ms - each_change.seconds * 1_000),
            (MINUTE_MS, now_ms - each_minute.seconds * 1_000),
        ]
        for space in self._all_rooms():
            if not self.past.is_small(space.uid) or space.away:  # `away` means that it was once deleted
                continue
            tiers = claimed_tiers + self._guaranteed_tiers(node, space, has_full_history=has_full_history)
            versions = self.past.versions[space.uid]
            for version in versions[1:]:
                for resolution_ms, since_ms in tiers:
                    at_ms = (version.at_ms - 1) // resolution_ms * resolution_ms  # the last multiple before the change
                    if at_ms > max(since_ms, versions[0].at_ms):
                        yield space.uid, at_ms

    def _guaranteed_tiers(self, node: SimNode, space: SpaceTruth, *, has_full_history: bool) -> list[tuple[int, int]]:
        """Returns the (resolution, start time) of each tier of history that a node must have for a space."""
        if not node.is_sound:  # Its disk has been full, corrupt or lost, or a sync has failed.
            return []
        now_ms = self.past.wall_ms
        if has_full_history:
            start_ms = 0
        else:
            # A node may not know since when a state that it received in a snapshot transfer has been current.
            versions = self.past.versions[space.uid]
            start_ms = next((version.at_ms - 1 for version in versions if version.at_ms > node.installed_ms), now_ms)
        has_ample_archive = self.world.scenario.archive_bytes >= AMPLE_ARCHIVE_BYTES
        tiers: list[tuple[int, int]] = []
        if has_ample_archive or space.name == QUIET_SPACE:
            for resolution_ms, retention_ms in RETENTION_TIERS_MS:
                tiers.append((resolution_ms, max(start_ms, now_ms - retention_ms)))
        if has_ample_archive:
            tiers.append((EACH_CHANGE_MS, max(start_ms, now_ms - 7 * DAY_MS)))
        return tiers
