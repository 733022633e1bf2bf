"""Forwarding to the leader: separate links by request size, limits, leader changes and broken connections."""

import asyncio
from typing import Any

import msgspec
import pytest
from aiohttp import WSMsgType, web

from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.service.peers import forward
from lastgood_server.cluster.service.peers.forward import (
    LARGE_LINK_PING_INTERVAL_S,
    LINK_PING_INTERVAL_S,
    MESSAGE_BYTES_MAX,
    Forwarder,
)

pytestmark = pytest.mark.usefixtures("steady_clock")


class Leader:
    """A stream that answers every request with its size, or breaks the connection when it is told to."""

    def __init__(self) -> None:
        self.sockets: list[web.WebSocketResponse] = []
        self.breaks = False
        self.held: asyncio.Event | None = None  # answers wait for it
        self.seen = 0

    async def stream(self, request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse(max_msg_size=0)
        await socket.prepare(request)
        self.sockets.append(socket)
        async for message in socket:
            if message.type is not WSMsgType.BINARY or self.breaks:
                break
            rows = msgspec.msgpack.decode(message.data)
            self.seen += len(rows)
            if self.held is not None:
                await self.held.wait()
            await socket.send_bytes(
                msgspec.msgpack.encode([(number, 200, {"bytes": len(args["data"])}, {}) for number, _, args in rows])
            )
        return socket


@pytest.fixture
async def leader() -> Any:
    found = Leader()
    app = web.Application()
    app.router.add_get("/v1/stream", found.stream)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    found.url = f"http://127.0.0.1:{runner.addresses[0][1]}"  # type: ignore[attr-defined]
    yield found
    await runner.cleanup()


async def ask(forwarder: Forwarder, size: int, to: str = "n2") -> Answer:
    answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
    forwarder.call(to, "putData", {"data": bytes(size)}, answered.set_result)
    return await asyncio.wait_for(answered, 20)


async def test_large_requests_use_a_separate_link(leader: Any) -> None:
    # Behind a message of 64 MiB a ping waits: the small stream's silence would end it, and what else is on its way.
    forwarder = Forwarder(node_id="n1", url_of=lambda _: leader.url, timeout_s=20)
    sizes = [10, MESSAGE_BYTES_MAX + 1, 20, 2 * MESSAGE_BYTES_MAX]
    answers = await asyncio.gather(*(ask(forwarder, size) for size in sizes))
    assert [answer.body for answer in answers] == [{"bytes": size} for size in sizes]
    assert (len(leader.sockets), LINK_PING_INTERVAL_S < LARGE_LINK_PING_INTERVAL_S) == (2, True)
    await forwarder.close()


async def test_a_rollback_of_many_spaces_may_take_longer_than_other_requests(leader: Any) -> None:
    forwarder = Forwarder(node_id="n1", url_of=lambda _: leader.url, timeout_s=0.05)
    leader.held, answered = asyncio.Event(), asyncio.get_running_loop().create_future()
    forwarder.call("n2", "postRollbacks", {"data": b""}, answered.set_result)
    assert (await ask(forwarder, 1)).status != 200
    leader.held.set()
    assert (await answered).status == 200
    await forwarder.close()


async def test_broken_connection_reports_an_unknown_outcome(leader: Any) -> None:
    forwarder = Forwarder(node_id="n1", url_of=lambda _: leader.url, timeout_s=20)
    leader.breaks = True
    assert (await ask(forwarder, 10)).status == 504
    assert (await ask(forwarder, 10)).status == 504  # over another connection
    await forwarder.close()
    assert len(leader.sockets) == 2


async def test_former_leader_can_complete_requests_in_flight(leader: Any) -> None:
    """A planned hand-over: requests on their way to the old leader are not unknown because the next one goes on."""
    forwarder = Forwarder(node_id="n1", url_of=lambda _: leader.url, timeout_s=20)
    leader.held = asyncio.Event()
    first = asyncio.ensure_future(ask(forwarder, 10))
    while not leader.seen:
        await asyncio.sleep(0.001)
    second = asyncio.ensure_future(ask(forwarder, 20, to="n3"))
    while len(leader.sockets) < 2:
        await asyncio.sleep(0.001)
    leader.held.set()
    assert [answer.body for answer in await asyncio.gather(first, second)] == [{"bytes": 10}, {"bytes": 20}]
    await forwarder.close()
    assert forwarder._retired == {} or all(link.closed for link in forwarder._retired)


@pytest.mark.parametrize(("heard", "status"), [(True, 200), (False, 504)])
async def test_former_leader_is_awaited_only_while_it_is_responsive(leader: Any, heard: bool, status: int) -> None:
    forwarder = Forwarder(node_id="n1", url_of=lambda _: leader.url, timeout_s=20)
    leader.held = asyncio.Event()
    asked = asyncio.ensure_future(ask(forwarder, 10))
    while not leader.seen:
        await asyncio.sleep(0.001)
    forwarder.drop_former_leaders("n3", lambda node: heard)
    await asyncio.sleep(2 * forward.ABANDON_DELAY_S)
    leader.held.set()
    assert (await asked).status == status
    await forwarder.close()


async def test_bytes_in_flight_are_limited(leader: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forward, "IN_FLIGHT_BYTES_MAX", 1000)
    forwarder = Forwarder(node_id="n1", url_of=lambda _: leader.url, timeout_s=20)
    answers = await asyncio.gather(*(ask(forwarder, 400) for _ in range(4)))
    assert sorted(answer.status for answer in answers) == [200, 200, 429, 429]
    assert (await ask(forwarder, 400)).status == 200  # given back
    await forwarder.close()


@pytest.mark.parametrize(("breaks", "status"), [(False, 200), (True, 504)])
async def test_reply_that_raises_does_not_affect_the_other_requests_on_its_link(
    leader: Any, logged_defects: list[str], breaks: bool, status: int
) -> None:
    def fail(response: Answer) -> None:
        raise ValueError("a defect in one request")

    leader.breaks = breaks
    forwarder = Forwarder(node_id="n1", url_of=lambda _: leader.url, timeout_s=60)
    try:
        forwarder.call("n2", "putData", {"data": b""}, fail)
        assert (await ask(forwarder, 1)).status == status
    finally:
        await forwarder.close()
    assert "a defect in one request" in logged_defects.pop()
