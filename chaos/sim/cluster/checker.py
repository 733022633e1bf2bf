"""Looks at every node at every step that could break an invariant of architecture.md; violations begin with its number.

The first node that applies an entry makes it part of the truth (`truth.py`); all others, and every node that recovers
or installs, must show the same entry, the same outcomes and the same state at that index.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from zlib import crc32

from lastgood_server.chaos.sim.cluster.digest import Facts, Look, common_facts, encoded_crc, space_mark, space_sum
from lastgood_server.chaos.sim.cluster.promises import Promises
from lastgood_server.chaos.sim.cluster.retention import RetentionTruth
from lastgood_server.chaos.sim.cluster.roster import Roster
from lastgood_server.chaos.sim.cluster.slots import SlotGuard
from lastgood_server.chaos.sim.cluster.transfer_limits import TransferLimits
from lastgood_server.chaos.sim.cluster.truth import BYTES, REGISTERS, SpaceTruth, Truth
from lastgood_server.chaos.sim.cluster.watch import Watch
from lastgood_server.chaos.verdict.model import decode
from lastgood_server.cluster.consensus.seams import Base, EntryCommitted
from lastgood_server.node.log.commands import decode_command
from lastgood_server.node.log.results import EventRecord, Refusal
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.rollback.catch_up import resolved
from lastgood_server.node.state.space import SpaceState

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.chaos.sim.cluster.world import World

FULL_EVERY: Final = 24  # entries between two looks at everything that a node holds
UNKNOWN: Final = -1


class Applied(NamedTuple):
    """Entry and outcome at an index, on the first node that applied it."""

    term: int
    entry_crc: int
    outcome_crc: int
    facts: Facts
    by: str


class Checker(Watch):
    """Checks the invariants of one run. `rotten`: nodes whose disks rot; they may fail to show data."""

    def __init__(self) -> None:
        self.world: World | None = None
        self.counts: Counter[str] = Counter()
        self.truth = Truth(self.bad, lambda: 0.0 if self.world is None else self.world.time_s)
        self.retention = RetentionTruth(self.bad)
        self.roster = Roster(self)
        self.promises = Promises(self)
        self.transfers = TransferLimits(self)
        self.applied_at: dict[int, Applied] = {}
        self.events: dict[int, int] = {}  # seq -> checksum
        self.floor = 0  # the highest index that a client was told of
        self.rotten: set[str] = set()
        self.excused: set[str] = set()  # their fdatasync was made to fail: they may halt
        self.lost: set[str] = set()  # members whose disk is empty, or who refuse it with a name for the damage
        self._event_seq: dict[str, int] = {}
        self._marks: dict[str, dict[int, Facts]] = {}
        self._rows: dict[str, dict[int, bytes | None]] = {}  # of packed spaces, when they were seen last
        self._guards: dict[str, SlotGuard] = {}
        self._roots: dict[tuple[int, int], bytes] = {}
        self._newest = 0  # index that anybody applied

    def bad(self, invariant: str, text: str) -> None:
        """Takes a violation; the run ends soon after the first."""
        if self.world is not None:
            self.world.bad(invariant, text)

    # ---------------------------------------------------------------- the life of a node

    def opened(self, node: SimNode) -> None:
        """A recovered state is that of its index, whatever the disk has been through."""
        machine = node.machine
        self.counts["opened"] += 1
        self._follow(node.name, machine)
        guard = SlotGuard(node.name, node.storage.heaps, machine.registry.spaces.images, self.bad)
        self._guards[node.name] = guard
        self._wrap_apply(node, machine)
        self._wrap_checkpointer(node, guard)
        self._wrap_journal(node)
        if node.name not in self.rotten:
            self._sound(node)
        self.transfers.opened(node)
        if machine.applied_index:
            self.compare_state(node.name, machine, "recovered")

    def _sound(self, node: SimNode) -> None:
        """A node whose disk does not rot finds no damage, at start or later: it would hide a lost write by a repair."""
        if node.storage.damage is not None:
            self.bad("9 damage", f"{node.name} found its state damaged, and nothing has rotted: {node.storage.damage}")
        lost_state = node.runtime.lost_state
        lose = lost_state.lose

        def lost(kind: str, reason: str) -> None:
            if node.name not in self.rotten:
                self.bad("9 damage", f"{node.name} gave its state up as {kind}, and nothing has rotted: {reason}")
            lose(kind, reason)

        lost_state.lose = lost
        node.runtime.repairs.on_state_damaged = lambda reason: lost("damaged", reason)

    def _wrap_journal(self, node: SimNode) -> None:
        """Only what conflicts with the leader's log is truncated: a matching entry may have been acknowledged."""
        journal = node.journal
        truncate = journal.truncate_from

        def watched(index: int) -> None:
            leader = self.world.leader if self.world is not None else None
            here = journal.term_at(index)
            led = leader is not None and leader is not node and leader.replica.term == journal.term
            if led and here is not None and leader.journal.term_at(index) == here:
                self.bad("1 one log", f"{node.name} truncates from {index}, which its leader {leader.name} has too")
            truncate(index)

        journal.truncate_from = watched

    def started(self, node: SimNode) -> None:
        self._wrap_propose(node)
        self.promises.watch(node)

    def down(self, node: SimNode, why: str) -> None:
        self.counts[f"down {why}"] += 1
        self.transfers.down(node, why)
        guard = self._guards.pop(node.name, None)
        if guard is not None and node.name not in self.rotten:
            guard.last_look()

    def halted(self, node: SimNode, error: BaseException) -> None:
        """A node ends itself when its disk fails (the world sees to that). One that can't open its disk stays out."""
        self.counts["halts"] += 1
        if node.name in self.rotten and node.runtime is None:
            self.lost.add(node.name)

    def forget(self, name: str) -> None:
        """The machine of that name has a new disk, or is gone."""
        for names in (self.rotten, self.excused, self.lost):
            names.discard(name)
        self.transfers.forget(name)

    def durable(self, node: SimNode, base: Base) -> None:
        self.counts["checkpoints"] += 1
        guard = self._guards.get(node.name)
        if guard is not None:
            guard.durable(sound=node.name not in self.rotten)

    def installed(self, node: SimNode, base: Base) -> None:
        """Checks that an installed state is the state at its index."""
        self.counts["installs"] += 1
        self._follow(node.name, node.machine)
        guard = self._guards.get(node.name)
        if guard is not None:
            guard.installed(node.machine.registry.spaces.images)
        self.compare_state(node.name, node.machine, "installed")

    def _follow(self, name: str, machine: StateMachine) -> None:
        self._event_seq[name] = machine.event_seq
        self._marks[name] = {uid: space_mark(space) for uid, space in machine.registry.by_uid.items()}

    # ---------------------------------------------------------------- seams

    def _wrap_apply(self, node: SimNode, machine: StateMachine) -> None:
        apply = machine.apply

        def watched(index: int, term: int, raw: bytes) -> Any:
            result = apply(index, term, raw)
            if isinstance(result, list):
                self._applied(node, machine, index, term, raw, result)
                return result
            step = result.step

            def stepped(budget_ms: float) -> Any:
                outcomes = step(budget_ms)
                if outcomes is not None:
                    self._applied(node, machine, index, term, raw, outcomes)
                return outcomes

            result.step = stepped
            return result

        machine.apply = watched

    def _wrap_checkpointer(self, node: SimNode, guard: SlotGuard) -> None:
        checkpointer, machine = node.checkpointer, node.machine
        start = checkpointer.start

        def started() -> bool:
            if not start():
                return False
            guard.frozen(machine.registry.spaces.images, sound=node.name not in self.rotten)
            return True

        checkpointer.start = started

    def _wrap_propose(self, node: SimNode) -> None:
        """Invariant 1 at the moment of the acknowledgement."""
        replica = node.replica
        propose = replica.propose

        def watched(command: bytes, done: Any) -> None:
            def decided(outcome: Any) -> None:
                if type(outcome) is EntryCommitted:
                    self.promises.acknowledged(node, outcome.index)
                done(outcome)

            propose(command, decided)

        replica.propose = watched

    # ---------------------------------------------------------------- applying

    def _applied(self, node: SimNode, machine: StateMachine, index: int, term: int, raw: bytes, outcomes: Any) -> None:
        name = node.name
        entry_crc, outcome_crc = crc32(raw), encoded_crc(outcomes)
        first = self.applied_at.get(index)
        facts = common_facts(machine)
        self.counts["applied"] += 1
        if self.promises.founds_another(node, index, raw):
            return
        if first is None:
            if not self.promises.applied_first(node, index, term, raw, self._newest):
                return
            self._newest = index
            command = decode_command(raw)
            self.retention.entry(index, command, machine)
            self.truth.entry(index, command, outcomes, machine)
            self.applied_at[index] = Applied(term, entry_crc, outcome_crc, facts, name)
        elif (first.term, first.entry_crc) != (term, entry_crc):
            self.bad(
                "1 one log", f"{name} applies another entry at {index} (term {term}) than {first.by} ({first.term})"
            )
        elif first.outcome_crc != outcome_crc:
            self.bad("2 apply", f"{name} decides entry {index} otherwise than {first.by}: {outcomes!r:.300}")
        elif first.facts != facts:
            self.bad("2 apply", f"{name} stands at {facts} after entry {index}, {first.by} at {first.facts}")
        elif name not in self.rotten:
            self._see_reads(name, machine, index)
        self._see_events(name, machine, index)
        self._see_spaces(name, machine, index, first is None, raw)
        if index % FULL_EVERY == 0:
            self._see_snapshots(name, machine, index)

    def _see_reads(self, name: str, machine: StateMachine, index: int) -> None:
        """Checks that reads show a bulk operation in all its spaces, even before the node has applied it to them."""
        for space, read in self.truth.reads.get(index, {}).items():
            if (wrong := read.differs(machine, space)) is not None:
                self.bad("6 many", f"{name} after entry {index}: {space} {wrong}")

    def _see_events(self, name: str, machine: StateMachine, index: int) -> None:
        """Numbers are dense, and a number is one event everywhere."""
        seq, last = machine.event_seq, self._event_seq[name]
        if seq == last:
            return
        self._event_seq[name] = seq
        rows = machine.events(last, limit=1000)
        if not isinstance(rows, list):
            return
        kept = [event.seq for event in rows]
        if kept != list(range(seq - len(kept) + 1, seq + 1)) or len(kept) < min(
            seq - last, machine.registry.limits.events_max
        ):
            self.bad("2 events", f"{name} shows events {kept} after entry {index}, expected {last + 1} to {seq}")
        for event in rows:
            self._same_event(name, event)

    def _same_event(self, name: str, event: EventRecord) -> None:
        crc = encoded_crc(event)
        if self.events.setdefault(event.seq, crc) != crc:
            self.bad("2 events", f"{name} shows another event {event.seq} than others: {event!r:.200}")

    def _see_spaces(self, name: str, machine: StateMachine, index: int, first: bool, raw: bytes) -> None:
        """Spaces that this entry changed, byte by byte."""
        marks, present = self._marks[name], machine.registry.by_uid
        spaces, rows = machine.registry.spaces, self._rows.setdefault(name, {})
        for uid in present:
            packed = None if uid in spaces.objects else spaces.packed(uid)
            row, rows[uid] = rows.get(uid), None if packed is None else packed.raw
            if uid in marks and row is not None and row == rows[uid]:
                continue  # to unpack each space after each entry would take half of a run
            space = present[uid]
            mark = space_mark(space)
            if marks.get(uid) == mark:
                continue
            marks[uid] = mark
            self._same_space(name, space, index, first)
        if len(marks) > len(present):
            for uid in [uid for uid in marks if uid not in present]:
                del marks[uid]

    def _same_space(self, name: str, space: SpaceState, index: int, first: bool) -> None:
        truth = self.truth.spaces.get(space.uid)
        if truth is None:
            self.bad("2 apply", f"{name} has space {space.name} uid {space.uid} at {index}, which was never made")
            return
        crc = space_sum(space, Look(self.truth.memory))
        if first:
            truth.crcs.append((index, crc))
        elif crc is None:
            self._rot(name, f"space {space.name}")
        elif self._crc_at(truth, index) not in (crc, None):
            text = f"{name} holds another state of {space.name} (lvc {space.lvc}) after entry {index} than others"
            self.bad("2 equal roots", text)

    def _crc_at(self, truth: SpaceTruth, index: int) -> int | None:
        at = bisect_right(truth.crcs, index, key=lambda row: row[0]) - 1
        return truth.crcs[at][1] if at >= 0 else UNKNOWN

    def _see_snapshots(self, name: str, machine: StateMachine, index: int) -> None:
        """Invariant 5: bit for bit what they were."""
        look = Look(self.truth.memory)
        for uid, space in machine.registry.by_uid.items():
            truth = self.truth.spaces.get(uid)
            for identity, snapshot in space.snapshots.items():
                known = truth.snapshots.get(identity) if truth is not None else None
                if known is None:
                    # A bulk snapshot of the same entry may have pushed it out before any reader could see it.
                    if identity in resolved(machine.registry, space).snapshots:
                        self.bad("5 snapshots", f"{name} has {space.name}@{identity} at {index}, which was never taken")
                    continue
                crc = look.sum_of(snapshot.leaves)
                if crc is None:
                    self._rot(name, f"{space.name}@{identity}")
                elif crc != known.crc and known.crc is not None:
                    self.bad(
                        "5 snapshots", f"{name} holds other bytes in {space.name}@{identity} at {index} than at first"
                    )
                root = snapshot.root
                if root is not None and self._roots.setdefault((uid, identity), root) != root:
                    self.bad("5 snapshots", f"{name} computed another root of {space.name}@{identity} than others")

    def _rot(self, name: str, what: str) -> None:
        if name not in self.rotten:
            self.bad(
                "9 rot", f"{name} holds bytes in {what} that are not those of their digest, and nothing has rotted"
            )

    # ---------------------------------------------------------------- whole states

    def compare_state(self, name: str, machine: StateMachine, how: str) -> None:
        """Everything that a node holds against the truth of its index."""
        index = machine.applied_index
        self.counts["compared"] += 1
        known = self.applied_at.get(index)
        if known is None:
            self.bad("1 one log", f"{name} {how} a state of entry {index}, which nobody ever applied")
            return
        facts = common_facts(machine)
        if facts != known.facts:
            self.bad("2 equal roots", f"{name} {how} {facts} of entry {index}, it was {known.facts}")
        look = Look(self.truth.memory)
        for space in machine.registry.by_uid.values():
            truth = self.truth.spaces.get(space.uid)
            crc = space_sum(space, look)
            expected = self._crc_at(truth, index) if truth is not None else UNKNOWN
            if crc is None:
                self._rot(name, f"space {space.name}")
            elif expected is not None and crc != expected:
                self.bad("2 equal roots", f"{name} {how} another state of {space.name} at {index} than was there")
        self._see_snapshots(name, machine, index)
        self._see_keys(name, machine, how)
        for ring in machine.registry.events.rings:
            for event in ring:
                self._same_event(name, event)

    def _see_keys(self, name: str, machine: StateMachine, how: str) -> None:
        """Checks invariant 8: the outcome of a request with an idempotency key is still known."""
        for key, row in machine.registry.idempotency.keys.items():
            known = self.truth.idents.get(("key", key))
            if known is None or known[0] != encoded_crc(row.result):
                self.bad("8 exactly once", f"{name} {how} another decision for key {key} than was made")
        for number, session in machine.registry.idempotency.sessions.items():
            for seq, result in session.results.items():
                known = self.truth.idents.get(("seat", number, seq))
                if known is None or known[0] != encoded_crc(result):
                    self.bad("8 exactly once", f"{name} {how} another decision for seat {number}/{seq} than was made")

    def look_back(self, name: str, machine: StateMachine, lvcs_max: int = 6) -> None:
        """The undo window of every space leads back to what was there."""
        for space in list(machine.registry.by_uid.values()):
            truth = self.truth.spaces.get(space.uid)
            if truth is None or space.gone is not None:
                continue
            oldest, newest = space.window.from_lvc, space.lvc
            step = max(1, (newest - oldest) // lvcs_max)
            for lvc in range(newest, oldest - 1, -step):
                found = machine.read(space.name, 0, BYTES, at_lvc=lvc)
                values = found if isinstance(found, Refusal) else decode(found.data, REGISTERS)
                if values != truth.values.get(lvc):
                    text = f"{name} shows {values} for lvc {lvc} of {space.name}, it was {truth.values.get(lvc)}"
                    self.bad("6 rollback", text)
                    return

    # ---------------------------------------------------------------- acknowledgements

    def told(self, index: int) -> None:
        """A client was told of a state of that index."""
        self.floor = max(self.floor, index)
