"""Replays the clients' moves (record.py), and compares the result with every state read from the cluster or a backup.

Each state names the move that saved it, and each move names the state that it loaded. Following these links back from
the final state of a room gives the moves that took effect, in their order.

A bad deploy corrupts one field of the players, `hp` or `xp`, and the action of each faulty move is named after that
field. The *remedy* is the operator's correction: a rollback for `hp`, or a repair for `xp`. In the `Op` of a move,
`called` and `returned` are times, and `space` lists both rooms of a trade.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from lastgood_server.chaos.game_day import rules
from lastgood_server.chaos.game_day.record import (
    CLOCK_TOLERANCE_S,
    BackupRun,
    Deploy,
    GameRecord,
    Move,
    ObservedState,
    PastRead,
    Room,
)
from lastgood_server.node.tables.lineage import RECOVERY_COUNTER_JUMP

EXACTLY_ONCE_CHECK: Final = "exactly once"
TRADES_CHECK: Final = "trades are atomic"
REMEDY_CHECKS: Final = {"hp": "the rollback is exact", "xp": "the repair is exact"}
HISTORY_CHECK: Final = "old versions are right"
MOMENTS_CHECK: Final = "past moments are right"
SNAPSHOTS_CHECK: Final = "snapshots are right"
BACKUPS_CHECK: Final = "backups are consistent"
SAMPLE_AGE_S_MAX: Final = 2.0  # docs/history.md allows a read of a sampled space to return a state this much earlier


@dataclass(slots=True)
class Version:
    """A version that the replay has produced. It was saved at some time between `earliest` and `latest`."""

    move_id: int
    digest: bytes | None  # computed only if the version may have been read
    author: tuple[str, str]  # (program, token name)
    earliest: float
    latest: float


class TimeBound(NamedTuple):
    """A limit on the time that a backup represents, and a description of what imposes it."""

    time: float
    cause: str


def change_count(lvc: int | None) -> int:
    """Returns how many changes led to a version. A forced recovery raises the version without making a change."""
    return (lvc or 0) % RECOVERY_COUNTER_JUMP


class Replay:
    """Runs all checks of a record when it is constructed.

    `problems` lists the violations, and `sample_counts` counts the examined items. Both are keyed by check name.
    """

    def __init__(self, record: GameRecord) -> None:
        self.problems: dict[str, list[str]] = defaultdict(list)
        self.sample_counts: Counter[str] = Counter()
        self._record = record
        self._versions: dict[str, list[Version]] = {}  # by room ID, from LVC 1 on
        self._applied_moves: dict[int, tuple[str, int]] = {}  # room ID and LVC of each move that took effect
        restored_states = [observation for run in record.backups.values() for observation in run.restored_states or ()]
        final_states = [room.final_state for room in record.rooms.values() if room.final_state is not None]
        past_states = [*record.old_versions, *record.snapshot_reads, *(read.state for read in record.past_reads)]
        self._observed_move_ids = {
            observation.move_id for observation in (*past_states, *restored_states, *final_states)
        }
        for room in record.rooms.values():
            if room.final_state is None:
                self.problems[EXACTLY_ONCE_CHECK].append(f"{room.id} has disappeared")
            else:
                self._replay_room(room, room.final_state)
        self._check_operations()
        self._check_items(final_states)
        for observation in record.old_versions:
            self.sample_counts[HISTORY_CHECK] += observation.author is not None
            self._check_old_version(HISTORY_CHECK, observation)
        for observation in record.snapshot_reads:
            self.sample_counts[SNAPSHOTS_CHECK] += 1
            self._check_old_version(SNAPSHOTS_CHECK, observation)
        for read in record.past_reads:
            self.sample_counts[MOMENTS_CHECK] += 1
            self._check_past_read(read)
        for run_id, run in record.backups.items():
            self.problems[BACKUPS_CHECK] += [f"run {run_id}: {problem}" for problem in self._backup_problems(run)]

    def _replay_room(self, room: Room, final_state: ObservedState) -> None:
        """Recomputes every version of a room, and compares the last one with the room's final state."""
        moves = [self._record.moves[final_state.move_id]]
        while moves[-1].parent_id:
            moves.append(self._record.moves[moves[-1].parent_id])
        state = rules.new_room(room.id, room.opening_move.id, room.size_bytes)
        versions = self._versions[room.id] = []
        # What each pending remedy must do, by player position: the `hp` to restore, or the `xp` to subtract.
        corrections: dict[Deploy, dict[int, int]] = defaultdict(dict)

        def add_version(author: tuple[str, str], earliest: float, latest: float | None) -> None:
            digest = rules.digest(state) if state["move"] in self._observed_move_ids else None
            versions.append(Version(state["move"], digest, author, earliest, latest or math.inf))

        def apply_remedies(loaded_totals: dict[rules.Field, int], started_at: float, ended_at: float) -> None:
            """Replays the rollbacks and repairs that preceded a load, and checks the totals that it returned.

            A remedy is not a move, so it is visible only as a difference between the loaded and the replayed totals.
            """
            for deploy in sorted(corrections, key=lambda deploy: deploy.remedy_started_at):
                field = deploy.field
                check = REMEDY_CHECKS[deploy.field]
                if ended_at > deploy.remedy_started_at and loaded_totals[field] != rules.totals(state)[field]:
                    for position, value in corrections.pop(deploy).items():
                        player = state["players"][position]
                        player[field] = value if field == "hp" else player[field] - value
                    add_version(("lastgood", "operator"), deploy.remedy_started_at, deploy.remedy_ended_at)
                    self.sample_counts[check] += 1
                    expected = rules.totals(state)[field]
                    if loaded_totals[field] != expected:
                        self.problems[check].append(
                            f"{room.id} has {loaded_totals[field]} {field}, expected {expected}"
                        )
                elif started_at > deploy.remedy_ended_at:
                    self.problems[check].append(f"{room.id} still has the {field} that {deploy.program} corrupted")
                    del corrections[deploy]

        for move in reversed(moves):
            if move.parent_id:
                apply_remedies(move.totals, move.op.called, move.played_at)
                must_have_item = move.action == "give"
                if move.item and (move.item in state["vault"]) != must_have_item:
                    self.problems[TRADES_CHECK].append(f"{room.id} cannot {move.action} {move.item} in move {move.id}")
                    return
                position, previous_hp = rules.apply(state, move.id, move.action, move.item)
                # A negative `hp` was already corrupt, so it is not the value to restore.
                if move.action == "hp" and previous_hp >= 0:
                    corrections[self._record.deploys[move.program]][position] = previous_hp
                elif move.action == "xp":
                    excess = corrections[self._record.deploys[move.program]]
                    excess[position] = excess.get(position, 0) + rules.OVERPAYMENT
            add_version((move.program, "game"), move.played_at, move.op.returned)
            self._applied_moves[move.id] = room.id, len(versions)
        apply_remedies(final_state.totals, final_state.started_at, final_state.ended_at)
        if (final_state.digest, change_count(final_state.lvc)) != (versions[-1].digest, len(versions)):
            self.problems[EXACTLY_ONCE_CHECK].append(
                f"{room.id} at lvc:{final_state.lvc} differs from the replay at lvc:{len(versions)}"
            )

    def _check_operations(self) -> None:
        """Checks that acknowledged moves took effect, that refused ones did not, and that trades were atomic."""
        for move in self._record.moves.values():
            is_last_attempt = move.id in move.op.args["moves"]
            is_applied = move.id in self._applied_moves
            outcome = move.op.outcome if is_last_attempt else "fail"
            self.sample_counts[EXACTLY_ONCE_CHECK] += outcome == "ok"
            if (outcome, is_applied) in (("ok", False), ("fail", True)):
                problem = "was refused, but took effect" if is_applied else "was acknowledged, but is lost"
                self.problems[EXACTLY_ONCE_CHECK].append(
                    f"move {move.id} ({move.op.kind} of {move.op.space}) {problem}"
                )
            self.sample_counts[TRADES_CHECK] += is_applied and move.action == "give"
            if is_applied and move.partner_id and move.partner_id not in self._applied_moves:
                self.problems[TRADES_CHECK].append(f"move {move.id} took effect in only one of {move.op.space}")

    def _check_items(self, final_states: list[ObservedState]) -> None:
        """Each item must be in one room that exists, or in the final state of one that was closed."""
        counts = Counter(item for final_state in final_states for item in final_state.vault)
        for room_id in self._record.rooms:
            for item in (f"{room_id}/{number}" for number in range(rules.ITEMS_PER_ROOM)):
                if counts[item] != 1:
                    self.problems[TRADES_CHECK].append(f"item {item} exists {counts[item]} times")

    def _check_old_version(self, check: str, observation: ObservedState) -> None:
        versions = self._versions.get(observation.room_id, [])
        lvc = change_count(observation.lvc)
        subject = f"{observation.room_id} at lvc:{observation.lvc}, read by {observation.source},"
        if lvc > len(versions) or versions[lvc - 1].digest != observation.digest:
            self.problems[check].append(f"{subject} has the wrong content (that of move {observation.move_id})")
        elif observation.author not in (None, expected := versions[lvc - 1].author):
            self.problems[check].append(f"{subject} has the author {observation.author}, expected {expected}")

    def _check_past_read(self, read: PastRead) -> None:
        """Checks that the state can have been current at the requested time, or for a world shortly before it."""
        versions = self._versions.get(read.room_id, [])
        subject = f"{read.room_id}, read by {read.state.source},"
        lvc = next((lvc for lvc, version in enumerate(versions, 1) if version.digest == read.state.digest), 0)
        if not lvc:
            self.problems[MOMENTS_CHECK].append(f"{subject} has a state that this room never had")
            return
        too_late_s = versions[lvc - 1].earliest - read.at
        too_early_s = read.at - self._superseded_no_later_than(read.room_id, lvc)
        allowed_age_s = SAMPLE_AGE_S_MAX if self._record.rooms[read.room_id].is_world else 0.0
        if too_late_s > CLOCK_TOLERANCE_S:
            self.problems[MOMENTS_CHECK].append(f"{subject} has a state that was saved {too_late_s:.3f} s later")
        elif too_early_s > allowed_age_s + CLOCK_TOLERANCE_S:
            self.problems[MOMENTS_CHECK].append(f"{subject} has a state that was replaced {too_early_s:.3f} s earlier")

    def _backup_problems(self, run: BackupRun) -> Iterator[str]:
        """Yields the reasons why a backup is not a complete image of one instant during its run."""
        if run.restored_states is None:
            yield "it was not restored"
            return
        self.sample_counts[BACKUPS_CHECK] += 1
        restored_lvcs: dict[str, int] = {}
        # Each restored version narrows the period in which that instant can lie.
        not_before = TimeBound(run.started_at, "the start of the run")
        not_after = TimeBound(run.ended_at, "the end of the run")
        for observation in run.restored_states:
            room_id = observation.room_id
            versions = self._versions.get(room_id, [])
            lvc = next((lvc for lvc, version in enumerate(versions, 1) if version.digest == observation.digest), 0)
            if not lvc:
                yield f"{room_id} has a state that never existed"
                continue
            restored_lvcs[room_id] = lvc
            cause = f"{room_id} at lvc:{lvc}"
            not_before = max(not_before, TimeBound(versions[lvc - 1].earliest, cause))
            not_after = min(not_after, TimeBound(self._superseded_no_later_than(room_id, lvc), cause))
        if not_before.time > not_after.time:
            yield f"{not_after.cause} ended {not_before.time - not_after.time:.3f} s before {not_before.cause}"

        for room in self._record.rooms.values():
            was_open_at_start = (room.opening_move.op.returned or math.inf) < run.started_at
            was_open_at_end = room.closing_op is None or room.closing_op.called > run.ended_at
            if was_open_at_start and was_open_at_end and not room.is_world and room.id not in restored_lvcs:
                yield f"{room.id} is missing"
        for move in self._record.moves.values():
            if move.action == "give" and self._is_split(move, restored_lvcs):
                yield f"it has only one side of the trade between {move.op.space} in move {move.id}"

    def _superseded_no_later_than(self, room_id: str, lvc: int) -> float:
        """Returns the time by which a version had certainly been replaced or deleted, or infinity."""
        versions = self._versions[room_id]
        if lvc < len(versions):
            next_version = versions[lvc]  # The list starts at LVC 1.
            return next_version.latest
        closing_op = self._record.rooms[room_id].closing_op
        if closing_op is None:
            return math.inf
        return closing_op.returned or math.inf

    def _is_split(self, trade: Move, restored_lvcs: dict[str, int]) -> bool:
        """Returns whether a backup contains both rooms of a trade, but the trade in only one of them."""
        sides = [
            self._applied_moves[move_id] for move_id in (trade.id, trade.partner_id) if move_id in self._applied_moves
        ]
        return len({lvc <= restored_lvcs[room_id] for room_id, lvc in sides if room_id in restored_lvcs}) > 1
