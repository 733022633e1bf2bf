"""A single consensus core, for which the test supplies the messages, advances the clock and syncs the disk."""

from random import Random
from typing import Any

from msgspec.structs import astuple

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.consensus.core import ConsensusCore
from lastgood_server.cluster.consensus.seams import Base, CoreSettings, Message
from lastgood_server.wal.journal import RaftJournal
from tests.unit.cluster.consensus.little_cluster import SMALL, Host, over_the_wire


class Solo(Host):
    """Core `me` with peers that are connected.  Nothing is durable before `sync()`."""

    def __init__(self, me: str = "a", peers: tuple[str, ...] = ("b", "c"), **settings: Any) -> None:
        super().__init__(Random(7), SimDisk(seed=3))
        self.time = 10.0
        self.sent: list[tuple[str, Message]] = []
        self.hung_up: list[tuple[str, int]] = []
        self.settings = CoreSettings(node_id=me, peers=peers, incarnation=f"{me}-1", **settings)
        self.seq = 0
        self.boot()

    def boot(self) -> None:
        """Start on what the disk has. Connections are new."""
        self.log = RaftJournal.open(self.disk, "/journal", SMALL)
        self.core = ConsensusCore(self.settings, self.log, self.machine, self)
        for number, peer in enumerate(self.settings.peers):
            self.core.on_connect(peer, number + 1, f"{peer}-1", None)
        self.cids = {peer: number + 1 for number, peer in enumerate(self.settings.peers)}

    def restart(self, *, power: bool = False) -> None:
        if power:
            self.disk.power_cut()
            self.disk.restart()
        else:
            self.log.sync_now()
        self.boot()

    # CoreIO
    def now(self) -> float:
        return self.time

    def send(self, peer: str, cid: int, message: Message) -> None:
        self.sent.append((peer, over_the_wire(message)))

    def hang_up(self, peer: str, cid: int, reason: str) -> None:
        self.hung_up.append((peer, cid))

    # the test's hands

    def tick(self, after: float = 0.0) -> None:
        self.time += after
        self.core.tick()

    def take(self, kind: str, to: str | None = None) -> list[Message]:
        sent, self.sent = self.sent, []
        return [message for peer, message in sent if message["type"] == kind and to in (None, peer)]

    def receive(self, peer: str, **message: Any) -> None:
        self.core.on_message(peer, self.cids[peer], message)

    def append(self, peer: str, term: int, prev: tuple[int, int], entries: list[Any], commit: int) -> None:
        self.seq += 1
        index, prev_term = prev
        self.receive(
            peer,
            type="append_entries",
            term=term,
            seq=self.seq,
            prevLogIdx=index,
            prevLogTerm=prev_term,
            entries=entries,
            commit_index=commit,
        )

    def install(self, peer: str, term: int, base: Base, commit: int = 0) -> None:
        self.seq += 1
        self.receive(
            peer,
            type="install",
            term=term,
            seq=self.seq,
            base=list(astuple(base)),
            commit_index=commit,
            first=base.index,
            terms=[],
        )

    def vote(self, peer: str, term: int | None = None) -> None:
        term = self.core.term if term is None else term
        self.receive(peer, type="response_vote", term=term, inc=f"{peer}-1")

    def acknowledge(self, peer: str, index: int, *, echo: int = 1_000, term: int | None = None, inc: str = "") -> None:
        self.receive(
            peer,
            type="next_node_idx",
            term=self.core.term if term is None else term,
            echo=echo,
            next_node_idx=index + 1,
            success=True,
            reset=False,
            inc=inc or f"{peer}-1",
        )

    def reject(self, peer: str, hint: int, *, echo: int) -> None:
        self.receive(
            peer,
            type="next_node_idx",
            term=self.core.term,
            echo=echo,
            next_node_idx=hint,
            success=False,
            reset=True,
            inc=f"{peer}-1",
        )

    def stand(self) -> None:
        """Become a candidate: the timer fires, the peers grant the question before the election."""
        self.tick(after=2)
        for message, peer in [(message, peer) for peer, message in self.sent if message["type"] == "prevote"]:
            answer = {"type": "prevote_answer", "round": message["round"], "term": message["term"], "granted": True}
            self.receive(peer, **answer)
        self.tick()
        self.sync()

    def lead(self, *voters: str) -> None:
        self.stand()
        for peer in voters:
            self.vote(peer)
        self.tick()

    @property
    def indices(self) -> list[tuple[int, int]]:
        entries = self.log.entries(self.log.first_index, self.log.last_index + 1)
        return [(index, term) for _, index, term in entries]


def puts(start: int, stop: int, term: int = 1) -> list[tuple[bytes, int, int]]:
    return [(b"v%d" % index, index, term) for index in range(start, stop)]


def follower_of_b(peers: str = "bc", **settings: Any) -> Solo:
    """Returns node `a` as a follower in term 1. Its log ends at index 3, and is synced, committed and applied."""
    solo = Solo(peers=tuple(peers), **settings)
    founding = solo.build_init_command({name: f"{name}-1" for name in "a" + peers})
    solo.append("b", 1, (1, 0), [(founding, 2, 1), (solo.build_opening_command(), 3, 1)], commit=3)
    solo.sync()
    solo.tick()
    solo.sent.clear()
    return solo


def established_leader(peers: str = "bc") -> Solo:
    """Returns node `a` as the leader of term 2. Its log ends at index 4, and is synced, committed and applied."""
    solo = follower_of_b(peers)
    solo.lead(*peers)
    solo.sync()
    for peer in peers:
        solo.acknowledge(peer, 4)
    solo.tick()
    assert (solo.core.term, solo.log.last_index, solo.core.engine.applied) == (2, 4, 4)
    solo.sent.clear()
    return solo


def propose(leader: Solo, command: bytes = b"write") -> int:
    """Appends a command to the leader's log without syncing it, and returns its index."""
    leader.core.propose(command, lambda outcome: None)
    return leader.log.last_index
