"""Replays the record, and compares the result with every state that was read from the cluster or from a backup.

Each state names the move that saved it, and each move names the state that it loaded. Following these links back from
the final state of a room gives the moves that took effect, in their order.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from lastgood_server.chaos.game_day import rules
from lastgood_server.chaos.game_day.record import BackupRun, Deploy, Move, Record, Room, Sighting

ONCE: Final = "exactly once"
TRADES: Final = "trades are atomic"
REMEDY: Final = {"hp": "the rollback is exact", "xp": "the repair is exact"}
HISTORY: Final = "old versions are right"
BACKUPS: Final = "backups are consistent"


@dataclass(slots=True)
class Version:
    """A version that the replay has produced. It was saved at some time between `earliest` and `latest`."""

    move: int
    digest: bytes | None  # computed only if the version may have been read
    author: tuple[str, str]
    earliest: float
    latest: float


class Replay:
    """`problems` and `samples` are keyed by the name of the check."""

    def __init__(self, record: Record) -> None:
        self.problems: dict[str, list[str]] = defaultdict(list)
        self.samples: Counter[str] = Counter()
        self._record = record
        self._versions: dict[str, list[Version]] = {}  # by room ID, from LVC 1 on
        self._applied: dict[int, tuple[str, int]] = {}  # room ID and LVC of each move that took effect
        restored = [sighting for run in record.backups.values() for sighting in run.restored or ()]
        finals = [room.final for room in record.rooms.values() if room.final is not None]
        self._moves_read = {sighting.move for sighting in (*record.old_versions, *restored, *finals)}
        for room in record.rooms.values():
            if room.final is None:
                self.problems[ONCE].append(f"{room.id} has disappeared")
            else:
                self._replay(room, room.final)
        self._check_operations()
        self._check_items(finals)
        for sighting in record.old_versions:
            self._check_old_version(sighting)
        for run_id, run in record.backups.items():
            self.problems[BACKUPS] += [f"run {run_id}: {problem}" for problem in self._backup_problems(run)]

    def _replay(self, room: Room, final: Sighting) -> None:
        moves = [self._record.moves[final.move]]
        while moves[-1].parent:
            moves.append(self._record.moves[moves[-1].parent])
        state = rules.new_room(room.id, room.opening.id, room.size_bytes)
        versions = self._versions[room.id] = []
        corrections: dict[Deploy, dict[int, int]] = defaultdict(dict)  # by player: the good hp, or the excess xp

        def add_version(author: tuple[str, str], earliest: float, latest: float | None) -> None:
            digest = rules.digest(state) if state["move"] in self._moves_read else None
            versions.append(Version(state["move"], digest, author, earliest, latest or math.inf))

        def apply_remedies(loaded: dict[rules.Field, int], began: float, ended: float) -> None:
            for deploy in sorted(corrections, key=lambda deploy: deploy.remedy_began):
                field, check = deploy.field, REMEDY[deploy.field]
                if ended > deploy.remedy_began and loaded[field] != rules.totals(state)[field]:
                    for position, value in corrections.pop(deploy).items():
                        player = state["players"][position]
                        player[field] = value if field == "hp" else player[field] - value
                    add_version(("lastgood", "operator"), deploy.remedy_began, deploy.remedy_ended)
                    self.samples[check] += 1
                    if loaded[field] != (expected := rules.totals(state)[field]):
                        self.problems[check].append(f"{room.id} has {loaded[field]} {field}, expected {expected}")
                elif began > deploy.remedy_ended:
                    self.problems[check].append(f"{room.id} still has the {field} that {deploy.program} corrupted")
                    del corrections[deploy]

        for move in reversed(moves):
            if move.parent:
                apply_remedies(move.totals, move.op.called, move.at)
                if move.item and (move.item in state["vault"]) != (move.action == "give"):
                    self.problems[TRADES].append(f"{room.id} cannot {move.action} {move.item} in move {move.id}")
                    return
                position, previous_hp = rules.apply(state, move.id, move.action, move.item)
                if move.action == "hp" and previous_hp >= 0:
                    corrections[self._record.deploys[move.program]][position] = previous_hp
                elif move.action == "xp":
                    excess = corrections[self._record.deploys[move.program]]
                    excess[position] = excess.get(position, 0) + rules.OVERPAYMENT
            add_version((move.program, "game"), move.at, move.op.returned)
            self._applied[move.id] = room.id, len(versions)
        apply_remedies(final.totals, final.began, final.ended)
        if (final.digest, final.lvc) != (versions[-1].digest, len(versions)):
            self.problems[ONCE].append(f"{room.id} at lvc:{final.lvc} differs from the replay at lvc:{len(versions)}")

    def _check_operations(self) -> None:
        for move in self._record.moves.values():
            is_last_attempt, is_applied = move.id in move.op.args["moves"], move.id in self._applied
            outcome = move.op.outcome if is_last_attempt else "fail"
            self.samples[ONCE] += outcome == "ok"
            if (outcome, is_applied) in (("ok", False), ("fail", True)):
                problem = "was refused, but took effect" if is_applied else "was acknowledged, but is lost"
                self.problems[ONCE].append(f"move {move.id} ({move.op.kind} of {move.op.space}) {problem}")
            self.samples[TRADES] += is_applied and move.action == "give"
            if is_applied and move.partner and move.partner not in self._applied:
                self.problems[TRADES].append(f"move {move.id} took effect in only one of {move.op.space}")

    def _check_items(self, finals: list[Sighting]) -> None:
        """Each item must be in one room that exists, or in the final state of one that was closed."""
        counts = Counter(item for final in finals for item in final.vault)
        for room_id in self._record.rooms:
            for item in (f"{room_id}/{number}" for number in range(rules.ITEMS_PER_ROOM)):
                if counts[item] != 1:
                    self.problems[TRADES].append(f"item {item} exists {counts[item]} times")

    def _check_old_version(self, sighting: Sighting) -> None:
        versions, lvc = self._versions.get(sighting.room_id, []), sighting.lvc or 0
        subject = f"{sighting.room_id} at lvc:{lvc}, read by {sighting.source},"
        self.samples[HISTORY] += sighting.author is not None
        if lvc > len(versions) or versions[lvc - 1].digest != sighting.digest:
            self.problems[HISTORY].append(f"{subject} has the wrong content (that of move {sighting.move})")
        elif sighting.author not in (None, expected := versions[lvc - 1].author):
            self.problems[HISTORY].append(f"{subject} has the author {sighting.author}, expected {expected}")

    def _backup_problems(self, run: BackupRun) -> Iterator[str]:
        if run.restored is None:
            yield "it was not restored"
            return
        self.samples[BACKUPS] += 1
        lvcs: dict[str, int] = {}
        not_before, not_after = (run.began, "the start of the run"), (run.ended, "the end of the run")
        for sighting in run.restored:
            versions = self._versions.get(sighting.room_id, [])
            lvc = next((lvc for lvc, version in enumerate(versions, 1) if version.digest == sighting.digest), 0)
            if not lvc:
                yield f"{sighting.room_id} has a state that never existed"
                continue
            lvcs[sighting.room_id], closing = lvc, self._record.rooms[sighting.room_id].closing
            replaced = versions[lvc].latest if lvc < len(versions) else (closing and closing.returned) or math.inf
            not_before = max(not_before, (versions[lvc - 1].earliest, f"{sighting.room_id} at lvc:{lvc}"))
            not_after = min(not_after, (replaced, f"{sighting.room_id} at lvc:{lvc}"))
        if not_before[0] > not_after[0]:
            yield f"{not_after[1]} ended {not_before[0] - not_after[0]:.3f} s before {not_before[1]}"
        for room in self._record.rooms.values():
            existed = (room.opening.op.returned or math.inf) < run.began
            if existed and (room.closing is None or room.closing.called > run.ended) and room.id not in lvcs:
                yield f"{room.id} is missing"
        for move in self._record.moves.values():
            if move.action == "give" and self._is_split(move, lvcs):
                yield f"it has only one side of the trade between {move.op.space} in move {move.id}"

    def _is_split(self, trade: Move, lvcs: dict[str, int]) -> bool:
        sides = [self._applied[move] for move in (trade.id, trade.partner) if move in self._applied]
        return len({lvc <= lvcs[room_id] for room_id, lvc in sides if room_id in lvcs}) > 1
