"""The guards, rollbacks and takeovers of a lock's former holder must not undo the work of its successor."""

import os
import subprocess
import sys
from contextlib import suppress

import pytest

import lastgood
import lastgood.sync

pytestmark = pytest.mark.cluster


@pytest.fixture(params=["cluster", pytest.param("fleet", marks=pytest.mark.slow)])
def urls(request, running):
    return running.endpoints if request.param == "cluster" else request.getfixturevalue("fleet_urls")


@pytest.fixture
def name() -> str:
    return f"match-{os.urandom(6).hex()}"


@pytest.fixture
def former(urls, name):
    with lastgood.sync.connect(urls) as store:
        store.put(name, {"by": "nobody"})
        yield store


@pytest.fixture
def successor(urls):
    with lastgood.sync.connect(urls) as store:
        yield store


def stop_heartbeats(store, name):
    """Keeps the holder from learning of the loss, so that only the nodes can refuse it."""

    async def stop():
        for lease in (await store._wrapped.home(name))._lock_keeper._leases.values():
            for task in lease.tasks:
                task.cancel()

    store._worker.run(stop)


# It runs in its own process, because a process cannot write while the block of a guard that was rolled back runs.
SUCCESSOR = """
import contextlib, sys, lastgood.sync
handover, name, *urls = sys.argv[1:]
with lastgood.sync.connect(urls) as store, contextlib.ExitStack() as stack:
    if handover == "lock":
        store.unlock(name)
        match = stack.enter_context(store.lock(name)).space()
    else:
        match = store.space(name)
        match.take_over()
    match.change(lambda state: state.update(by="successor", after=state["by"]))
"""
GUARDS = {
    "handle": lambda store, handle: handle.guard("step", 60),
    "names": lambda store, handle: store.guard([handle.name], label="step", deadline_s=60),
    "prefix": lambda store, handle: store.guard(prefix=handle.name, label="step", deadline_s=60),
}


@pytest.mark.parametrize("kind", GUARDS)
@pytest.mark.parametrize("handover", ["lock", "take_over"])
def test_guard_of_a_former_holder_is_rolled_back_before_its_successor_starts(former, urls, name, kind, handover):
    if former._wrapped._fleet and kind == "prefix":
        with former.lock(name) as lock, pytest.raises(ValueError, match="name its spaces instead"):
            enter(GUARDS[kind](former, lock.space()))
        return
    if former._wrapped._fleet and (kind, handover) == ("names", "take_over"):
        pytest.skip("a handover does not end this guard of a fleet")

    with (
        suppress(lastgood.LockLost, ZeroDivisionError),
        former.lock(name) as lock,
        GUARDS[kind](former, lock.space()),
    ):
        former.put(name, {"by": "former"})
        subprocess.run([sys.executable, "-c", SUCCESSOR, handover, name, *urls], check=False, timeout=60)
        raise ZeroDivisionError
    assert former.get(name) == {"by": "successor", "after": "nobody"}


def test_handover_keeps_a_guard_that_was_opened_outside_the_lock(former, name):
    with former.guard(prefix=name, label="deploy", deadline_s=60):
        for turn in range(2):
            with former.lock(name) as lock:
                lock.space().put({"turn": turn})
    assert former.get(name) == {"turn": 1}


def enter(guard):
    with guard:
        pass


CALLS = {
    "rollback": lambda store, handle: handle.rollback("before"),
    "take_over": lambda store, handle: handle.take_over(),
    "leave": lambda store, handle: handle.take_over(leave=True),
    "guard": lambda store, handle: enter(GUARDS["handle"](store, handle)),
    "guard by name": lambda store, handle: enter(GUARDS["names"](store, handle)),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_nodes_refuse_a_holder_that_has_not_been_told(former, successor, name, call):
    with pytest.raises(lastgood.LockLost) as raised, former.lock(name) as lock:
        handle = lock.space()
        handle.snapshot(label="before")
        stop_heartbeats(former, name)
        successor.unlock(name)
        call(former, handle)
    assert raised.value.__cause__.extra["lost_token"] == lock.token


def test_current_holder_rolls_back_and_takes_over(former, name):
    with suppress(lastgood.LockLost), former.lock(name) as lock:  # the takeover breaks the lock
        handle = lock.space()
        handle.snapshot(label="before")
        handle.put({"by": "former"})
        handle.rollback("before")
        handle.take_over()
    assert (former.get(name), bool(former.space_info(name).owner)) == ({"by": "nobody"}, True)


@pytest.mark.parametrize("scope", ["names", "prefix"])
def test_client_refuses_a_rollback_of_many_spaces_once_the_lock_is_lost(former, name, scope):
    former.snapshot_many(prefix=name, label=name)
    former.put(name, {"by": "successor"})
    with pytest.raises(lastgood.LockLost), former.lock(name) as lock:
        lock._wrapped._held.mark_lost("it was broken")
        former.rollback(to=name, **{scope: [name] if scope == "names" else name})
    assert former.get(name) == {"by": "successor"}
