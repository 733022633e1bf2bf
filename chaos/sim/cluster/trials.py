"""Checks availability guarantees, each in a *trial* during which no other fault is injected.

A trial advances the virtual time until it has a result. `Scenario.trials` selects trials by their method names.
"""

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

POLL_S: Final = 0.05
COMMIT_TIMEOUT_S: Final = 15.0  # allows for dead connections, a snapshot transfer and split votes
CUT_LINKS_PROBABILITY: Final = 0.35  # how often `bare_majority` cuts the other voters' links instead of stopping them
# An empty node that is going to found a cluster does so within this time.
FOUNDING_WAIT_S: Final = NodeConfig.founding_wait_ms / 1000 + 1.2
WRITE_TIMEOUT_S: Final = 3.0
SLOW_SYNC_S: Final = 1.0
SLOW_VOTE_S: Final = 0.45  # The candidate's and the voter's syncs together exceed the election timeout.
LEADER_TRANSFER_ATTEMPTS_MAX: Final = 3


class Trials:
    """Runs the trials of one simulated cluster, and reports failures to the checker."""

    def __init__(self, world: World, checker: Checker, rng: random.Random) -> None:
        self._world = world
        self._checker = checker
        self._rng = rng
        self._roster = checker.roster

    def _wait_until(self, timeout_s: float, condition: Callable[[], object]) -> bool:
        """Advances the time until `condition` is true. Returns False after a timeout or a violation."""
        world = self._world
        stop_s = world.time_s + timeout_s
        while not condition():
            if world.time_s >= stop_s or world.violations:
                return False
            world.run(POLL_S)
        return True

    def _request(self, node: SimNode, op: str, timeout_s: float, **args: Any) -> Answer | None:
        responses: list[Answer | None] = []
        self._world.ask(node.name, op, args, timeout_s, responses.append)
        return responses[0] if self._wait_until(timeout_s + 1.0, lambda: responses) else None

    # ---------------------------------------------------------------- trial of a minimal quorum
    def bare_majority(self) -> None:
        """Checks that a minimal quorum with intact disks and links can elect a leader and commit.

        The other voters are either switched off, or have some of their links cut.
        """
        world = self._world
        rng = self._rng
        intact_nodes = [node for node in world.nodes.values() if node.name not in self._roster.damaged]
        rng.shuffle(intact_nodes)
        # Prefer the hardest quorum: offline nodes, which lag the most, and the newest members, which those nodes may
        # not know.
        if rng.random() < 0.7:
            intact_nodes.sort(key=lambda node: (not node.switched_off, -self._member_since(node)))
        voters = [node for node in world.nodes.values() if node.name in self._roster.committed.voters]
        quorum = self._extend_to_quorum(intact_nodes, [])
        cuts_links = rng.random() < CUT_LINKS_PROBABILITY
        quorum_names = "+".join(node.name for node in quorum)
        world.trace(f"trial: a majority of {quorum_names}, others {'cut' if cuts_links else 'off'}")
        self._checker.counts["bare majorities"] += 1
        for node in voters:
            if node in quorum:
                if rng.random() < 0.3:
                    node.crash()  # discards the knowledge that it has only in memory
            elif cuts_links:
                self._cut_some_links(node.name)
            else:
                node.switch_off()

        def start_quorum() -> None:
            for node in self._extend_to_quorum(intact_nodes, quorum):
                node.switch_on()
                for other in quorum:
                    world.network.mend(node.name, other.name)

        self._require_commit(quorum, start_quorum)
        world.network.heal()

    def _cut_some_links(self, name: str) -> None:
        for other in self._world.names:
            for source, target in ((name, other), (other, name)):
                if other != name and self._rng.random() < 0.4:
                    self._world.trace(f"cut {source} -> {target}")
                    self._world.network.cut(source, target)

    def _require_commit(self, nodes: list[SimNode], before_poll: Callable[[], None]) -> None:
        """Records a violation unless these nodes elect a leader that commits a write in time."""
        world = self._world
        acknowledgements: list[Answer] = []
        pending_nodes: set[str] = set()

        def on_response(name: str, response: Answer | None) -> None:
            pending_nodes.discard(name)
            if response is not None and response.status == 201:
                acknowledgements.append(response)

        def try_to_commit() -> bool:
            before_poll()
            leader = world.leader
            if leader is not None and leader.name not in pending_nodes:
                name = leader.name
                pending_nodes.add(name)
                # Opening a session is a write that needs no space.
                world.ask(name, "postSession", {}, WRITE_TIMEOUT_S, lambda response: on_response(name, response))
            return bool(acknowledgements)

        if not self._wait_until(COMMIT_TIMEOUT_S, try_to_commit) and not world.violations:
            states = "; ".join(_describe_node(node) for node in nodes)
            self._checker.bad("10 majority", f"a whole majority commits nothing for {COMMIT_TIMEOUT_S} s: {states}")

    def _member_since(self, node: SimNode) -> int:
        member = self._roster.committed.find(node.name)
        return -1 if member is None else member.since

    def _extend_to_quorum(self, candidates: list[SimNode], quorum: list[SimNode]) -> list[SimNode]:
        """Appends candidates to `quorum`, in order, until it is a majority of the voters. Returns that list.

        A node uses the latest configuration in its log, even if it is uncommitted. The result must therefore also be a
        majority of every such configuration that its nodes have.
        """
        committed = self._roster.committed
        configurations = [committed]
        for node in quorum:
            latest = None if node.replica is None else node.replica.configuration
            if latest is not None and latest.number > committed.number:
                configurations.append(latest)
        for configuration in configurations:
            voters = configuration.voters
            for node in candidates:
                is_majority = 2 * sum(member.name in voters for member in quorum) > len(voters)
                if not is_majority and node.name in voters and node not in quorum:
                    quorum.append(node)
        return quorum

    # ---------------------------------------------------------------- trials of an idle cluster
    def old_files(self) -> None:
        """Restarts the founding nodes with empty disks and their original configuration files, which lack `join`.

        They can reach the other members, so they must not found a second cluster. The checker would detect one.
        """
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
        world.run(FOUNDING_WAIT_S)
        for node in founders:
            node.file.join = True

    def slow_leader(self) -> None:
        """Checks that a leader whose syncs take a second each can transfer its leadership while clients write."""
        world = self._world
        leader = self._world.leader
        if leader is None or len(self._roster.intact_voters) < 3 or self._roster.damaged:
            return
        self._checker.counts["slow leaders"] += 1
        leader.slow_disk(SLOW_SYNC_S)

        def keep_writing() -> None:
            if leader.sync_s:  # Its disk is still slow.
                leader.call("postSession", {}, lambda response: None)
                world.after(0.2, keep_writing)

        keep_writing()
        for _ in range(LEADER_TRANSFER_ATTEMPTS_MAX):
            if leader.leads:
                world.run(self._rng.uniform(0.5, 1.5))
                self._request(leader, "moveLeader", 10.0)
        if leader.leads and not world.violations:
            self._checker.bad(
                "10 leadership", f"{leader.name} leads on with a slow disk after {LEADER_TRANSFER_ATTEMPTS_MAX} moves"
            )
        leader.fast_disk()

    def slow_election(self) -> None:
        """Checks that the members can elect a new leader although all their disks are slow."""
        leader = self._world.leader
        nodes = self._roster.serving()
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
        """Checks that a leader keeps its leadership and term after a pause of half the election timeout."""
        world = self._world
        leader = self._world.leader
        if leader is None:
            return
        self._checker.counts["paused leaders"] += 1
        term = leader.replica.term
        pause_s = world.scenario.election_ms_min / 2000  # half of the timeout, in seconds
        leader.pause(pause_s)
        world.run(pause_s + 0.5)
        if not (leader.leads and leader.replica.term == term) and not world.violations:
            self._checker.bad("10 leadership", f"{leader.name} has lost term {term} by a pause of {pause_s} s")


def _describe_node(node: SimNode) -> str:
    replica = node.replica
    if replica is None:
        return f"{node.name} is down"
    configuration = replica.configuration
    membership = (
        "none" if configuration is None else f"{configuration.number} of {'+'.join(sorted(configuration.voters))}"
    )
    peer_names = "+".join(peer.id for peer in replica.peers() if peer.reachable) or "nobody"
    return (
        f"{node.name} is {replica.role} at {replica.last_index}, has configuration {membership}, reaches {peer_names}"
    )
