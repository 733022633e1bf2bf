"""Checks the promises of nodes to each other: one cluster, one vote a term, one leader a term and appends only from it,
one change of members at a time, and nothing is counted, applied or acknowledged before it is durable.

Votes are seen as they leave a node, so a vote that is forgotten shows when it is given again, not only when two leaders
have come of it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from lastgood_server.node.log.commands import InitCluster, configuration_of, decode_command
from lastgood_server.node.log.members import Configuration

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.checker import Checker
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.chaos.sim.cluster.world import World

FOUNDING_MAX: Final = 20  # index of a cluster's first command, after the empty entries of leaders that failed


class Promises:
    """One run's."""

    def __init__(self, checker: Checker) -> None:
        self._checker = checker
        self._votes: dict[tuple[str, int], str] = {}  # (incarnation, term) -> candidate
        self._roster = checker.roster
        self._founded: dict[str, str] | None = None  # incarnations in the cluster's first entry
        self._leaders: dict[int, str] = {}  # term -> node
        self._top_in_term: dict[
            int, tuple[int, int]
        ] = {}  # a node's term -> newest (index, term) that it applied first

    def watch(self, node: SimNode) -> None:
        """From the start of a node's part in the cluster on."""
        core, journal = node.replica.core, node.journal
        send, role_changed, tick, append = core.io.send, core.on_role_change, core.tick, journal.append
        send_to_all = core.io.send_to_all

        def sent(peer: str, cid: int, message: dict[str, Any]) -> None:
            if message["type"] == "response_vote":
                self._vote(node, message["term"], peer)
            elif message["type"] == "request_vote":
                self._vote(node, message["term"], node.name)
            elif message["type"] == "append_entries":
                self._appends(node, message["term"])
            send(peer, cid, message)

        def sent_to_all(to: Any, message: dict[str, Any]) -> None:
            self._appends(node, message["term"])
            send_to_all(to, message)

        def changed() -> None:
            if node.leads:
                self._leads(node)
            role_changed()

        def ticked() -> None:
            tick()
            if node.leads:
                self._counts(node)
            elif core.membership.rewound is not None:
                self._alarmed(node, core.membership.rewound)

        def appended(command: bytes, index: int, term: int) -> None:
            self._roster.last_index = max(self._roster.last_index, index)
            found = configuration_of(command)
            if found is not None:
                self._roster.appended[index, term] = found.configuration
                if node.leads:
                    self._changes(node, index)
            append(command, index, term)

        core.io.send, core.io.send_to_all = sent, sent_to_all
        core.on_role_change = changed
        core.tick = ticked
        journal.append = appended

    def _vote(self, node: SimNode, term: int, candidate: str) -> None:
        """A node says yes to one candidate in a term, whatever it has been through since."""
        if node.name in self._checker.rotten:
            return  # its journal may have lost it: the others remember (`RewindDetector`), the promise is broken
        other = self._votes.setdefault((node.runtime.identity.incarnation, term), candidate)
        if other != candidate:
            self._checker.bad("1 one vote", f"{node.name} voted for {other} and for {candidate} in term {term}")

    def _appends(self, node: SimNode, term: int) -> None:
        if self._leaders.get(term) != node.name and not (node.leads and node.replica.term == term):
            self._checker.bad("1 one leader", f"{node.name} sends an append in term {term}, which it does not lead")

    def _alarmed(self, node: SimNode, reason: str) -> None:
        """No node says that a disk was set back, or that writes are lost, unless a disk has rotted."""
        if not self._checker.counts["rot"] and not self._checker.world.violations:
            self._checker.bad("9 false alarm", f"{node.name} says: {reason[:160]}")

    def founds_another(self, node: SimNode, index: int, raw: bytes) -> bool:
        """Checks that an entry that is applied founds no second cluster."""
        first = next(iter(decode_command(raw).operations), None) if index <= FOUNDING_MAX else None
        if not isinstance(first, InitCluster):
            return False
        self._founded = self._founded or first.incarnations
        if first.incarnations != self._founded:
            self._checker.bad("1 one cluster", f"{node.name} founds a second one, of {sorted(first.incarnations)}")
        return first.incarnations != self._founded

    def _leads(self, node: SimNode) -> None:
        term, journal = node.replica.term, node.journal
        if self._founded is not None and not self._has_voted(node):
            self._checker.bad("1 one cluster", f"{node.name} leads term {term} with a data folder that is no voter's")
            return
        other = self._leaders.setdefault(term, node.name)
        if other != node.name:
            self._checker.bad("1 one leader", f"term {term} has two leaders, {other} and {node.name}")
        top, top_term = max((row for held, row in self._top_in_term.items() if held < term), default=(0, 0))
        if journal.last_index < top:
            text = f"{node.name} leads term {term} and ends at {journal.last_index}, {top} was applied before"
            self._checker.bad("1 one log", text)
        elif journal.term_at(top) not in (None, top_term):
            self._checker.bad(
                "1 one log", f"{node.name} leads term {term} with another entry at {top} than was applied"
            )

    def _has_voted(self, node: SimNode) -> bool:
        """True if any configuration names the node's present data folder as a voter."""
        own = node.runtime.identity.incarnation
        members = (member for found in self._roster.appended.values() for member in found.members if member.voter)
        return own in (self._founded or {}).values() or any(member.incarnation == own for member in members)

    def _changes(self, node: SimNode, index: int) -> None:
        """A leader appends a configuration once the one before it and an entry of its own term are committed."""
        journal, commit = node.journal, node.replica.core.engine.commit
        appended = self._roster.appended
        before = max((at for at, term in appended if at < index and journal.term_at(at) == term), default=0)
        if before > commit or journal.term_at(commit) != journal.term:
            text = f"{node.name} appends one at {index} behind {before}, in term {journal.term}, at commit {commit}"
            self._checker.bad("1 configurations", text)

    def _counts(self, node: SimNode) -> None:
        """A leader counts a follower for what that one has on its disk, in a term that it has heard of."""
        checker, core, journal = self._checker, node.replica.core, node.journal
        nodes = checker.world.nodes if checker.world is not None and not checker.world.violations else {}
        lost_at = self._roster.lost_at if nodes else {}
        recorded = (lost_at and core.membership.recorded) or {}
        for peer in core.membership.followers:
            follower, index = nodes.get(peer.id), core.engine.match_index.get(peer.node, 0)
            if index > lost_at.get(recorded.get(peer.id, ""), index):
                checker.bad("1 durable", f"{node.name} counts {peer.id} for entry {index}, made after it lost its disk")
            if index <= 1 or follower is None or follower.runtime is None or peer.id in checker.lost | checker.rotten:
                continue
            there, known = journal.term_at(index), follower.journal.term
            if known > journal.term or not core.membership.follows(peer, follower.runtime.identity.incarnation):
                continue
            if known < journal.term:
                checker.bad(
                    "1 durable", f"{node.name} counts {peer.id} in term {journal.term}, it has not heard of that"
                )
            elif there is not None and not holds(follower, index, there):
                checker.bad("1 durable", f"{node.name} counts {peer.id} for entry {index}, it has none of term {there}")

    def applied_first(self, node: SimNode, index: int, term: int, raw: bytes, newest: int) -> bool:
        """Checks that an applied entry is committed: durable on a majority of the configuration before it, or of a
        later one.

        `newest` was applied before, on any node. Returns False if the entry is not part of the truth.
        """
        world = self._checker.world
        if world is None or node.replica is None:
            return True
        if index <= newest:
            text = f"{node.name} applies entry {index} of term {term}, others went from before it to {newest}"
            self._checker.bad("1 one log", f"{text} without a command there")
            return False
        self._configured(index, raw)
        held = node.replica.term
        self._top_in_term[held] = max(self._top_in_term.get(held, (0, 0)), (index, term))
        holders = self._holders(world, index, term) | self._checker.rotten
        if not any(is_majority(holders, voters) for voters in self._since(world, index)):
            text = f"{node.name} applies entry {index} of term {term}, durable only at {sorted(holders)}"
            self._checker.bad("1 durable", text)
        return True

    def _since(self, world: World, index: int) -> list[frozenset[str]]:
        """Voters of the configuration that an entry follows, and of those that any log has behind it."""
        logs = [node.journal for node in world.nodes.values() if node.journal is not None]
        later = [
            found.voters
            for (at, term), found in self._roster.appended.items()
            if at > index and any(log.term_at(at) == term for log in logs)
        ]
        return [self._roster.committed.voters, *later]

    def _configured(self, index: int, raw: bytes) -> None:
        """Configurations follow each other without a gap, with one voter of difference at most."""
        found, before = configuration_of(raw), self._roster.committed
        if found is None:
            if self._founded is not None and not before.members:
                self._roster.committed = Configuration.initial(self._founded)
            return
        configuration = found.configuration
        number, voters = configuration.number, configuration.voters
        if number != before.number + 1 or len(voters ^ before.voters) > 1:
            text = f"{number} with voters {sorted(voters)} follows {before.number} with {sorted(before.voters)}"
            self._checker.bad("1 configurations", f"entry {index}: {text}")
        self._roster.committed = configuration

    def acknowledged(self, node: SimNode, index: int) -> None:
        """A majority would still have the entry after a power cut now; nodes that are down may have it."""
        checker = self._checker
        world, known = checker.world, checker.applied_at.get(index)
        if world is None:
            return
        checker.counts["acknowledged"] += 1
        if known is None:
            checker.bad("1 durable", f"{node.name} acknowledges entry {index}, which was never applied")
            return
        holders = self._holders(world, index, known.term)
        if not any(is_majority(holders, voters) for voters in self._since(world, index)):
            checker.bad("1 durable", f"{node.name} acknowledges entry {index}, durable only at {sorted(holders)}")

    def _holders(self, world: World, index: int, term: int) -> set[str]:
        lost = self._checker.lost
        return {node.name for node in world.nodes.values() if node.name in lost or holds(node, index, term)}


def is_majority(names: Iterable[str], voters: frozenset[str]) -> bool:
    """Whether more than half of the voters are among `names`."""
    return 2 * len(voters.intersection(names)) > len(voters)


def holds(node: SimNode, index: int, term: int) -> bool:
    """Would the node still have the entry after a power cut now? One that is down may have it."""
    if not node.up or node.storage is None:
        return True
    base = node.storage.stored.base
    if base is not None and base.index >= index:
        return True
    journal = node.storage.journal
    there = journal.term_at(index)
    if there is None:
        return index < journal.first_index
    return there == term and journal.lsn_of(index) <= journal.durable_lsn
