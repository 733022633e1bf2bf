"""Operating system threads and simulated threads behave identically."""

import random

import pytest

from lastgood_server.chaos.sim.cluster.clock import NodeClock, Timeline
from lastgood_server.chaos.sim.cluster.life import Killed, Life
from lastgood_server.chaos.sim.cluster.threads import SimThreads
from lastgood_server.cluster.threads import Threads


class Sim:
    def __init__(self):
        self.timeline = Timeline()
        clock = NodeClock(self.timeline, origin_s=0.0, rate=1.0)
        self.life = Life("n1", self.timeline, clock, lambda: None)
        self.raised = []
        self.threads = SimThreads(self.life, random.Random(1), (0.0, 0.001), self.raised.append)

    def run(self, work):
        """`work()` in a thread, to its end."""
        done = []
        self.threads.spawn(lambda: done.append(work()), name="main")
        self.timeline.run_until(self.timeline.now + 60)
        if self.raised:
            raise self.raised[0]
        return done[0]


class Real:
    def __init__(self):
        self.threads = Threads()

    def run(self, work):
        return work()


@pytest.fixture(params=[Sim, Real], ids=["sim", "real"])
def world(request):
    return request.param()


def test_queue_delivers_in_order(world):
    threads, got = world.threads, []

    def work():
        queue = threads.queue()

        def take():
            while (item := queue.get()) is not None:
                got.append(item)

        thread = threads.spawn(take, name="taker")
        for item in (1, 2, 3, None):
            queue.put(item)
        thread.join()
        return got

    assert world.run(work) == [1, 2, 3]


def test_future_returns_raises_or_times_out(world):
    threads = world.threads

    def work():
        late, broken, never = threads.answer(), threads.answer(), threads.answer()
        threads.spawn(lambda: late.set_result(7), name="late")
        threads.spawn(lambda: broken.set_exception(KeyError("x")), name="broken")
        found = [late.result(5.0), late.done(), never.done()]
        with pytest.raises(KeyError):
            broken.result(5.0)
        with pytest.raises(TimeoutError):
            never.result(0.01)
        return found

    assert world.run(work) == [7, True, False]


def test_condition_is_reentrant_and_released_while_waiting(world):
    threads = world.threads

    def work():
        changed, state = threads.condition(), []

        def tell():
            with changed, changed:
                state.append("told")
                changed.notify_all()

        with changed:
            thread = threads.spawn(tell, name="teller")
            with changed:
                while not state:
                    changed.wait(5.0)
        thread.join()
        with changed:
            over = changed.wait(0.01)
        return state, over

    assert world.run(work) == (["told"], False)


def test_event_can_be_awaited_and_cleared(world):
    threads = world.threads

    def work():
        event = threads.event()
        first = event.wait(0.01)
        threads.spawn(event.set, name="setter")
        second = event.wait(5.0)
        event.clear()
        return first, second, event.is_set()

    assert world.run(work) == (False, True, False)


def test_lock_is_exclusive(world):
    threads = world.threads

    def work():
        lock, pause, order = threads.lock(), threads.event(), []

        def second():
            with lock:
                order.append("second")

        with lock:
            thread = threads.spawn(second, name="second")
            pause.wait(0.05)
            order.append("first")
        thread.join()
        return order

    assert world.run(work) == ["first", "second"]


def test_pool_with_one_worker_runs_jobs_in_order(world):
    threads = world.threads

    def work():
        pool, done, order = threads.pool(1, name="pool"), threads.answer(), []
        pool.submit(lambda: order.append(1))
        pool.submit(lambda: order.append(2))
        pool.submit(lambda: done.set_result(None))
        done.result(5.0)
        pool.shutdown(wait=True, cancel_futures=True)
        return order

    assert world.run(work) == [1, 2]


def test_pool_discards_jobs_after_shutdown(world):
    threads = world.threads

    def work():
        pool, done = threads.pool(1, name="pool"), threads.event()
        pool.shutdown()
        pool.submit(done.set)
        return done.wait(0.1)

    assert not world.run(work)


def test_each_thread_has_a_distinct_identity(world):
    threads = world.threads

    def work():
        other = threads.answer()
        threads.spawn(lambda: other.set_result(threads.here()), name="other")
        return other.result(5.0) == threads.here(), threads.here() == threads.here()

    assert world.run(work) == (False, True)


def test_threads_of_a_dead_process_unwind_and_do_nothing_more():
    sim = Sim()
    seen = []

    def work():
        try:
            sim.threads.event().wait(None)
        except Killed:
            seen.append("unwound")
            raise
        seen.append("went on")

    sim.threads.spawn(work, name="victim")
    sim.timeline.run_until(1.0)
    sim.life.end()
    sim.threads.end()
    sim.timeline.run_until(2.0)
    assert seen == ["unwound"] and sim.raised == []
    with pytest.raises(Killed):
        sim.threads.spawn(work, name="too late")


def test_uncaught_exception_is_reported():
    sim = Sim()
    sim.threads.spawn(lambda: 1 // 0, name="wrong")
    sim.timeline.run_until(1.0)
    assert [type(error) for error in sim.raised] == [ZeroDivisionError]
