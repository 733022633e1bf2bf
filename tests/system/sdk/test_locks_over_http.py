"""Locks in the Go and JavaScript clients, against real nodes behind a proxy that loses and delays requests."""

import json
import os
import signal
import subprocess
import threading
import time
from contextlib import ExitStack, closing

import pytest

import lastgood.sync
from tests.system.client_programs import DRIVERS, GO, JAVASCRIPT, build
from tests.system.contract_client import get_json, send
from tests.system.proxies import Meddler
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
ACQUISITION, RELEASE = "^POST /v1/locks/[^/]+$", "^DELETE /v1/locks/"
WRITES = [
    *({"call": "write", "kind": kind} for kind in ("change", "atomic", "save", "batch", "delete")),
    {"call": "put"},
    {"call": "write", "kind": "put"},
    {"call": "expire"},
    {"call": "delete"},
    {"call": "create"},
]


class StallingProxy(Meddler):
    """Leaves the requests unanswered whose targets contain `stalled`, until that is None."""

    stalled: str | None = None

    def _answer(self, request):
        if self.stalled is None or self.stalled not in request.target:
            return super()._answer(request)
        until(lambda: self.stalled is None)
        return None

    def close(self) -> None:
        self.stalled = None
        super().close()


class Driver:
    def __init__(self, process: subprocess.Popen) -> None:
        self.process = process

    def send(self, call: str, name: str, **fields) -> None:
        print(json.dumps({"call": call, "name": name, **fields}), file=self.process.stdin, flush=True)

    def receive(self):
        return json.loads(self.process.stdout.readline())

    def __call__(self, call: str, name: str, **fields):
        self.send(call, name, **fields)
        return self.receive()


@pytest.fixture(scope="module", params=[GO, JAVASCRIPT], ids=["go", "javascript"])
def program(request, tmp_path_factory):
    source = (DRIVERS / f"locks{request.param.suffix}").read_text()
    return build(request.param, source, tmp_path_factory.mktemp("locks"))


@pytest.fixture
def start(program):
    with ExitStack() as stack:

        def start_driver(urls) -> Driver:
            process = subprocess.Popen([*program, *urls], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            return Driver(process)

        yield start_driver


@pytest.fixture
def url(running) -> str:
    return running.endpoints[0]


@pytest.fixture
def proxy(url):
    with closing(StallingProxy([url])) as stalling_proxy:
        yield stalling_proxy


@pytest.fixture
def worker(start, proxy) -> Driver:
    return start(proxy.urls)


@pytest.fixture
def name() -> str:
    return f"match:{os.urandom(6).hex()}"


def token_of(url: str, name: str) -> int:
    return get_json(f"{url}/v1/locks/{name}")["token"]


def break_lock(url: str, name: str) -> None:
    assert send("DELETE", f"{url}/v1/locks/{name}", None, {}, 30).status == 204


def heartbeats(proxy: Meddler) -> list[dict]:
    return [json.loads(request.body) for request in proxy.requests if request.target.endswith("/hold")]


def test_waiter_takes_over_after_a_release(worker, start, url, proxy, name):
    holder = start([url])
    assert holder("lock", name) is holder("lockedHandle", name) is True
    assert worker("unlocked", name) == []
    assert worker("lock", name, timeoutMs=0) == worker("lock", name, timeoutMs=200) == "locked"
    assert worker("lock", name, cancelMs=200) == "cancelled"
    assert holder("lock", name, within=name) == "locked"
    assert worker("write", name, kind="change") is True  # a lock does not exclude ordinary writers
    proxy.requests.clear()
    worker.send("lock", name)
    until(lambda: any("index=" in request.target for request in proxy.requests))
    assert holder("release", name) is worker.receive() is True
    assert holder("lockedHandle", name) == holder("delete", name, within=name) == "lost"
    assert holder("write", name, kind="change") is worker("release", name) is worker("failInBlock", name) is True
    assert worker("unlocked", name) == [name]


def test_guard_of_a_former_holder_is_rolled_back_at_the_handover(worker, url, name):
    with lastgood.sync.connect(url) as store:
        store.put(name, {"count": 0})
        assert worker("lock", name) is worker("stayInGuard", name) is True
        assert store.get(name) == {"count": 1}
        store.unlock(name)
        with store.lock(name):
            assert store.get(name) == {"count": 0}


def test_nodes_refuse_every_write_of_a_holder_that_has_not_noticed_its_loss(worker, url, proxy, name):
    proxy.stalled = "/hold"
    assert worker("lock", name, holderS=120) is True
    token = token_of(url, name)
    for write in WRITES:
        assert worker(name=name, within=name, **write) is True, write
    break_lock(url, name)
    assert send("DELETE", f"{url}/v1/spaces/{name}", None, {}, 30).status < 300
    assert worker("create", name, within=name) == "lost"
    assert worker("put", name) is True
    before = get_json(f"{url}/v1/spaces/{name}")["lvc"]
    for write in WRITES[:-1]:
        proxy.requests.clear()
        assert worker(name=name, within=name, **write) == "lost", write
        assert any(str(token) in f"{request.target} {request.body}" for request in proxy.requests)
    assert worker("lockedHandle", name) == "lost"
    assert get_json(f"{url}/v1/spaces/{name}")["lvc"] == before
    assert (worker("isLost", name), worker("release", name)) == (False, "lost")


def test_locks_share_a_lease_and_are_broken_separately(worker, url, proxy, name):
    names = [f"{name}-{number}" for number in range(3)]
    assert [worker("lock", each) for each in names] == [True] * 3
    break_lock(url, names[0])
    assert worker("waitForLoss", names[0]) == worker("release", names[0]) == "lost"
    assert worker("lockedHandle", names[1]) is worker("release", names[1]) is True
    break_lock(url, names[2])
    assert worker("waitForLoss", names[2]) == "lost"
    assert len({heartbeat["lease"] for heartbeat in heartbeats(proxy)}) == 1


def test_lost_responses_neither_leak_nor_lose_a_lock(worker, url, proxy, name):
    for pattern in (ACQUISITION, RELEASE):
        proxy.once(pattern, lambda request: request.send() and None)
    assert worker("lock", name, timeoutMs=0) is worker("release", name) is True
    assert token_of(url, name) == 0


def test_cancelled_acquisition_is_released(worker, url, proxy, name):
    is_cancelled = threading.Event()
    proxy.once(ACQUISITION, lambda request: (request.send(), is_cancelled.wait(60))[0])
    assert worker("lock", name, cancelMs=1000, holderS=3600) == "cancelled"
    until(lambda: token_of(url, name))
    is_cancelled.set()
    until(lambda: not token_of(url, name))


def test_heartbeat_releases_a_lock_that_an_unknown_outcome_left_behind(worker, url, proxy, name):
    assert worker("lock", name) is True
    holder = json.loads(proxy.requests[0].body)
    assert get_json(f"{url}/v1/locks/{name}-late", holder, "POST")["token"]
    until(lambda: not token_of(url, f"{name}-late"))
    assert worker("release", name) is True


def test_attempts_do_not_renew_a_lock_whose_release_has_failed(worker, proxy, name):
    assert worker("lock", name, holderS=14) is True  # outlasts the retries of the release
    proxy.stalled = "?token="
    assert worker("release", name) is True
    until(lambda: worker("lock", name, holderS=14, timeoutMs=0) is True)


def test_acquisition_that_is_answered_too_late_is_repeated(worker, url, proxy, name):
    tokens = []

    def answer_too_late(request):
        tokens.append(json.loads(request.send().content)["token"])
        time.sleep(3)

    proxy.once(ACQUISITION, answer_too_late)
    proxy.once(ACQUISITION, answer_too_late)
    assert worker("lock", name) is True
    assert token_of(url, name) > tokens[0] == tokens[1]


def test_holder_that_is_cut_off_gives_up_before_its_successor_starts(worker, start, url, proxy, name):
    assert worker("lock", name) is True
    proxy.stalled = "/"
    assert start([url])("lock", name) is True
    assert (worker("isLost", name), worker("release", name)) == (True, "lost")


def test_lock_survives_a_node_that_hangs(start, url, proxy, name):
    with closing(Meddler([url])) as healthy:
        worker = start([*proxy.urls, *healthy.urls])
        assert worker("lock", name) is True
        proxy.stalled = "/"
        until(lambda: len(heartbeats(healthy)) > 14)  # longer than a holder waits for an acknowledgement
        assert worker("release", name) is True


def test_paused_holder_keeps_a_lock_that_the_cluster_still_has(worker, proxy, name):
    assert worker("lock", name, holderS=12) is True
    worker.process.send_signal(signal.SIGSTOP)
    time.sleep(8.5)
    proxy.requests.clear()
    worker.process.send_signal(signal.SIGCONT)
    until(lambda: len(heartbeats(proxy)) > 5 or worker("isLost", name))
    assert worker("release", name) is True


def test_each_cluster_of_a_fleet_has_its_own_lease(start, fleet_urls, name):
    worker = start(fleet_urls)
    names = [f"{name}-{number}" for number in range(20)]
    assert [worker("lock", each, holderS=3) for each in names] == [True] * len(names)
    time.sleep(4)
    assert [worker("release", each) for each in names] == [True] * len(names)
