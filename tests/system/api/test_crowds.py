"""In a crowd of clients, each request gets one response: a refusal, or the response of a calm cluster.

Every operation of the API contract needs an entry in CASES or EXEMPTIONS. A crowd is divided among the leader and a
follower, and among the protocols that offer the operation.

The clients of a read share a few rooms, and their responses are compared with those to the same requests, sent one at a
time. Each client of a write has its own room. Its response, and the room afterwards, are compared with those of an
identical room that was written alone. Every state contains the name of its room.
"""

import itertools
import json
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final
from uuid import uuid4

import pytest

from lastgood.api.catalogue import OPERATIONS
from lastgood.api.operation import Operation
from lastgood_server.tools.local import LocalCluster
from tests.system.contract_client import ROUTER, b64, get
from tests.system.crowds import Request, Response, Route, is_refusal, send_calmly, send_together
from tests.waiting import until

pytestmark = pytest.mark.cluster

NODES = 3
NODE_SETTINGS = {"request_timeout_ms": 60_000}  # A timeout on a busy machine would leave an outcome unknown.
NODE_PROGRAM: Final = """
import sys
from lastgood_server.cluster import node_main
from lastgood_server.cluster.service.peers import forward

# With a short stack, a callback that recurses for each waiting request fails however fast the machine is.
sys.setrecursionlimit(200)
# A follower must not give up its forwarded requests because a busy machine has delayed the leader's pong.
dial_stream = forward.dial_stream
forward.dial_stream = lambda url, ping_interval_s, **options: dial_stream(url, 120, **options)
sys.exit(node_main.main(sys.argv[1:]))
"""
NODE_COMMAND = (sys.executable, "-P", "-c", NODE_PROGRAM)
CLIENTS: Final = 300
SHARED_ROOMS: Final = 7  # coprime to the number of routes, so that each route reads every room
SHARED_ROOM_BYTES: Final = 8_000  # more than a page, because smaller snapshots are read without queueing again
SERVED_MIN: Final = 20  # refused clients retry together until this many have been served
WAVES_MAX: Final = 40
# These fields are assigned by the cluster, so they differ between identical rooms.
PER_ROOM_FIELDS: Final = frozenset({"uid", "epoch", "etag", "log_seq", "root", "tx_id", "took_ms"})
# These fields depend on when a request is served. Followers report their `writers` to the leader periodically.
TIMING_FIELDS: Final = frozenset({"index", "took_ms", "writers"})
PER_ROOM_TEXT: Final = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|(?<=before-rollback-)\d+")  # times and generated labels
GROUP_NUMBERS: Final = itertools.count(100)


@dataclass(frozen=True)
class Case:
    """A request and its expected status.

    `{room}` stands for the client's room, and `{id}`, `{uid}`, `{index}` and `{lease}` for fields of the last response
    to `setup`. A room has three versions, and the snapshot `@good` of the first.
    """

    line: str  # the method, and the target without `/v1`
    body: Any = None
    status: int = 200
    headers: tuple[str, ...] = ()
    setup: tuple[Case, ...] = ()  # sent for each room before the crowd
    varying: str = ""  # further fields that differ between two calm responses
    extract: Callable[[Any], Any] = lambda body: body  # selects the part of the body that is compared
    is_empty: bool = False  # whether the rooms start without a state

    def request(self, room: str, setup_body: Any = None) -> Request:
        values = (setup_body if isinstance(setup_body, dict) else {}) | {"room": room, "random_id": uuid4().hex}

        def fill(text: str) -> str:
            return re.sub(r"{(\w+)}", lambda match: str(values[match[1]]), text)

        method, target = fill(self.line).split()
        body_text = "" if isinstance(self.body, bytes) else json.dumps(self.body).replace('"{lease}"', "{lease}")
        body = self.body if isinstance(self.body, bytes) else json.loads(fill(body_text))
        return Request(method, target if target.startswith("/") else f"/v1/{target}", body, self.headers)

    @property
    def operation(self) -> Operation:
        request = self.request("room", {"id": 1, "uid": 1, "index": 1, "lease": 1})
        return ROUTER.route(request.method, request.target.partition("?")[0]).operation

    @property
    def is_write(self) -> bool:
        return not self.line.startswith("GET") and not (isinstance(self.body, dict) and self.body.get("dry_run"))


NEW_STATE: Final = {"room": "{room}", "gold": 4}
JOINT_PARTS: Final = [{"space": "{room}", "size": 0}, {"space": "{room}-new", "size": 1}]
CREATE_SECOND_ROOM: Final = (Case("PUT spaces/{room}-new", status=201),)
SINCE: Final = "since=2020-01-01T00:00:00Z"
UPDATE: Final = {"label": "deploy", "deadline_s": 3_600}
OPEN_UPDATE: Final = (Case("POST spaces/{room}/updates", UPDATE | {"holder": {"id": "h", "lost_s": 3_600}}, 201),)
ACQUIRE_LOCK: Final = Case("POST locks/{room}", {"holder": {"id": "{room}", "lost_s": 600}}, varying="token lease")
SET_KEY: Final = (Case("PUT kv/{room}/a", b"1"),)
ROUTE_STEPS: Final = [
    {"verb": "set", "key": "route/{room}/current", "value": b64(b"v1")},
    {"verb": "set", "key": "route/{room}/v1/rules", "value": b64(b'{"default": "v1"}')},
]

FAST_CASES: Final = {
    "load": Case("GET spaces/{room}/state"),
    "load at a label": Case("GET spaces/{room}/state?at=@good"),
    "load at a missing label": Case("GET spaces/{room}/state?at=@missing", status=404),
    "load of bytes": Case("GET spaces/{room}/data"),
    "save": Case("PUT spaces/{room}/state", NEW_STATE),
    "first save": Case("PUT spaces/{room}/state", NEW_STATE, headers=("If-None-Match: *",), is_empty=True),
    "save of bytes": Case("POST spaces/{room}/tx", {"size": 0, "if": {"lvc": 3}}),
    "snapshot": Case("POST spaces/{room}/snapshots", {"label": "later"}, 201),
    "changed": Case(f"GET changes?prefix={{room}}&{SINCE}"),
    "rollback": Case("POST spaces/{room}/rollback", {"to": "@good"}),
    "dry run by prefix": Case("POST rollbacks", {"prefix": "{room}", "to": "@good", "dry_run": True}),
}
SLOW_CASES: Final = {
    "load at a version": Case("GET spaces/{room}/state?at=lvc:2"),
    "stale load at a label": Case("GET spaces/{room}/state?at=@good&consistency=stale"),
    "load of a field": Case("GET spaces/{room}/state?path=/room"),
    "dry run": Case("POST spaces/{room}/rollback", {"to": "@good", "dry_run": True}),
    "rollback to a version": Case("POST spaces/{room}/rollback", {"lvc": 2}),
    "rollback by prefix": Case("POST rollbacks", {"prefix": "{room}", "to": "@good"}),
    "selective rollback": Case("POST rollbacks", {"prefix": "{room}", "where": "gold > 1"}, varying="paused_ms"),
    "selective dry run": Case("POST rollbacks", {"prefix": "{room}", "where": "gold > 1", "dry_run": True}),
    "batch save": Case("POST states", {"atomic": False, "saves": [{"space": "{room}", "state": NEW_STATE}]}),
} | {
    case.operation.id: case
    for case in [
        Case("GET spaces?prefix={room}"),
        Case("GET catalogue?contains={room}"),
        Case("GET spaces/{room}"),
        Case("PUT spaces/{room}-clone", {"from": {"space": "{room}", "snapshot": "@good"}}, 201),
        Case("PATCH spaces/{room}", {"policy": {"labelled": 9}}),
        Case("DELETE spaces/{room}", status=204),
        Case("DELETE fleet/copies/{room}", status=204),
        Case("GET deleted?prefix={room}", setup=(Case("DELETE spaces/{room}", status=204),)),
        Case("POST spaces/{room}/restore", setup=(Case("DELETE spaces/{room}", status=204),)),
        Case("POST spaces/{room}/owner", varying="owner"),
        Case("PUT spaces/{room}/ttl", {"ttl": "1h"}, 204),
        ACQUIRE_LOCK,
        Case("GET locks/{room}", setup=(ACQUIRE_LOCK,)),
        Case("GET locks?prefix={room}", setup=(ACQUIRE_LOCK,)),
        Case("POST locks/{room}/hold", {"lease": "{lease}", "holder": "{room}", "broken": 0}, setup=(ACQUIRE_LOCK,)),
        Case("DELETE locks/{room}", status=204, setup=(ACQUIRE_LOCK,)),
        Case("GET watch?space={room}&index=1&wait=1ms"),
        Case("PUT spaces/{room}/data?offset=0", b"ab"),
        Case("POST tx", {"tx_id": "{random_id}", "parts": JOINT_PARTS}, setup=CREATE_SECOND_ROOM),
        Case("POST spaces/{room}/pause", {"tx_id": "t", "seconds": 0.01}, 204),
        Case("POST spaces/{room}/turn", {"holder": "h"}),
        Case("GET spaces/{room}/moment?at=lvc:2"),
        Case("GET spaces/{room}/reach"),
        Case("GET spaces/{room}/pages"),
        Case("GET spaces/{room}/wal"),
        Case("GET spaces/{room}/versions"),
        Case("GET spaces/{room}/state/diff?from=lvc:1"),
        Case("GET spaces/{room}/state/log?path=/gold"),
        Case("GET states?prefix={room}&where=gold%3E1"),
        Case("POST indexes", {"prefix": "indexed:", "fields": ["gold"]}, varying="ready progress memory_bytes"),
        Case("GET indexes?prefix={room}"),
        Case("DELETE indexes?prefix=indexed:", status=204),
        Case(f"GET changes/fields?prefix={{room}}&{SINCE}"),
        Case("POST spaces/{room}/sql", {"query": "select ?", "params": ["{room}"]}, is_empty=True),
        Case("POST snapshots", {"prefix": "{room}", "label": "later"}, 201),
        Case("GET snapshots?prefix={room}"),
        Case("GET spaces/{room}/snapshots"),
        Case("GET spaces/{room}/snapshots/@good"),
        Case("GET spaces/{room}/snapshots/@good/state"),
        Case("GET spaces/{room}/snapshots/@good/data"),
        Case("GET spaces/{room}/snapshots/@good/digests"),
        Case("GET spaces/{room}/snapshots/@good/pages?ranges=0"),
        Case("GET spaces/{room}/snapshots/@good/diff/live"),
        Case("DELETE spaces/{room}/snapshots/@good", status=204),
        Case("POST spaces/{room}/snapshots/@good/pin"),
        Case("POST spaces/{room}/snapshots/@good/unpin", setup=(Case("POST spaces/{room}/snapshots/@good/pin"),)),
        Case("GET contents?uids={uid}&label=good&index={index}", setup=(Case("GET spaces/{room}/snapshots/@good"),)),
        Case(
            "POST spaces/{room}-new/adopt",
            {"from": {"space": "{room}", "snapshot": "@good"}},
            setup=CREATE_SECOND_ROOM,
        ),
        Case("GET rollbacks/progress?request={room}", status=404),
        Case("POST repairs/{room}/undo", {"dry_run": True}, 404),
        Case("POST spaces/{room}/updates", UPDATE, 201, varying="id"),
        Case("POST updates", UPDATE | {"prefix": "{room}"}, 201, varying="id"),
        Case("GET updates?limit=5", setup=OPEN_UPDATE),
        Case("GET spaces/{room}/updates", setup=OPEN_UPDATE),
        Case("GET updates/{id}", setup=OPEN_UPDATE),
        Case("GET updates/{id}/spaces", setup=OPEN_UPDATE),
        Case("GET spaces/{room}/updates/{id}", setup=OPEN_UPDATE),
        Case("POST updates/{id}/extend", {"deadline_s": 7_200}, setup=OPEN_UPDATE, varying="id"),
        *(
            Case(f"POST {scope}updates/{{id}}/{action}", setup=OPEN_UPDATE, varying="id")
            for scope in ("", "spaces/{room}/")
            for action in ("hold", "confirm", "abort")
        ),
        Case(
            "POST keys",
            {"steps": [{"verb": "set", "key": "{room}/a", "value": b64(b"1")}]},
            varying="create_index modify_index",
        ),
        Case("GET keys?prefix={room}", setup=SET_KEY),
        Case("GET keys/history?prefix={room}", setup=SET_KEY),
        Case("POST keys/rollback", {"prefix": "{room}", "index": 1}, setup=SET_KEY, varying="undo"),
        Case("GET kv/{room}/a", setup=SET_KEY),
        Case("PUT kv/{room}/a", b"2"),
        Case("DELETE kv/{room}/a", setup=SET_KEY),
        Case(
            "PUT txn",
            [{"KV": {"Verb": "set", "Key": "{room}/a", "Value": b64(b"1")}}],
            varying="CreateIndex ModifyIndex",
        ),
        Case("GET route/{room}?user=ann", setup=(Case("POST keys", {"steps": ROUTE_STEPS}),)),
        Case("POST sessions", status=201, varying="session"),
        Case("GET events?index=0&space={room}&wait=1ms"),
        Case("GET history?limit=5"),
        Case("GET programs", extract=sorted),
        Case("PUT transfers/{room}", {"purpose": "send", "direction": "out", "total_bytes": 9, "done_bytes": 4}),
        Case("GET transfers", extract=lambda rows: sorted(row["id"] for row in rows)),
        Case("GET cluster", extract=lambda view: (view["leader"], [node["role"] for node in view["nodes"]])),
        Case("GET cluster/leader"),
        Case("GET cluster/members/n1"),
        Case("GET cluster/members/n1/safe-to-restart"),
        Case("GET time", varying="at"),
        Case("GET token"),
        Case("GET samples", extract=sorted),
        Case("GET verify"),
        Case("GET /livez"),
        Case("GET /version"),
        Case("GET /readyz", varying="detail"),
        Case("GET /metrics", extract=lambda text: re.findall(rb"^# TYPE .*", text, re.MULTILINE)),
        Case("GET /openapi.json", extract=lambda document: list(document["paths"])),
    ]
}
CASES: Final = FAST_CASES | SLOW_CASES
ONE_AT_A_TIME: Final = "it changes the cluster as a whole, so the response depends on the requests before it"
EXEMPTIONS: Final = {
    "stream": "it is the WebSocket that carries a part of each crowd",
    "skipEntry": "it needs a node that a bug in apply has halted",
    **dict.fromkeys(("addMember", "updateMember", "removeMember", "moveLeader", "postVerify"), ONE_AT_A_TIME),
}


class Scene:
    """The rooms of one case, and the routes to the cluster."""

    def __init__(self, cluster: LocalCluster, case: Case) -> None:
        self.cluster = cluster
        self.case = case
        leader = until(cluster.leader, "no leader was elected")
        follower = next(node_id for node_id in cluster.ids if node_id != leader)
        protocols = ["http", "websocket"] if case.operation.stream else ["http"]
        if case.operation.id in ("getState", "putState"):
            protocols += ["http", "http without the fast path"]
        self.routes = [Route(node_id, protocol) for node_id in (leader, follower) for protocol in protocols]
        self.prefix = f"g{next(GROUP_NUMBERS)}-"
        self.requests: dict[str, Request] = {}  # by room

    async def send(self, *requests: Request) -> list[Any]:
        """Sends requests that must succeed to the leader, and returns the bodies of their responses."""
        responses = await send_calmly(self.cluster, self.routes[0], requests)
        assert [response for response in responses if response.status >= 300] == []
        return [response.body for response in responses]

    async def create_rooms(self, count: int, padding_bytes: int) -> list[str]:
        rooms = [f"{self.prefix}{number:03}x" for number in range(count)]
        if self.case.is_empty:
            await self.create_empty_rooms(rooms)
        else:
            for gold in (1, 2, 3):
                state = {"gold": gold, "padding": "x" * padding_bytes}
                saves = [{"space": room, "state": {"room": room} | state, "create": True} for room in rooms]
                (batch,) = await self.send(Request("POST", "/v1/states", {"atomic": False, "saves": saves}))
                assert batch["failed"] == 0, batch
                if gold == 1:
                    await self.send(Request("POST", "/v1/snapshots", {"prefix": self.prefix, "label": "good"}))
        setup_bodies = [None] * count
        for step in self.case.setup:
            setup_bodies = await self.send(*map(step.request, rooms))
        self.requests = dict(zip(rooms, map(self.case.request, rooms, setup_bodies, strict=False), strict=True))
        # This load makes each node catch up, as a stale read requires, and lets later loads take the fast path.
        for node_id in {route.node_id for route in self.routes}:
            await send_calmly(self.cluster, Route(node_id, "http"), [Request("GET", f"/v1/spaces/{rooms[0]}/state")])
        return rooms

    async def create_empty_rooms(self, rooms: list[str]) -> None:
        requests = [
            (self.routes[0]._replace(protocol="websocket"), Request("PUT", f"/v1/spaces/{room}")) for room in rooms
        ]
        responses = await send_together(self.cluster, requests)
        await self.send(
            *(request for (_, request), response in zip(requests, responses, strict=True) if response.status != 201)
        )

    async def calm_response(self, route: Route, room: str) -> Response:
        (response,) = await send_calmly(self.cluster, route, [self.requests[room]])
        assert response.status == self.case.status, response
        return response

    async def crowd_responses(self, rooms: list[str]) -> list[tuple[Route, str, Response]]:
        """Sends one request for each room in the list, and returns the responses that are not refusals."""
        waiting = list(zip(itertools.cycle(self.routes), rooms))
        served = []
        for _ in range(WAVES_MAX):
            responses = await send_together(self.cluster, [(route, self.requests[room]) for route, room in waiting])
            outcomes = [(route, room, response) for (route, room), response in zip(waiting, responses, strict=True)]
            served += [(route, room, response) for route, room, response in outcomes if not is_refusal(response)]
            waiting = [(route, room) for route, room, response in outcomes if is_refusal(response)]
            if len(served) >= SERVED_MIN:
                return served
        pytest.fail(f"only {len(served)} requests were served in {WAVES_MAX} waves; the last response: {responses[-1]}")

    def comparable(self, response: Response, room: str) -> Any:
        body = self.case.extract(response.body) if response.status == self.case.status else response.body
        varying = {*TIMING_FIELDS, *self.case.varying.split()}
        if self.case.is_write:
            return response.status, normalize(body, varying | PER_ROOM_FIELDS, room)
        return response.status, normalize(body, varying)

    async def stored_rooms(self) -> dict[str, Any]:
        """Returns the state, version, snapshots and keys that each room has."""
        listings = [f"/v1/{name}?prefix={self.prefix}&limit=1000" for name in ("states", "spaces", "snapshots")]
        states, spaces, snapshots, keys = await self.send(
            *(Request("GET", target) for target in [*listings, f"/v1/keys?prefix={self.prefix}"])
        )
        rows = [(row["space"], row.get("state")) for row in states["states"]]
        rows += [(row["name"], row["lvc"]) for row in spaces]
        rows += [(row["space"], (row["lvc"], row["label"])) for row in snapshots["snapshots"]]
        rows += [(row["key"], row["value"]) for row in keys["entries"]]
        stored: dict[str, Any] = {room: [] for room in self.requests}
        for name, value in rows:
            room = name.partition("x")[0] + "x"
            stored[room].append(normalize([name, value], set(), room))
        return stored


def normalize(value: Any, varying: set[str], room: str | None = None) -> Any:
    """Masks the varying fields. With `room`, it also masks PER_ROOM_TEXT and the name of that room, but of no other."""
    if isinstance(value, dict):
        return {
            normalize(name, varying, room): "?" if name in varying else normalize(field, varying, room)
            for name, field in value.items()
        }
    if isinstance(value, list | tuple):
        return [normalize(element, varying, room) for element in value]
    if isinstance(value, str) and room is not None:
        return PER_ROOM_TEXT.sub("?", value.replace(room, "{room}"))
    return value


async def check_reads(scene: Scene) -> None:
    rooms = await scene.create_rooms(SHARED_ROOMS, SHARED_ROOM_BYTES)
    expected = {
        (route, room): scene.comparable(await scene.calm_response(route, room), room)
        for route in dict.fromkeys(scene.routes)
        for room in rooms
    }
    for route, room, response in await scene.crowd_responses([rooms[n % len(rooms)] for n in range(CLIENTS)]):
        assert scene.comparable(response, room) == expected[route, room], (route, room)


async def check_writes(scene: Scene) -> None:
    untouched_room, *rooms = await scene.create_rooms(1 + len(scene.routes) + CLIENTS, 0)
    calm_rooms, crowd_rooms = rooms[:-CLIENTS], rooms[-CLIENTS:]
    expected = {
        route: scene.comparable(await scene.calm_response(route, room), room)
        for route, room in zip(scene.routes, calm_rooms, strict=True)
    }
    served = await scene.crowd_responses(crowd_rooms)
    for route, room, response in served:
        assert scene.comparable(response, room) == expected[route], (route, room)
    stored = await scene.stored_rooms()
    written_rooms = {room for _, room, _ in served}
    for room in crowd_rooms:
        assert stored[room] == stored[calm_rooms[0] if room in written_rooms else untouched_room], room


def case_param(name):
    """`make test` covers only the core requests."""
    if name in ("load", "save", "first save", "snapshot", "rollback"):
        return pytest.param(name, marks=pytest.mark.promise(of="overload"))
    return pytest.param(name, marks=pytest.mark.slow) if name in SLOW_CASES else name


@pytest.mark.parametrize("name", [case_param(name) for name in CASES])
async def test_each_request_of_a_crowd_gets_a_refusal_or_the_response_of_a_calm_cluster(running, name):
    scene = Scene(running, CASES[name])
    await (check_writes if scene.case.is_write else check_reads)(scene)


@pytest.mark.promise(of="overload")
def test_every_operation_has_a_case_or_an_exemption():
    tested = {case.operation.id for case in CASES.values()}
    assert sorted([*tested, *EXEMPTIONS]) == sorted(operation.id for operation in OPERATIONS)


async def test_loads_and_saves_of_a_crowd_take_the_fast_path(running):
    route = Route(until(running.leader), "http")
    target = "/v1/spaces/fast-path/state"
    requests = [Request("PUT", f"{target}?create=true", 1), Request("GET", target)]
    await send_calmly(running, route, requests)
    misses = metric(running, route.node_id, "http_shortcut_misses_total")
    await send_together(running, [(route, request) for request in requests])
    assert metric(running, route.node_id, "http_shortcut_misses_total") == misses


def metric(cluster: LocalCluster, node_id: str, name: str) -> float:
    _, exposition = get(f"{cluster.node(node_id).http}/metrics")
    return float(exposition.decode().partition(f"\nlastgood_{name} ")[2].split()[0])
