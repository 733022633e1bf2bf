"""The way out when a log entry hits a bug in apply: halted members skip it, or copy the state of one that applied it.

A node that hits the bug exits. At its next start it is halted: it votes and stores entries, but applies none from that
one on. So every running member reaches the entry, and either applies it or halts too. Only when all have halted is it
certain that no client has seen the entry's effect, and then any member may order a skip.

Members tell each other their halt and their skips, first on each connection. So a skip that one member has stored
reaches all, whatever becomes of the command, and a new member knows it before it gets the entry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from lastgood import answers, requests
from lastgood_server.cluster.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.consensus.seams import Message
from lastgood_server.cluster.storage.lost_state import DIVERGED
from lastgood_server.cluster.storage.skips import Halt, forget_halt, read_halt, read_skips, write_skip
from lastgood_server.cluster.telemetry.logs import get_log, plain
from lastgood_server.cluster.threads import called_back
from lastgood_server.node.log.commands import (
    Configure,
    InitCluster,
    LogOperation,
    RefoundOp,
    Skip,
    decode_command,
    spaces_of,
)
from lastgood_server.wal.disk import Disk

if TYPE_CHECKING:
    from lastgood_server.cluster.consensus.replica import Replica
    from lastgood_server.cluster.service.peers.forward import Forwarder
    from lastgood_server.cluster.storage.lost_state import LostState
    from lastgood_server.node.machine import StateMachine

log = get_log("cluster.skips")

LOOK_S: Final = 0.2
TOLD_MAX: Final = 64  # newest skips in a note; a member that lacks an older one halts there, and has to copy a state
NAMED_MAX: Final = 20  # operations in an answer
# Consensus has acted on these before they are applied, so a state without them would contradict the log.
UNSKIPPABLE: Final = (Configure, InitCluster, RefoundOp)


def halted_text(entry: int) -> str:
    return f"has halted at log entry {entry}, which hit a bug in lastgood: see `lastgood skip {entry} --dry-run`"


class Skips:
    """Halt and skips of this node, and the halts of connected members. Loop thread only. Made before anything is
    applied."""

    def __init__(
        self,
        *,
        replica: Replica,
        machine: StateMachine,
        lost_state: LostState,
        make_forwarder: Callable[[], Forwarder],
        disk: Disk,
        folder: str,
    ) -> None:
        self._replica, self._machine, self._lost = replica, machine, lost_state
        self._disk, self._folder, self._make_forwarder = disk, folder, make_forwarder
        self._me = replica.config.node_id
        self._halt = Halt()
        self._halts: dict[str, Halt] = {}  # of connected members that have halted
        machine.skips = read_skips(disk, folder)
        self._set_halt(read_halt(disk, folder))

    def has_halted(self, member: str) -> bool:
        return member in self._halts

    async def run(self) -> None:
        """Ends this node's halt when it has a later state, or the operator has deleted or renamed the file. Until then
        it lets a member lead that can serve. Returns when the node is not halted."""
        while entry := self._halt.entry:
            if self._machine.applied_index >= entry:
                forget_halt(self._disk, self._folder)
            if not read_halt(self._disk, self._folder).entry:
                self._machine.skips = read_skips(self._disk, self._folder) | {
                    number: skip for number, skip in self._machine.skips.items() if skip.term
                }
                self._set_halt(Halt())
                break
            for peer in self._replica.peers():
                if self._replica.role == "leader" and peer.voter and peer.reachable and peer.id not in self._halts:
                    await self._replica.move_leadership(to=peer.id, answered=False)
            await asyncio.sleep(LOOK_S)

    def _set_halt(self, halt: Halt) -> None:
        if halt.entry:
            log.error("entry.halted", entry=halt.entry, remedy=f"lastgood skip {halt.entry}")
        self._halt = halt
        self._replica.halt_at(halt.entry)
        self._tell(*self._replica.linked)

    # ------------------------------------------------------------ notes

    def on_link(self, peer: str) -> None:
        self._halts.pop(peer, None)
        if self._halt.entry or self._machine.skips:
            self._tell(peer)

    def _tell(self, *peers: str) -> None:
        skips = [skip for _, skip in sorted(self._machine.skips.items())[-TOLD_MAX:]]
        note = {"type": "halt", **self._halt._asdict(), "skips": msgspec.to_builtins(skips)}
        for peer in peers:
            self._replica.send_note(peer, note)

    def on_note(self, peer: str, note: Message) -> None:
        skips = msgspec.convert(note["skips"], list[Skip])
        for told in skips:
            known = self._machine.skips.get(told.entry)
            if told.term:
                told = _joined(told, known)
            # Nobody has checked a file that was renamed by hand, so members that may have the entry don't follow it.
            if told != known and (told.term or (known is None and self._replica.last_index <= 1)):
                self._learn(told)
        self._halts.pop(peer, None)
        ours = self._machine.skips.get(note["entry"])
        if note["entry"] and (ours is None or not ours.term or ours in skips):  # else it goes on when it hears of ours
            self._halts[peer] = Halt(note["entry"], note["update"], note["replayed"])

    def _learn(self, skip: Skip) -> None:
        replica = self._replica
        begun = max(self._machine.applied_index, replica.applied_index + self._machine.busy)
        if begun >= skip.entry and replica.journal.term_at(skip.entry) in (None, skip.term):
            # At once: until the next audit this node could lead, and acknowledge what the others decide otherwise.
            self._lost.lose(DIVERGED, f"this node has applied entry {skip.entry}, which the others have skipped")
        try:
            self._store(skip)
        except OSError as error:  # after a restart the others tell it again
            log.error("entry.skip_not_stored", entry=skip.entry, error=error)
        self._follow(skip)

    def _store(self, skip: Skip) -> None:
        # In this order: both files together mean that the skip has not helped.
        if self._halt.entry == skip.entry:
            forget_halt(self._disk, self._folder)
        write_skip(self._disk, self._folder, skip)

    def _follow(self, skip: Skip) -> None:
        log.warning("entry.skipped", entry=skip.entry, updates_not_rolled_back=skip.updates)
        self._machine.skips[skip.entry] = skip
        self._halts = {name: halt for name, halt in self._halts.items() if halt.entry != skip.entry}
        self._set_halt(Halt() if self._halt.entry == skip.entry else self._halt)

    # ------------------------------------------------------------ the operator's request

    async def skip_entry(self, args: requests.SkipEntry, reply: Reply, *, forwarded: bool) -> None:
        """Skips the entry, or lets halted members copy a state. Raises ProblemError; with the member `soon` if the
        same request may succeed in a moment."""
        entry, replica = args.entry, self._replica
        members = [peer.id for peer in replica.peers()]
        if strangers := sorted(set(args.without) - {self._me, *members}):
            raise ProblemError("bad_request", f"unknown member: {_names(strangers)}; see `lastgood members list`")
        running = [name for name in members if name in replica.linked and name not in self._halted_at(entry)]
        indexes = await asyncio.gather(*map(self._applied_by, running))
        applied = [name for name, index in zip(running, indexes, strict=True) if index >= entry]
        if max(self._machine.applied_index, replica.applied_index) >= entry:
            applied.append(self._me)
        halted = self._halted_at(entry)  # again: time has passed
        unheard = [] if forwarded else sorted({self._me, *members} - {*applied, *halted, *args.without})
        known = self._machine.skips.get(entry)
        if not halted:
            if known is None and not (args.copy and applied):
                raise self._not_halted(entry, applied)
            if known is None:
                _require_heard(args, unheard)
            reply(Answer(200, self._outcome(known or Skip(entry), "none" if known is None else "skipped_before")))
        elif args.copy:
            await self._copy(args, applied, [name for name in halted if name == self._me or not forwarded])
            _require_heard(args, unheard)
            reply(Answer(200, answers.SkippedEntry(entry, "copy", sorted(halted))))
        elif applied:
            raise ProblemError(
                "conflict",
                f"entry {entry} was applied by {_names(applied)}, so a skip could lose an acknowledged write. Instead, "
                f"`lastgood skip {entry} --copy` lets {_names(halted)} copy that state",
                applied=sorted(applied),
            )
        else:
            self._require_all_halted(args, halted, members)
            skip = self._plan(args, halted)
            outcome = self._outcome(skip, "skip", sorted(halted))
            if not args.dry_run:
                try:
                    self._store(skip)
                except OSError as error:
                    raise ProblemError("storage_full", f"{self._me} can't store the skip: {plain(error)}") from None
                self._follow(skip)
            reply(Answer(200, outcome))

    def _halted_at(self, entry: int) -> dict[str, Halt]:
        return {name: halt for name, halt in {**self._halts, self._me: self._halt}.items() if halt.entry == entry}

    async def _applied_by(self, peer: str) -> int:
        """Asks a member of any release for its last applied entry. Returns 0 if it gives no answer."""
        answer = await self._ask(peer, "getCluster", requests.GetCluster())
        view: Any = answer.body
        return int(view["applied_index"]) if answer.status == 200 else 0

    async def _ask(self, peer: str, op: str, args: requests.Request) -> Answer:
        forwarder = self._make_forwarder()  # one has connections to one node at a time
        try:
            answer: Answer = await called_back(partial(forwarder.call, peer, op, args))
            return answer
        finally:
            await forwarder.close()

    def _not_halted(self, entry: int, applied: list[str]) -> ProblemError:
        others = sorted({halt.entry for halt in (self._halt, *self._halts.values())} - {0})
        if others:
            return ProblemError("conflict", f"no member has halted at entry {entry}, but at entry {others[0]}")
        if applied:
            detail = f"entry {entry} was applied by {_names(applied)}, so a skip could lose an acknowledged write"
            remedy = f"Start halted nodes with 0.6.0 or later, then `lastgood skip {entry} --copy`"
            return ProblemError("conflict", f"{detail}. {remedy}", applied=sorted(applied))
        return ProblemError("conflict", f"no running member has halted at entry {entry}", soon=True)

    async def _copy(self, args: requests.SkipEntry, applied: list[str], halted: list[str]) -> None:
        if not applied:
            detail = f"no member that answers has applied entry {args.entry}, so there is no state to copy"
            raise ProblemError("conflict", detail, soon=True)
        for name in () if args.dry_run else halted:
            if name == self._me:
                self._replica.copy_state_from(applied[0], args.entry)
            elif (answer := await self._ask(name, "skipEntry", args)).status != 200:
                raise ProblemError.of(answer)

    def _require_all_halted(self, args: requests.SkipEntry, halted: dict[str, Halt], members: list[str]) -> None:
        entry, linked = args.entry, self._replica.linked
        if late := [name for name in (self._me, *members) if name not in halted and name in (self._me, *linked)]:
            detail = f"not halted at entry {entry}, and may still apply it: {_names(late)}. See `lastgood status`"
            raise ProblemError("conflict", detail, soon=True)
        silent = [name for name in members if name not in linked]
        unknown = f"no answer from {_names(silent)}, which may have applied and acknowledged entry {entry}"
        start = "Start every node; one that has halted needs 0.6.0 or later"
        if not self._replica.core.membership.is_majority(halted):  # the others may be serving without them
            raise ProblemError("conflict", f"{unknown}; a skip needs a majority. {start}", silent=silent, soon=True)
        if not set(silent) <= set(args.without):
            detail = f"{unknown}. {start}. Or {_confirm(silent)}"
            raise ProblemError("conflict", detail, silent=silent, soon=True)
        replayed = sorted(name for name, halt in halted.items() if halt.replayed and name not in args.without)
        if replayed and entry not in self._machine.skips:
            detail = (
                f"{_names(replayed)} may have applied and acknowledged entry {entry} before a restart. If the release "
                f"has changed, start the earlier one there, without the file `halted`. Or {_confirm(replayed)}"
            )
            raise ProblemError("conflict", detail, replayed=replayed)

    def _plan(self, args: requests.SkipEntry, halted: dict[str, Halt]) -> Skip:
        entry, replica = args.entry, self._replica
        term = replica.journal.term_at(entry)
        if term is None or replica.applied_index < entry - 1 or replica.installing:
            raise ProblemError("conflict", f"{self._me} is still applying the entries before {entry}", soon=True)
        if any(isinstance(operation, UNSKIPPABLE) for operation in self._operations(entry)):
            raise ProblemError(
                "conflict",
                f"entry {entry} changes the cluster's members and cannot be skipped; install a release that can apply "
                "it",
            )
        updates = {halt.update for halt in halted.values()} - {0}
        if args.all_updates:
            updates |= self._machine.of_updates.open.keys()
        known = self._machine.skips.get(entry)
        skip = _joined(Skip(entry, term, tuple(sorted(updates))), known)
        if skip == known:
            detail = f"entry {entry} was skipped, and still can't be applied; install a release that can apply it"
            raise ProblemError("conflict", detail)
        return skip

    def _operations(self, entry: int) -> list[LogOperation]:
        """Returns the operations of an entry; none if the journal no longer has it."""
        found = [raw for raw, _, _ in self._replica.journal.entries(entry, entry + 1) if len(raw) > 1]
        return decode_command(found[0]).operations if found else []

    def _outcome(self, skip: Skip, action: str, halted: list[str] | None = None) -> answers.SkippedEntry:
        operations = self._operations(skip.entry) if action != "none" else []
        named = [
            f"{type(one).__name__.removesuffix('Op')} {', '.join(spaces_of(one))}".strip()
            for one in operations[:NAMED_MAX]
        ]
        find = self._machine.of_updates.find
        labels = {number: info.label if (info := find(number)) else "" for number in skip.updates}
        kept = [answers.KeptUpdate(number, label) for number, label in labels.items()]
        return answers.SkippedEntry(skip.entry, action, halted or [], len(operations), named, kept)


def _joined(skip: Skip, known: Skip | None) -> Skip:
    """Adds the updates of an earlier skip of the same entry: after it, the rollback of another update may fail."""
    return Skip(skip.entry, skip.term, tuple(sorted({*skip.updates, *(known.updates if known else ())})))


def _require_heard(args: requests.SkipEntry, unheard: list[str]) -> None:
    """Keeps a copy from being reported as done while a member may be left halted."""
    if unheard:
        detail = (
            f"no answer from {_names(unheard)} about entry {args.entry}; other halted members copy a state anyway. "
            f"Start halted nodes with 0.6.0 or later, and repeat this; or add --without {unheard[0]}"
        )
        raise ProblemError("conflict", detail, silent=unheard, soon=True)


def _confirm(members: list[str]) -> str:
    return f"accept that the entry's writes may be lost: add {' '.join(f'--without {name}' for name in members)}"


def _names(members: Iterable[str]) -> str:
    return ", ".join(sorted(members))
