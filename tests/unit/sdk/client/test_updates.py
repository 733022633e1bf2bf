"""Guards under every outcome of their block and every response of the cluster, and notifications of rollbacks."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

import lastgood
from lastgood.api.answers import RolledBack, Update, UpdatePart
from lastgood.client import updates
from lastgood.client.updates import Window
from lastgood.client.watch import rollbacks
from lastgood.process.background import BackgroundTasks
from tests.unit.sdk.conftest import QUICK
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.fake_node import FakeNode
from tests.unit.sdk.turns import turned

LONG_S = 60.0


class Bad(Exception):
    """What a new version raises."""


async def test_successful_block_is_confirmed(store: lastgood.Store, room: lastgood.Space) -> None:
    await room.write(0, b"good")
    async with room.guard("v2", deadline_s=LONG_S) as update:
        assert (update.state, update.update.label) == ("open", "v2")
        await room.write(0, b"new!")
    assert update.state == "confirmed"
    assert await room.read() == b"new!"
    (known,) = await store.updates.list(space="room")
    assert (known, await store.updates.get(update.id)) == (update.update, update.update)


async def test_exception_rolls_back_before_it_propagates(cluster: FakeCluster, room: lastgood.Space) -> None:
    await room.write(0, b"good")
    bad, epoch = Bad("health check is red"), room.epoch
    with pytest.raises(Bad) as raised:
        async with room.guard("v2", deadline_s=LONG_S) as update:
            await room.write(0, b"bad!")
            raise bad
    assert raised.value is bad and not hasattr(bad, "__notes__")
    assert (update.state, update.update.reason) == ("aborted", "Bad: health check is red")
    assert cluster.spaces["room"].content == b"good"
    assert room.epoch == epoch + 1
    await room.write(0, b"next")  # the handle goes on


async def test_cancelled_block_is_rolled_back(cluster: FakeCluster, room: lastgood.Space) -> None:
    await room.write(0, b"good")
    inside = asyncio.Event()

    async def work() -> None:
        async with room.guard("v2", deadline_s=LONG_S):
            await room.write(0, b"bad!")
            inside.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await inside.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert cluster.spaces["room"].content == b"good", "gone back before the cancellation went on"
    assert cluster.updates[0]["reason"] == "interrupted"


async def test_abort_continues_in_the_background_after_a_second_cancellation(
    cluster: FakeCluster, room: lastgood.Space
) -> None:
    await room.write(0, b"good")
    inside = asyncio.Event()

    async def work() -> None:
        async with room.guard("v2", deadline_s=LONG_S):
            inside.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await inside.wait()
    cluster.refuse = ["no_leader"]  # the way back is turned away once, and asked for again
    task.cancel()
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    async with asyncio.timeout(10):
        await room.store.background.close(LONG_S)
    assert cluster.updates[0]["state"] == "aborted"


@pytest.mark.parametrize("turns", range(0, 40, 3))
async def test_cancellation_during_entry_leaves_no_update_open(
    cluster: FakeCluster, room: lastgood.Space, turns: int
) -> None:
    await room.write(0, b"good")

    async def deploy() -> None:
        async with room.guard("v2", deadline_s=LONG_S):
            await asyncio.Event().wait()

    task = asyncio.create_task(deploy())
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await room.store.background.close(LONG_S)
    assert all(update["state"] != "open" for update in cluster.updates)
    await room.resync()
    await room.write(0, b"next")


async def test_successful_block_is_confirmed_despite_cancellation_during_exit(
    cluster: FakeCluster, nodes: list[FakeNode]
) -> None:
    async with lastgood.connect(cluster.urls, timing=QUICK) as store:
        room = await store.space("room", create=True)

        async def deploy() -> None:
            async with room.guard("v2", deadline_s=LONG_S):
                await room.write(0, b"new!")
                asyncio.get_running_loop().call_soon(task.cancel)

        task = asyncio.create_task(deploy())
        with pytest.raises(asyncio.CancelledError):
            await task
        assert cluster.updates[0]["state"] == "open"
    assert cluster.updates[0]["state"] == "confirmed", "the client sees to it before it closes"
    assert cluster.spaces["room"].content == b"new!"


async def test_expired_update_raises_update_rolled_back(cluster: FakeCluster, room: lastgood.Space) -> None:
    await room.write(0, b"good")
    with pytest.raises(lastgood.UpdateRolledBack, match="was not confirmed in time: room rolled back") as late:
        async with room.guard("v2", deadline_s=LONG_S) as update:
            await room.write(0, b"bad!")
            cluster.expire(update.id)
    assert late.value.update.state == update.state == "expired"
    assert room.epoch == cluster.spaces["room"].epoch
    await room.write(0, b"next")


@pytest.mark.parametrize(("reason", "told"), [("operator", r"was aborted \(operator\): "), (None, "was aborted: ")])
async def test_abort_by_another_client_raises_update_rolled_back(
    store: lastgood.Store, room: lastgood.Space, reason: str | None, told: str
) -> None:
    with pytest.raises(lastgood.UpdateRolledBack, match=told):
        async with room.guard("v2", deadline_s=LONG_S) as update:
            await store.updates.abort(update.id, reason)


async def test_write_after_expiry_raises_update_rolled_back(cluster: FakeCluster, room: lastgood.Space) -> None:
    with pytest.raises(lastgood.UpdateRolledBack) as late:
        async with room.guard("v2", deadline_s=LONG_S) as update:
            cluster.expire(update.id)
            await room.write(0, b"late")
    assert isinstance(late.value.__cause__, lastgood.StaleEpoch)
    assert room.epoch == cluster.spaces["room"].epoch


async def test_a_block_that_waits_at_the_deadline_is_interrupted(cluster: FakeCluster, room: lastgood.Space) -> None:
    await room.write(0, b"good")
    with pytest.raises(lastgood.UpdateRolledBack) as late:
        async with room.guard("v2", deadline_s=0.02):
            await room.write(0, b"bad!")
            await asyncio.Event().wait()
    assert isinstance(late.value.__cause__, TimeoutError)
    assert cluster.spaces["room"].content == b"good"


async def test_exception_after_expiry_propagates_unchanged(cluster: FakeCluster, room: lastgood.Space) -> None:
    with pytest.raises(Bad):
        async with room.guard("v2", deadline_s=LONG_S) as update:
            cluster.expire(update.id)
            raise Bad
    assert update.state == "expired" and room.epoch == cluster.spaces["room"].epoch


async def test_exception_after_confirmation_gets_a_note(store: lastgood.Store, room: lastgood.Space) -> None:
    with pytest.raises(Bad) as raised:
        async with room.guard("v2", deadline_s=LONG_S) as update:
            await store.updates.confirm(update.id)
            raise Bad
    assert "had been confirmed before" in raised.value.__notes__[0]


@pytest.mark.usefixtures("steady_clock")
async def test_block_in_an_abandoned_generator_is_rolled_back(cluster: FakeCluster, room: lastgood.Space) -> None:
    """As that of a response whose reader has gone. Its task lives on, also at the deadline."""
    await room.write(0, b"good")

    async def parts() -> AsyncGenerator[int]:
        async with room.guard("v2", deadline_s=0.2):
            await room.write(0, b"bad!")
            yield 1

    answer = parts()
    assert await anext(answer) == 1
    await answer.aclose()
    await asyncio.sleep(0.3)
    assert cluster.spaces["room"].content == b"good"


async def test_second_guard_on_a_space_is_rejected(room: lastgood.Space) -> None:
    async with room.guard("v2", deadline_s=LONG_S):
        with pytest.raises(lastgood.UpdateInProgress):
            async with room.guard("v3", deadline_s=LONG_S):
                pass


async def test_entering_requires_the_current_epoch(store: lastgood.Store, room: lastgood.Space) -> None:
    await (await store.space("room")).rollback(lvc=0)
    guard = room.guard("v2", deadline_s=LONG_S)
    with pytest.raises(lastgood.StaleEpoch):
        await guard.__aenter__()
    await room.resync()
    async with guard:
        pass


async def test_guard_covers_named_spaces_or_a_prefix(
    store: lastgood.Store, room: lastgood.Space, cluster: FakeCluster
) -> None:
    other = await store.space("other", create=True)
    await store.space("third", create=True)
    await room.write(0, b"good")
    with pytest.raises(Bad):
        async with store.guard([room, other, "third"], label="v2", deadline_s=LONG_S) as update:
            assert [part.space for part in update.update.spaces] == ["room", "other", "third"]
            await room.write(0, b"bad!")
            raise Bad
    assert [handle.epoch for handle in (room, other)] == [cluster.spaces[n].epoch for n in ("room", "other")]
    assert cluster.spaces["room"].content == b"good"
    async with store.guard(all=True, label="v3", deadline_s=LONG_S) as update:
        assert len(update.update.spaces) == 3
    with pytest.raises(ValueError, match="spaces or a prefix"):
        store.guard(label="v4", deadline_s=LONG_S)


async def test_stale_handle_stays_stale_after_its_guard_rolls_back(
    store: lastgood.Store, room: lastgood.Space, cluster: FakeCluster
) -> None:
    await room.write(0, b"good")
    good = await room.snapshot()
    await room.write(0, b"bad!")
    await (await store.space("room")).rollback(good)
    for _ in range(2):  # a program that tries again
        with pytest.raises(lastgood.StaleEpoch):
            async with store.guard([room], label="v2", deadline_s=LONG_S):
                await room.write(0, b"bad!")
    assert cluster.spaces["room"].content == b"good"


async def test_closing_a_generator_does_not_wait_for_its_update_to_end(room: lastgood.Space) -> None:
    async def generator() -> Any:
        async with room.guard("v2", deadline_s=LONG_S) as update:
            yield update

    running = generator()
    update = await running.__anext__()
    await running.aclose()
    assert update.state == "open"


# ------------------------------------------------------------------ answers that leave it open


def an_update(state: str) -> Update:
    back = RolledBack(9, 8, 7, 6, 1, 2, 1, True) if state in ("expired", "aborted") else None
    return Update(4, "v2", state, "", "", [UpdatePart("room", 5, 1, back)], reason="red")


class Scripted:
    """A store whose updates answer by a script, one entry a call."""

    def __init__(self, *script: Any) -> None:
        self.asked: list[str] = []
        self._script = list(script)
        self.background = BackgroundTasks()
        self.updates = SimpleNamespace(**{op: self._answering(op) for op in ("open", "confirm", "abort", "get")})

    def _answering(self, op: str) -> Callable[..., Awaitable[Update]]:
        async def answer(*_: Any) -> Update:
            self.asked.append(op)
            found = self._script.pop(0)
            if isinstance(found, Exception):
                raise found
            assert isinstance(found, Update)
            return found

        return answer


async def window_of(store: Scripted, deadline_s: float = LONG_S) -> Window:
    handle = SimpleNamespace(name="room", uid=5, epoch=7)

    async def ask() -> Update:
        return an_update("open")

    window = Window(store, [handle], lambda: ask, deadline_s)  # type: ignore[arg-type, list-item]
    await window.open()
    return window


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(updates, "RETRY_DELAY_MIN_S", 0.0)
    monkeypatch.setattr(updates, "RETRY_DELAY_MAX_S", 0.0)


OPEN = [
    lastgood.UnknownOutcome("?"),
    lastgood.Unavailable("nobody"),
    lastgood.NoLeader("none"),
    lastgood.RateLimited(""),
]


async def test_confirmation_is_retried_until_its_outcome_is_known() -> None:
    store = Scripted(*OPEN, an_update("confirmed"))
    window = await window_of(store)
    await window.finish(None)
    assert store.asked == ["confirm"] * 5 and window.known.state == "confirmed"


async def test_retried_confirmation_detects_expiry() -> None:
    store = Scripted(OPEN[0], lastgood.Conflict("expired"), OPEN[1], an_update("expired"))
    window = await window_of(store)
    with pytest.raises(lastgood.UpdateRolledBack):
        await window.finish(None)
    assert store.asked == ["confirm", "confirm", "get", "get"]
    assert window._handles[0].epoch == 8


async def test_update_opened_with_unknown_outcome_is_confirmed_in_the_background() -> None:
    store = Scripted(OPEN[0], *OPEN, an_update("open"), OPEN[0], an_update("confirmed"))
    window = Window(store, [], lambda: store.updates.open, LONG_S)  # type: ignore[arg-type]
    with pytest.raises(lastgood.UnknownOutcome):
        await window.open()
    await store.background.close(LONG_S)
    assert store.asked == ["open"] * 6 + ["confirm"] * 2


async def test_unknown_outcome_is_reported_after_the_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(updates, "OUTCOME_GRACE_S", -1.0)
    window = await window_of(Scripted(OPEN[0], OPEN[0]), deadline_s=0.0)
    with pytest.raises(lastgood.UnknownOutcome, match="update 4"):
        await window.finish(None)
    bad = Bad()
    await window.finish(bad)
    assert "could not be aborted and will be rolled back at its deadline" in bad.__notes__[0]


async def test_permanent_refusal_is_not_retried() -> None:
    store = Scripted(lastgood.Forbidden("no"))
    with pytest.raises(lastgood.Forbidden):
        await (await window_of(store)).finish(None)
    assert store.asked == ["confirm"]


# ------------------------------------------------------------------ watching, and bringing clients back in line


async def test_each_rollback_after_the_handles_epoch_is_reported_once(
    cluster: FakeCluster, room: lastgood.Space
) -> None:
    uid = room.uid
    cluster.events = [
        turned(1, uid, uid),
        turned(2, uid + 1, uid),
        turned(3, uid + 1, 99),
        turned(4, uid + 2, uid, "other"),
    ]
    seen = []
    async for found in room.rollbacks():
        seen.append(found)
        if len(seen) == 1:
            cluster.drop_after = 1  # the connection breaks: nothing twice, nothing left out
            cluster.events.append(turned(5, uid + 2, uid))
        else:
            break
    assert [(one.epoch, one.seq, one.update, one.reason, one.space) for one in seen] == [
        (uid + 1, 2, 4, "red", "room"),
        (uid + 2, 5, 4, "red", "room"),
    ]
    assert room.epoch == uid, "the handle follows on purpose only"


async def test_slow_watcher_resumes_from_the_retained_events(
    room: lastgood.Space, monkeypatch: pytest.MonkeyPatch
) -> None:
    feeds = [[turned(1, room.uid + 1, room.uid), lastgood.Gone("dropped")], [turned(9, room.uid + 3, room.uid)]]
    asked: list[int | None] = []

    async def events(*, after: int | None = None, **_: Any) -> Any:
        asked.append(after)
        for event in feeds[len(asked) - 1]:
            if isinstance(event, Exception):
                raise event
            yield lastgood.api.answers.event_of(event)

    monkeypatch.setattr(room.store, "events", events)
    watching = room.rollbacks()
    assert [(await watching.__anext__()).epoch - room.uid for _ in range(2)] == [1, 3]
    assert asked == [0, 0]


@pytest.mark.parametrize("late", [False, True])
async def test_rollback_with_an_evicted_event_is_detected_by_its_epoch(
    cluster: FakeCluster, room: lastgood.Space, monkeypatch: pytest.MonkeyPatch, late: bool
) -> None:
    monkeypatch.setattr(rollbacks, "EVENT_GRACE_S", LONG_S if late else 0.01)
    await (await room.store.space("room")).rollback(lvc=0)
    watching = room.rollbacks()
    found = asyncio.ensure_future(anext(watching))
    if late:  # the event is there, and the asked node is only a little behind
        cluster.events.append(turned(1, room.epoch + 1, room.uid))
    assert ((await found).epoch, found.result().seq) == (room.epoch + 1, 1 if late else 0)
    then = len(cluster.events) + 1
    cluster.events.append(turned(then, room.epoch + 2, room.uid))
    assert (await anext(watching)).seq == then, "and it goes on, telling of nothing twice"


async def test_audience_tracks_the_clients_that_are_behind() -> None:
    audience: lastgood.Audience[str] = lastgood.Audience(7)
    for player in ("ann", "bob", "cy"):
        assert audience.join(player)
    assert await audience.settled(0) == (7, 3, 0) and audience.resync.whole
    assert audience.turn(8) == ["ann", "bob", "cy"]
    assert not audience.join("dot", 7), "came with the state of before"
    assert audience.resynced("ann", 8) and not audience.resynced("bob", 7) and not audience.resynced("eve", 8)
    assert await audience.settled(0) == lastgood.Resynced(8, 4, 3)
    waiting = asyncio.create_task(audience.settled())
    await asyncio.sleep(0)
    audience.resynced("bob", 8)
    audience.leave("cy")
    assert audience.turn(9) == ["dot", "ann", "bob"], "a second rollback before the first was through"
    for player in ("ann", "bob", "dot"):
        assert not waiting.done()
        audience.resynced(player, 9)
    assert (await waiting).whole
    assert audience.turn(8) == [] and audience.epoch == 9
    audience.leave("cy")
    assert (len(audience), audience.behind) == (3, [])


class Wordless(Exception):
    def __str__(self) -> str:
        raise AttributeError("message")


@pytest.mark.parametrize(
    ("error", "reason"),
    [(Bad("no file caf\udce9"), r"Bad: no file caf\udce9"), (Wordless(), "Wordless")],
    ids=["a name that is not UTF-8", "no text"],
)
async def test_block_is_rolled_back_even_if_its_error_cannot_be_formatted(
    room: lastgood.Space, error: Exception, reason: str
) -> None:
    await room.write(0, b"good")
    with pytest.raises(type(error)):
        async with room.guard("v2", deadline_s=LONG_S) as update:
            await room.write(0, b"bad!")
            raise error
    assert (update.state, update.update.reason, await room.read()) == ("aborted", reason, b"good")


async def test_confirmed_update_raises_timeout_error_at_the_deadline(room: lastgood.Space) -> None:
    with pytest.raises(TimeoutError, match="had been confirmed before"):
        async with room.guard("v2", deadline_s=LONG_S) as update:
            await room.write(0, b"new!")
            await room.store.updates.confirm(update.id)
            assert update._timeout is not None
            update._timeout.reschedule(0)  # the deadline comes
            await asyncio.Event().wait()
    assert (update.state, await room.read()) == ("confirmed", b"new!")
