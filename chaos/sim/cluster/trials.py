"""Trials of what a cluster promises while no other fault disturbs it. Each lets time pass until it has its verdict."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from lastgood_server.chaos.sim.cluster.config import SettingsFile
from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.config import NodeConfig

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.checker import Checker
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.chaos.sim.cluster.world import World

LOOK_S: Final = 0.05
ELECT_S: Final = 15.0  # for a majority to elect a leader and commit a write: dead connections, a copy, split votes
CUTS_SHARE: Final = 0.35  # of the bare majorities have the other voters running
FOUND_S: Final = NodeConfig.founding_wait_ms / 1000 + 1.2  # an empty node that would found a cluster has done so
WRITE_S: Final = 3.0
SLOW_SYNC_S: Final = 1.0
SLOW_VOTE_S: Final = 0.45  # two of these, the candidate's and the voter's, outlast the election time
MOVES_MAX: Final = 3


class Trials:
    """The trials of one run."""

    def __init__(self, world: World, checker: Checker, rng: random.Random) -> None:
        self._world, self._checker, self._rng = world, checker, rng
        self._roster = checker.roster

    def _until(self, seconds: float, reached: Callable[[], object]) -> bool:
        """Lets time pass until `reached()`. Returns False if the time was over first, or a rule was broken."""
        world = self._world
        stop_s = world.time_s + seconds
        while not reached():
            if world.time_s >= stop_s or world.violations:
                return False
            world.run(LOOK_S)
        return True

    def _ask(self, node: SimNode, op: str, seconds: float, **args: Any) -> Answer | None:
        found: list[Answer | None] = []
        self._world.ask(node.name, op, args, seconds, found.append)
        return found[0] if self._until(seconds + 1.0, lambda: found) else None

    # ---------------------------------------------------------------- a bare majority
    def bare_majority(self) -> None:
        """Any majority of the voters with whole disks and links elects a leader and commits. The other voters are off,
        or any of their links are cut."""
        world, rng = self._world, self._rng
        whole = [node for node in world.nodes.values() if node.name not in self._roster.damaged]
        rng.shuffle(whole)
        if rng.random() < 0.7:  # those that have missed most, and the newest members, which these may not know
            whole.sort(key=lambda node: (not node.switched_off, -self._since(node)))
        voters = [node for node in world.nodes.values() if node.name in self._roster.committed.voters]
        chosen = self._majority(whole, [])
        cuts = rng.random() < CUTS_SHARE
        world.trace(f"trial: a majority of {'+'.join(node.name for node in chosen)}, others {'cut' if cuts else 'off'}")
        self._checker.counts["bare majorities"] += 1
        for node in voters:
            if node in chosen:
                if rng.random() < 0.3:
                    node.crash()  # it forgets what it has only heard
            elif cuts:
                self._cut_some_links(node.name)
            else:
                node.switch_off()

        def start_enough() -> None:
            for node in self._majority(whole, chosen):
                node.switch_on()
                for other in chosen:
                    world.network.mend(node.name, other.name)

        self._require_commit(chosen, start_enough)
        world.network.heal()

    def _cut_some_links(self, name: str) -> None:
        for other in self._world.names:
            for source, target in ((name, other), (other, name)):
                if other != name and self._rng.random() < 0.4:
                    self._world.trace(f"cut {source} -> {target}")
                    self._world.network.cut(source, target)

    def _require_commit(self, nodes: list[SimNode], meanwhile: Callable[[], None]) -> None:
        """These nodes have to elect a leader that commits a write."""
        world = self._world
        written: list[Answer] = []
        asking: set[str] = set()

        def answered(name: str, answer: Answer | None) -> None:
            asking.discard(name)
            if answer is not None and answer.status == 201:
                written.append(answer)

        def commits() -> bool:
            meanwhile()
            leader = world.leader
            if leader is not None and leader.name not in asking:
                name = leader.name
                asking.add(name)
                world.ask(name, "postSession", {}, WRITE_S, lambda answer: answered(name, answer))
            return bool(written)

        if not self._until(ELECT_S, commits) and not world.violations:
            states = "; ".join(_state_of(node) for node in nodes)
            self._checker.bad("10 majority", f"a whole majority commits nothing for {ELECT_S} s: {states}")

    def _since(self, node: SimNode) -> int:
        member = self._roster.committed.find(node.name)
        return -1 if member is None else member.since

    def _majority(self, whole: list[SimNode], chosen: list[SimNode]) -> list[SimNode]:
        """Adds the first of `whole` to `chosen` until these are a majority. If one of them has a later configuration in
        its log, it goes by that, committed or not, so they have to be a majority of that too."""
        committed = self._roster.committed
        held = [node.replica.configuration for node in chosen if node.replica is not None]
        for found in [committed, *(later for later in held if later is not None and later.number > committed.number)]:
            for node in whole:
                enough = 2 * sum(one.name in found.voters for one in chosen) > len(found.voters)
                if not enough and node.name in found.voters and node not in chosen:
                    chosen.append(node)
        return chosen

    # ---------------------------------------------------------------- in a cluster at rest
    def old_files(self) -> None:
        """Founders lose their disks and start with their first files, without `join`. They hear the other members, so
        they found no second cluster; the checker would see it."""
        world = self._world
        founders = [world.nodes[name] for name in world.founders if name in self._roster.committed.voters]
        if not founders or not self._roster.may_lose(*(node.name for node in founders)):
            return
        world.trace("trial: the founders start empty, with their first files")
        self._checker.counts["old files"] += 1
        for node in founders:
            self._roster.wipe(node)
            node.file = SettingsFile(world.founders, founding_wait_ms=NodeConfig.founding_wait_ms)
            node.start()
        world.run(FOUND_S)
        for node in founders:
            node.file.join = True

    def slow_leader(self) -> None:
        """The leadership can be moved away from a disk that needs a second for each sync, while clients write."""
        world, leader = self._world, self._world.leader
        if leader is None or len(self._roster.whole_voters) < 3 or self._roster.damaged:
            return
        self._checker.counts["slow leaders"] += 1
        leader.slow_disk(SLOW_SYNC_S)

        def write() -> None:
            if leader.sync_s:
                leader.call("postSession", {}, lambda answer: None)
                world.after(0.2, write)

        write()
        for _ in range(MOVES_MAX):
            if leader.leads:
                world.run(self._rng.uniform(0.5, 1.5))
                self._ask(leader, "moveLeader", 10.0)
        if leader.leads and not world.violations:
            self._checker.bad("10 leadership", f"{leader.name} leads on with a slow disk after {MOVES_MAX} moves")
        leader.fast_disk()

    def slow_election(self) -> None:
        """The members elect another leader although all their disks are slow."""
        leader, nodes = self._world.leader, self._roster.serving()
        if leader is None or not self._roster.may_lose(leader.name):
            return
        self._checker.counts["slow elections"] += 1
        leader.crash()
        for node in nodes:
            node.slow_disk(SLOW_VOTE_S)
        self._require_commit(nodes, lambda: None)
        for node in nodes:
            node.fast_disk()

    def paused_leader(self) -> None:
        """A leader that pauses for half of the election time leads on, in its term."""
        world, leader = self._world, self._world.leader
        if leader is None:
            return
        self._checker.counts["paused leaders"] += 1
        term, seconds = leader.replica.term, world.scenario.election_ms_min / 2000
        leader.pause(seconds)
        world.run(seconds + 0.5)
        if not (leader.leads and leader.replica.term == term) and not world.violations:
            self._checker.bad("10 leadership", f"{leader.name} has lost term {term} by a pause of {seconds} s")


def _state_of(node: SimNode) -> str:
    replica = node.replica
    if replica is None:
        return f"{node.name} is down"
    found = replica.configuration
    known = "none" if found is None else f"{found.number} of {'+'.join(sorted(found.voters))}"
    reached = "+".join(peer.id for peer in replica.peers() if peer.reachable) or "nobody"
    return f"{node.name} is {replica.role} at {replica.last_index}, has configuration {known}, reaches {reached}"
