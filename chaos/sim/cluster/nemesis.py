"""Faults of a run, one method each. Each seed draws its own mix of faults and their frequency.

Faults that cause permanent loss (a lost or rotten disk, a broken fdatasync) strike at most a minority, because nothing
is promised beyond that.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.cluster.transfer.slot_pool import SlotPool

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.checker import Checker
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.chaos.sim.cluster.world import World

FAULTS: Final = {
    "isolate": 1.0,
    "isolate_leader": 1.5,
    "split": 1.0,
    "one_way": 1.0,
    "deaf": 0.7,
    "flap": 0.5,
    "slow_link": 1.0,
    "reset": 1.5,
    "mend": 3.0,
    "pause": 1.0,
    "pause_leader": 0.7,
    "slow_disk": 0.8,
    "full_disk": 0.6,
    "break_sync": 0.3,
    "rot": 0.3,
    "lose_disk": 0.1,
    "kill": 1.5,
    "kill_leader": 1.0,
    "power": 2.0,
    "power_leader": 1.0,
    "power_all": 0.8,
    "power_majority": 0.5,
    "power_in_checkpoint": 1.0,
    "power_in_install": 1.0,
    "ambush": 2.0,
    "cut_short": 1.0,
    "half_told": 0.7,
    "there_and_back": 0.5,
    "mid_join": 0.5,
    "lossy": 0.5,
    "bad_page": 0.7,
    "lag": 1.0,
    "strand": 0.5,
    "coup": 0.5,
    "stop": 1.0,
    "long_entry": 1.0,
    "long_read": 0.5,
}
BETWEEN: Final = {  # faults that need a second machine
    "isolate", "isolate_leader", "split", "one_way", "deaf", "flap", "slow_link", "reset", "lossy", "half_told",
    "there_and_back", "mid_join", "lag", "strand", "coup", "ambush", "long_read",
}  # fmt: skip
FULL_LEFT_BYTES: Final = (0, 0, 32 << 10, 1 << 20)
HIT_STEPS: Final = 0.12  # share of the steps of updates that are hit
RATES: Final = (1.0, 2.0, 2.0, 4.0)  # faults a second
HISTORY_RATES: Final = (0.3, 0.7, 1.5)  # fewer, and the network is mended soon: members must get time to change
HIT_COPIES: Final = 0.3  # share of the joining members that are cut off while they copy the log


class Nemesis:
    """Draws and causes faults until stopped. It knows everything, so that it can aim."""

    def __init__(
        self, world: World, checker: Checker, rng: random.Random, *, aim: dict[str, float] | None = None
    ) -> None:
        self.world, self.checker, self.rng = world, checker, rng
        self.stopped = False
        weights = dict(aim or FAULTS)
        if aim is None:
            for name in weights:
                kept = 0.0 if rng.random() < 0.3 else rng.uniform(0.3, 2.0)
                weights[name] *= 1.0 if name == "mend" else kept
        self._names = [name for name, weight in weights.items() if weight > 0]
        self._weights = [weights[name] for name in self._names]
        self._rate = rng.choice(HISTORY_RATES if world.scenario.history else RATES)
        self._bad_pages = 0  # so many of the next pages that anybody receives have a wrong bit

    def damage_pages(self, patches: Patches) -> None:
        """Lets `bad_page` reach the pages that installs receive, until the patches are undone."""
        take = SlotPool.write

        def damaged(pool: SlotPool, ordinals: Any, received: memoryview) -> None:
            if self._bad_pages and len(received) and not self.stopped:
                self._bad_pages -= 1
                self.world.trace("a received page has a wrong bit")
                raw = bytearray(received)
                raw[self.rng.randrange(len(raw))] ^= 1 << self.rng.randrange(8)
                received = memoryview(raw)
            take(pool, ordinals, received)

        patches.set(SlotPool, "write", damaged)

    def start(self) -> None:
        self._later(self.rng.expovariate(self._rate), self._strike)

    def _strike(self) -> None:
        name = self.rng.choices(self._names, self._weights)[0]
        if len(self._here) > 1 or name not in BETWEEN:
            self.checker.counts["faults"] += 1
            getattr(self, "_" + name)()
            if self.world.scenario.history:
                self._later(self.rng.uniform(1.0, 2.0), self._mend)
        self._later(self.rng.expovariate(self._rate), self._strike)

    def _later(self, seconds: float, act: Callable[[], None]) -> None:
        self.world.after(seconds, lambda: None if self.stopped else act())

    def stop(self) -> None:
        """Everything that can be healed is healed."""
        self.stopped = True
        self.world.network.heal()
        for node in self.world.nodes.values():
            node.resume()
            node.free_disk()
            node.fast_disk()
        self.revive()

    def revive(self) -> None:
        """Starts what is down, as an operator would; nodes that can't come back are left."""
        for node in self.world.nodes.values():
            self._start(node)

    # ---------------------------------------------------------------- victims

    @property
    def _here(self) -> list[str]:
        """All machines, those that joined too."""
        return list(self.world.nodes)

    def _anyone(self) -> SimNode:
        return self.world.nodes[self.rng.choice(self._here)]

    def _leader(self) -> SimNode:
        leaders = [
            node for node in self.world.nodes.values() if node.replica is not None and node.replica.role == "leader"
        ]
        return self.rng.choice(leaders) if leaders else self._anyone()

    def _cut_off(self, group: list[str]) -> None:
        rest = [name for name in self._here if name not in group]
        self.world.trace(f"cut {'+'.join(group)} | {'+'.join(rest)}")
        for a in group:
            for b in rest:
                self.world.network.cut(a, b)
                self.world.network.cut(b, a)

    def _spare(self, node: SimNode) -> bool:
        """Whether one more node may be damaged for good. One without a disk is damaged enough."""
        return node.name not in self.checker.lost and self.checker.roster.may_lose(node.name)

    # ---------------------------------------------------------------- network

    def _isolate(self) -> None:
        self._cut_off([self._anyone().name])

    def _isolate_leader(self) -> None:
        self._cut_off([self._leader().name])

    def _split(self) -> None:
        names = self._here
        self.rng.shuffle(names)
        self._cut_off(names[: self.rng.randint(1, len(names) - 1)])

    def _one_way(self) -> None:
        a, b = self.rng.sample(self._here, 2)
        self.world.trace(f"cut {a} -> {b}")
        self.world.network.cut(a, b)

    def _deaf(self) -> None:
        """Cuts all links to the leader: followers store its entries, but it gets no acknowledgement."""
        leader = self._leader().name
        self.world.trace(f"cut all -> {leader}")
        for name in self._here:
            if name != leader:
                self.world.network.cut(name, leader)
        self._later(self.rng.uniform(1.0, 3.0), self._mend)

    def _flap(self) -> None:
        a, b = self.rng.sample(self._here, 2)
        self.world.trace(f"flap {a} -- {b}")
        at_s = 0.0
        for _ in range(self.rng.randint(2, 4)):
            for act in (self.world.network.cut, self.world.network.mend):
                at_s += self.rng.uniform(0.05, 0.4)
                self.world.after(at_s, lambda act=act: None if self.stopped else (act(a, b), act(b, a)))

    def _slow_link(self) -> None:
        a, b = self.rng.sample(self._here, 2)
        delay_s = self.rng.choice((0.02, 0.1, 0.4, 1.5))
        self.world.trace(f"slow {a} -> {b} {delay_s} s")
        self.world.network.delay(a, b, (delay_s / 2, delay_s))

    def _lossy(self) -> None:
        a, b = self.rng.sample(self._here, 2)
        share = self.rng.choice((0.05, 0.3))
        self.world.trace(f"lose {share:.0%} from {a} to {b}")
        self.world.network.lose(a, b, share)

    def _bad_page(self) -> None:
        self._bad_pages += self.rng.randint(1, 2)

    def _reset(self) -> None:
        a, b = self.rng.sample(self._here, 2)
        self.world.trace(f"reset {a} -- {b}")
        self.world.network.reset(a, b)

    def _mend(self) -> None:
        self.world.trace("mend the network")
        self.world.network.heal()

    def _lag(self) -> None:
        """One node is away for so long that it has to install; while it does, it may be hit again."""
        node = self._anyone()
        if node.leads:
            return
        self._cut_off([node.name])
        self._later(self.rng.uniform(1.0, 2.5), self._mend)
        if self.rng.random() < 0.5:
            self._later(self.rng.uniform(2.5, 3.0), lambda: self._down([node], self.rng.random() < 0.7))

    def _strand(self) -> None:
        """Isolates the leader with entries that no other node will ever have, for so long that it needs an install."""
        leader = self._leader().name
        self._cut_off([leader])
        self._later(self.rng.uniform(1.5, 3.5), self._mend)

    def _coup(self) -> None:
        """A leader goes; the next one is cut off as soon as it is elected, and those who voted for it start anew."""
        before = self._leader()
        self._down([before], self.rng.random() < 0.5)
        self._watch_election(before.name, 300)

    def _watch_election(self, before: str, tries: int) -> None:
        fresh = self.world.leader
        if tries == 0 or fresh is None or fresh.name == before:
            if tries:
                self._later(0.005, lambda: self._watch_election(before, tries - 1))
            return
        self._cut_off([fresh.name])
        for node in self.world.nodes.values():
            if node is not fresh and node.up:
                node.crash()
                self._later(self.rng.uniform(0.01, 0.2), lambda node=node: self._start(node))
        self._later(self.rng.uniform(0.5, 2.0), self._mend)

    # ---------------------------------------------------------------- processes

    def _pause(self) -> None:
        self._anyone().pause(self.rng.choice((0.2, 0.8, 2.0)))

    def _pause_leader(self) -> None:
        self._leader().pause(self.rng.choice((0.5, 1.0, 2.5)))

    def _kill(self) -> None:
        self._down([self._anyone()], False)

    def _kill_leader(self) -> None:
        self._down([self._leader()], False)

    def _power(self) -> None:
        self._down([self._anyone()], True)

    def _power_leader(self) -> None:
        self._down([self._leader()], True)

    def _power_all(self) -> None:
        self._down(list(self.world.nodes.values()), True)

    def _power_majority(self) -> None:
        names = self.rng.sample(self.world.names, len(self.world.names) // 2 + 1)
        self._down([self.world.nodes[name] for name in names], True)

    def _power_in_checkpoint(self) -> None:
        """The power goes while a checkpoint is written, or right after."""
        self._when(lambda node: node.checkpointer is not None and node.checkpointer.running, self._cut_power, 60, 0.005)

    def _power_in_install(self) -> None:
        """The power goes while a state is fetched from a peer, or right after."""
        self._when(lambda node: node.replica is not None and node.replica.installing, self._cut_power, 400, 0.01)

    def _ambush(self) -> None:
        """Forces an install, and interrupts it soon after one of the next verified pages. The receiver or the sender
        dies between two effects, their link breaks or falls silent, or the leader is lost."""
        kind = self.rng.choice(("receiver", "receiver", "receiver", "sender", "reset", "silence", "leader"))
        power, after = self.rng.random() < 0.4, self.rng.randint(0, 15)

        def strike(receiver: str, sender: str | None) -> None:
            if self.stopped:
                return
            self.checker.counts[f"ambush {kind}"] += 1
            victim = {"receiver": receiver, "sender": sender}.get(kind)
            if kind == "leader":
                self.world.after(0.0, self._kill_leader)
            elif victim in self.world.nodes:
                node = self.world.nodes[victim]
                node.crash(power=power, after_effects=after)
                self._later(self.rng.uniform(0.3, 1.2), lambda: self._start(node))
            elif sender is not None:
                self.world.after(0.0, lambda: self._break(receiver, sender, silence=kind == "silence"))

        self.checker.transfers.lie_in_wait(self.rng.randint(1, 6), strike)
        self._lag()

    def _break(self, one: str, other: str, *, silence: bool) -> None:
        network = self.world.network
        if silence:
            network.cut(other, one)
            self._later(self.rng.uniform(0.2, 1.5), lambda: network.mend(other, one))
        else:
            network.reset(one, other)

    def at_step(self) -> None:
        """A client begins or ends an update: now and then the leader, or everybody, goes during it."""
        if self.stopped or self.rng.random() > HIT_STEPS:
            return
        self.checker.counts["steps hit"] += 1
        if self.rng.random() < 0.2:
            self._later(self.rng.uniform(0.0, 0.02), self._power_all)
            return
        leader = self._leader()
        leader.crash(power=self.rng.random() < 0.5, after_effects=self.rng.randint(0, 15))
        self._later(self.rng.uniform(0.3, 1.2), lambda: self._start(leader))

    def at_join(self, node: SimNode) -> None:
        """A machine is about to be added: now and then it is cut off with only the beginning of the log, whose
        configurations are long outdated."""

        def is_behind(one: SimNode) -> bool:
            found = one.replica.configuration if one is node and one.replica is not None else None
            return found is not None and found.number < self.checker.roster.committed.number - 1

        def strike(_: list[SimNode]) -> None:
            self.checker.counts["copies hit"] += 1
            self._cut_off([node.name])
            if self.rng.random() < 0.3:
                self._later(0.1, lambda: self._down([node], False))
            self._later(self.rng.uniform(1.0, 1.5), self._mend)

        if not self.stopped and self.rng.random() < HIT_COPIES:
            self._when(is_behind, strike, 500, 0.002)

    def _when(
        self, busy: Callable[[SimNode], bool], strike: Callable[[list[SimNode]], None], tries: int, every_s: float
    ) -> None:
        """Strikes as soon as some nodes are busy with that."""
        if tries == 0:
            return
        victims = [node for node in self.world.nodes.values() if node.up and busy(node)]
        if victims:
            strike(victims)
        else:
            self._later(every_s, lambda: self._when(busy, strike, tries - 1, every_s))

    def _cut_power(self, victims: list[SimNode]) -> None:
        delay_s = self.rng.choice((0.0, 0.002, 0.01, 0.03, 0.1))
        self._later(delay_s, lambda: self._down([self.rng.choice(victims)], True))

    def _cut_short(self) -> None:
        """A node dies right before one of its next effects, wherever that is."""
        node = self._anyone()
        if node.up:
            node.crash(power=self.rng.random() < 0.7, after_effects=self.rng.randint(0, 12))
            self._later(self.rng.uniform(0.4, 1.5), lambda: self._start(node))

    def _half_told(self) -> None:
        """A leader that reaches one follower at once and the others late goes away, and that follower with it."""
        leader, network = self._leader(), self.world.network
        friend = self.rng.choice([name for name in self._here if name != leader.name])
        self.world.trace(f"{leader.name} reaches {friend} only in time")
        for name in self._here:
            if name not in (leader.name, friend):
                network.delay(leader.name, name, (0.1, 0.3))
                network.delay(name, leader.name, (0.4, 0.8))

        def tear() -> None:
            self._cut_off([friend])
            self._down([leader], self.rng.random() < 0.5)

        self._later(self.rng.uniform(0.4, 1.2), tear)

    def _there_and_back(self) -> None:
        """The leadership moves to another member and back, while a third one answers so late that what it acknowledges
        belongs to the term before."""
        leader, network = self._leader(), self.world.network
        others = [name for name in self._here if name != leader.name]
        if len(others) < 2:
            return
        other, late = self.rng.sample(others, 2)
        self.world.trace(f"{late} answers {leader.name} late, {other} is to lead for a while")
        network.delay(late, leader.name, (0.9, 1.2))
        network.delay(leader.name, late, (0.9, 1.2))

        def move(to: str) -> None:
            if (now := self.world.leader) is not None:
                now.call("moveLeader", {"id": to}, lambda answer: None)

        at_s = self.rng.uniform(0.1, 1.5)
        self._later(at_s, lambda: move(other))
        self._later(at_s + self.rng.uniform(0.1, 0.6), lambda: move(leader.name))
        self._later(3.0, self._mend)

    def _mid_join(self) -> None:
        """While a member joins, the leader is left with it and half of the voters, which are no majority; or the
        leadership moves, and the voters' disks are slower than that of the new member."""

        def joins(node: SimNode) -> bool:
            found = node.replica.configuration if node.leads else None
            return found is not None and found.joining is not None and bool(found.joining.incarnation)

        def strike(leaders: list[SimNode]) -> None:
            leader, found = leaders[0], leaders[0].replica.configuration
            self.checker.counts["joins hit"] += 1
            if self.rng.random() < 0.5:
                others = sorted(found.voters - {leader.name})
                friends = self.rng.sample(others, max(0, len(found.voters) // 2 - 1))
                self._cut_off([leader.name, found.joining.id, *friends])
                self._later(self.rng.uniform(1.0, 2.0), self._mend)
                return
            for node in [node for node in self.world.nodes.values() if node.name in found.voters]:
                node.slow_disk(0.2)
                self._later(1.0, node.fast_disk)
            leader.call("moveLeader", {"id": None}, lambda answer: None)

        self._when(joins, strike, 400, 0.005)

    def _long_entry(self) -> None:
        """The next entry takes long on every node, but not equally long."""
        seconds = self.rng.choice((0.1, 0.5, 1.2))
        for node in self.world.nodes.values():
            node.slow_entry(seconds * self.rng.uniform(0.5, 1.5))

    def _long_read(self) -> None:
        """A follower that lags asks for a read while the leader applies a long entry. The leader is deposed before it
        can answer."""
        leader, network = self._leader(), self.world.network
        others = [node for node in self.world.nodes.values() if node is not leader]
        follower = self.rng.choice(others)

        def write() -> None:
            leader.slow_entry(self.rng.uniform(1.0, 1.6))
            leader.call("postSession", {}, lambda answer: None)
            self._later(0.1, lambda: follower.call("listSpaces", {}, lambda answer: None))
            self._later(0.15, depose)

        def depose() -> None:
            for node in others:
                network.cut(leader.name, node.name)
            self._later(0.3, follower.fast_disk)
            self._later(self.rng.uniform(0.9, 1.3), self._mend)

        follower.slow_disk(1.0)
        leader.call("postSession", {}, lambda answer: None)
        self._later(0.05, write)

    def _down(self, victims: list[SimNode], power: bool) -> None:
        for node in victims:
            if node.up:
                node.crash(power=power)
            pause_s = self.rng.choice((0.05, 0.5, 1.5)) * self.rng.uniform(0.5, 1.5)
            self._later(pause_s, lambda node=node: self._start(node))

    def _start(self, node: SimNode) -> None:
        if node.name not in self.checker.lost:
            node.start()

    def _stop(self) -> None:
        """A planned restart."""
        node = self._anyone()
        if node.up:
            node.stop()
            self._later(self.rng.uniform(0.3, 1.5), lambda: self._start(node))

    # ---------------------------------------------------------------- disks

    def _slow_disk(self) -> None:
        node = self._anyone()
        node.slow_disk(self.rng.choice((0.05, 0.3, 1.0)))
        self._later(self.rng.uniform(0.5, 2.5), node.fast_disk)

    def _full_disk(self) -> None:
        """Others take all of the room at once. They can't take what a ballast has just given back as well: a node
        whose ballast is not whole is spared."""
        node = self._anyone()
        ballast = node.storage.stored.ballast if node.storage is not None else None
        if ballast is None or ballast.held_bytes < ballast.nbytes:
            return
        node.fill_disk(self.rng.choice(FULL_LEFT_BYTES))
        self._later(self.rng.choice((0.3, 1.0, 2.5)), node.free_disk)

    def _break_sync(self) -> None:
        """One fdatasync fails: the node must end itself at once, and come back with what was durable."""
        node = self._anyone()
        if node.up and self._spare(node):
            self.checker.excused.add(node.name)
            node.break_sync()
            self._later(self.rng.uniform(0.5, 2.0), lambda: self._start(node))

    def _rot(self) -> None:
        """Bits rot in the heap of one node; they show when it reads them again after a restart."""
        node = self._anyone()
        if node.up and self._spare(node):
            self.checker.rotten.add(node.name)
            self.checker.counts["rot"] += 1
            node.rot(self.rng, self.rng.choice(("/data/heap", "/data/heap", "/data/")))
            self._down([node], self.rng.random() < 0.5)

    def _lose_disk(self) -> None:
        node = self._anyone()
        if node.up and self.checker.floor and self._spare(node) and not self.checker.rotten:
            self.checker.roster.wipe(node)
            self.checker.roster.forbid_founding()
            self._later(self.rng.uniform(0.1, 1.0), node.start)
