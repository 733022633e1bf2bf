"""The simulated event loop and network: virtual time, paused and killed processes, and connection faults."""

import asyncio
import inspect
import random

import pytest

from lastgood_server.chaos.sim.cluster.clock import READS_PER_EVENT_MAX, BusyLoopDetected, NodeClock, Timeline
from lastgood_server.chaos.sim.cluster.life import Killed, Life
from lastgood_server.chaos.sim.cluster.loop import NodeLoop
from lastgood_server.chaos.sim.cluster.network import SimNetwork
from lastgood_server.chaos.sim.cluster.sockets import SimSockets
from lastgood_server.chaos.sim.cluster.threads import SimThreads


class Place:
    """Two processes on one network, without nodes in them."""

    def __init__(self, names=("a", "b")):
        self.timeline = Timeline()
        self.network = SimNetwork(self.timeline, random.Random(1), (0.001, 0.002))
        self.raised = []
        self.lives, self.loops = {}, {}
        for name in names:
            self.begin(name)

    def begin(self, name, rate=1.0):
        life = Life(name, self.timeline, NodeClock(self.timeline, origin_s=5.0, rate=rate), lambda: None)
        loop = life.loop = NodeLoop(life, self.network)
        loop.failed = self.raised.append
        self.lives[name], self.loops[name] = life, loop
        return life

    def run(self, seconds):
        self.timeline.run_until(self.timeline.now + seconds)
        if self.raised:
            raise self.raised[0]

    def do(self, name, work, seconds=30.0):
        """What the coroutine `work` returns, on that node's loop."""
        task = []
        self.lives[name].after(0.0, lambda: task.append(self.loops[name].create_task(work)))
        self.run(seconds)
        return task[0].result()


class Talker(asyncio.Protocol):
    def __init__(self):
        self.got, self.ended, self.transport = b"", None, None

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.got += data

    def connection_lost(self, exc):
        self.ended = "reset" if exc else "closed"


def joined(place):
    """A connection from a to b: (a's protocol, b's protocols as they come)."""
    accepted = []

    def accept():
        accepted.append(Talker())
        return accepted[-1]

    async def listen():
        await asyncio.get_running_loop().create_server(accept, "b", 1)

    async def dial():
        _, protocol = await asyncio.get_running_loop().create_connection(Talker, "b", 1)
        return protocol

    place.do("b", listen(), 0.1)
    return place.do("a", dial(), 1.0), accepted


def test_asyncio_runs_in_virtual_time():
    place = Place()

    async def work():
        loop = asyncio.get_running_loop()
        started = loop.time()
        await asyncio.gather(asyncio.sleep(2), asyncio.sleep(3))
        try:
            async with asyncio.timeout(1):
                await loop.create_future()
        except TimeoutError:
            return loop.time() - started
        return None

    assert place.do("a", work()) == pytest.approx(4.0, abs=0.01)


def test_fast_clock_fires_timers_early():
    place = Place(())
    place.begin("fast", rate=1.05)

    async def work():
        await asyncio.sleep(10.5)
        return place.timeline.now

    assert place.do("fast", work()) == pytest.approx(10.0, abs=0.01)


def test_resumed_process_runs_overdue_callbacks():
    place, seen = Place(), []
    life = place.lives["a"]
    life.after(1.0, lambda: seen.append(("one", place.timeline.now)))
    life.after(2.0, lambda: seen.append(("two", place.timeline.now)))
    place.run(0.5)
    life.paused = True
    place.run(5.0)
    assert seen == []
    life.resume()
    place.run(1.0)
    assert seen == [("one", 5.5), ("two", 5.5)]


def test_killed_process_only_unwinds_its_coroutines():
    place, seen = Place(), []

    async def work():
        try:
            await asyncio.sleep(1)
            seen.append("went on")
        finally:
            seen.append("unwound")
            await asyncio.sleep(1)
            seen.append("went on")

    life, loop = place.lives["a"], place.loops["a"]
    life.after(0.0, lambda: loop.create_task(work()))
    place.run(0.5)
    life.end()
    loop.end()
    place.run(5.0)
    assert seen == ["unwound"]


def test_killed_process_also_unwinds_the_tasks_that_its_cleanup_starts():
    place, cleanup = Place(), asyncio.sleep(1)

    async def work():
        try:
            await asyncio.sleep(1)
        finally:
            await asyncio.gather(cleanup)

    life, loop = place.lives["a"], place.loops["a"]
    life.after(0.0, lambda: loop.create_task(work()))
    place.run(0.5)
    life.end()
    loop.end()
    assert inspect.getcoroutinestate(cleanup) == inspect.CORO_CLOSED


def test_process_is_killed_before_chosen_side_effect():
    place = Place()
    life, deaths = place.lives["a"], []
    life._die = lambda: deaths.append(place.timeline.now)
    life.effects_left = 2
    life.effect()
    life.effect()
    with pytest.raises(Killed):
        life.effect()
    assert len(deaths) == 1


def test_cut_delays_bytes_in_one_direction_and_preserves_order():
    place = Place()
    mine, theirs = joined(place)
    mine.transport.write(b"one ")
    place.run(0.1)
    place.network.cut("a", "b")
    mine.transport.writelines([b"two ", b"three"])
    theirs[0].transport.write(b"back")
    place.run(5.0)
    assert (theirs[0].got, mine.got) == (b"one ", b"back"), "a cut has one direction"
    place.network.heal()
    place.run(1.0)
    assert theirs[0].got == b"one two three"
    mine.transport.close()
    place.run(1.0)
    assert theirs[0].ended == "closed" and mine.ended == "closed"


def test_packet_loss_delays_bytes_without_losing_them():
    place = Place()
    mine, theirs = joined(place)
    place.network.lose("a", "b", 0.9)
    mine.transport.write(b"x" * 10)
    mine.transport.write(b"y" * 10)
    place.run(0.15)
    late = theirs[0].got
    place.run(60.0)
    assert theirs[0].got == b"x" * 10 + b"y" * 10 and late == b""


def test_old_connection_delivers_after_new_one_opens():
    place = Place()
    mine, theirs = joined(place)
    place.network.delay("a", "b", (1.0, 1.0))
    mine.transport.write(b"old")
    place.network.heal()
    mine.transport._end.receive_reset()  # one end gives it up, the other has not heard yet

    async def again():
        _, protocol = await asyncio.get_running_loop().create_connection(Talker, "b", 1)
        protocol.transport.write(b"new")

    place.do("a", again(), 0.5)
    assert (theirs[1].got, theirs[0].got) == (b"new", b"")
    place.run(2.0)
    assert theirs[0].got == b"old"


def test_reset_reaches_both_ends():
    place = Place()
    mine, theirs = joined(place)
    place.network.reset("a", "b")
    place.run(1.0)
    assert (mine.ended, theirs[0].ended) == ("reset", "reset")


def test_kill_closes_connections_but_power_cut_does_not():
    for power in (False, True):
        place = Place()
        mine, theirs = joined(place)
        assert theirs
        place.lives["b"].end()
        place.network.gone(place.lives["b"], power=power)
        if power:
            place.network.off.add("b")
        place.run(3.0)
        assert mine.ended == (None if power else "closed")
        mine.transport.write(b"anybody there")
        place.run(3.0)
        assert mine.ended == (None if power else "closed")
        place.network.power_back("b")
        place.run(3.0)
        assert mine.ended == ("reset" if power else "closed"), "a machine that came back knows nothing of it"


def test_connection_without_listener_is_refused():
    place = Place()

    async def dial():
        await asyncio.get_running_loop().create_connection(Talker, "b", 9)

    with pytest.raises(ConnectionRefusedError):
        place.do("a", dial(), 1.0)


def test_blocking_sockets_send_wait_and_time_out():
    place = Place()
    threads = {
        name: SimThreads(life, random.Random(2), (0.0, 0.001), place.raised.append)
        for name, life in place.lives.items()
    }
    seen = []

    def serve():
        listener = SimSockets(threads["b"], place.network, place.lives["b"]).listen(("b", 7))
        sock, address = listener.accept()
        sock.settimeout(1.0)
        view = memoryview(bytearray(300_000))
        got = sock.recv_into(view, 0, 0x100)  # MSG_WAITALL
        sock.sendmsg([memoryview(b"ok"), memoryview(b"!")])
        seen.append((address[0], got, bytes(view[:3])))
        with pytest.raises(BlockingIOError):
            sock.recv_into(view, 0, 0x100)
        sock.close()

    def call():
        sockets = SimSockets(threads["a"], place.network, place.lives["a"])
        with pytest.raises(ConnectionRefusedError):
            sockets.connect(("b", 8), timeout_s=1.0)
        sock = sockets.connect(("b", 7), timeout_s=1.0)
        sock.send(b"abc" * 100_000)
        view = memoryview(bytearray(10))
        seen.append(sock.recv_into(view))
        seen.append(sock.recv_into(view))  # closed after its time-out
        place.network.cut("a", "b")
        with pytest.raises(TimeoutError):
            sockets.connect(("b", 7), timeout_s=0.5)
        seen.append("done")

    threads["b"].spawn(serve, name="serve")
    place.run(0.1)
    threads["a"].spawn(call, name="call")
    place.run(10.0)
    assert seen == [("a", 300_000, b"abc"), 3, 0, "done"]


def test_clock_is_monotonic_and_detects_busy_loops() -> None:
    timeline = Timeline()
    clock = NodeClock(timeline, origin_s=5.0, rate=0.95)
    looks: list[float] = []

    def look() -> None:
        looks.extend(clock.monotonic() for _ in range(100))

    for number in range(20):
        timeline.after(number * 0.0001, look)
    timeline.run_until(1.0)
    assert looks == sorted(looks)
    with pytest.raises(BusyLoopDetected):
        for _ in range(READS_PER_EVENT_MAX + 1):
            clock.monotonic()


def test_time_skips_ahead_only_if_no_event_intervenes() -> None:
    timeline = Timeline()
    seen: list[tuple[str, float, bool]] = []

    def look(name: str) -> None:
        leapt = timeline.leap(0.25)
        seen.append((name, timeline.now, leapt))

    for at_s, name in ((1.0, "free"), (2.0, "next is near"), (2.25, "next is at once"), (2.25, "stop is near")):
        timeline.after(at_s, look, name)
    timeline.run_until(2.375)
    assert seen == [
        ("free", 1.25, True), ("next is near", 2.0, False), ("next is at once", 2.25, False),
        ("stop is near", 2.25, False),
    ]  # fmt: skip
    assert timeline.now == 2.375
