"""On a cluster with days of labels, deploys, rollbacks and deletions, no request blocks or replays needlessly.

Every operation of the API contract needs an entry in CASES or EXEMPTIONS. tests/system/counting_node.py defines the
steps and replays that are counted.
"""

import asyncio
import json
import re
import signal
import sys
import uuid
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import pytest

import lastgood
from lastgood.api.catalogue import OPERATIONS
from lastgood_server.chaos.aging import age, close_matches, create_idle_rooms, finish_jobs, rewind_matches
from tests.system import counting_node
from tests.system.contract_client import ROUTER, Reply, b64, send
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.promise(of="overload")]

NODE_COMMAND = (sys.executable, "-P", "-c", Path(counting_node.__file__).read_text())
NODE_SETTINGS = {"request_timeout_ms": 120_000}  # Counting makes the node several times slower.
HOURS: Final = 80
LABEL: Final = f"@hour-{HOURS - 20}"
PLAYED_ROOMS: Final = 3  # `room-0000` and the next ones are saved every hour
MATCHES_PER_HOUR: Final = 3  # are created and deleted
CLOSED_MATCHES: Final = 1_500
REWOUND_MATCHES: Final = 200
DELETED_KEYS: Final = 30_000
GROUP_SIZE: Final = 10
STEPS_MAX: Final = 60_000  # in one iteration of the event loop; about 30 ms
CONSECUTIVE_REPLAYS_MAX: Final = 3  # in one iteration, in which apply may continue an entry more than once
# The ten rooms whose names begin with one of these are idle, until a request uses them.
IDLE_GROUPS: Final = (f"room-{number:03}" for number in range(10, 110))


@dataclass(frozen=True)
class Case:
    """A request, and the number of idle spaces whose pending operations it may replay.

    `{room}` and `{other}` are idle rooms, and `{group}` is the prefix of ten such rooms. `{then}` is a time shortly
    after LABEL, and `{id}` and `{lease}` are from the last response to `setup`.
    """

    line: str  # the method, and the target without `/v1`
    body: Any = None
    replays: int = 0
    status: int = 200
    setup: tuple[Case, ...] = ()
    steps_max: int = STEPS_MAX

    @property
    def operation_id(self) -> str:
        method, target = self.request({"room": "a", "other": "b", "id": 1})[:2]
        return ROUTER.route(method, target.partition("?")[0]).operation.id

    def request(self, values: dict[str, object]) -> tuple[str, str, bytes | None]:
        def fill(text: str) -> str:
            text = text.replace('"{lease}"', "{lease}")  # a number
            for name, value in values.items():
                text = text.replace(f"{{{name}}}", str(value))
            return text

        method, target = fill(self.line).split()
        body = self.body if self.body is None or isinstance(self.body, bytes) else fill(json.dumps(self.body)).encode()
        return method, target if target.startswith("/") else f"/v1/{target}", body


ROOM: Final = "spaces/{room}"
SNAPSHOT: Final = f"{ROOM}/snapshots/{LABEL}"
GROUP_SAVES: Final = [{"space": f"{{group}}{number}", "state": {"gold": 1}} for number in range(GROUP_SIZE)]
GROUP_PARTS: Final = [{"space": f"{{group}}{number}", "size": 0} for number in range(GROUP_SIZE)]
UPDATE: Final = {"label": "deploy", "deadline_s": 3_600}
HELD_UPDATE: Final = UPDATE | {"holder": {"id": "h", "lost_s": 3_600}}
GUARD_ROOM: Final = (Case(f"POST {ROOM}/updates", HELD_UPDATE, status=201),)
ACQUIRE_LOCK: Final = Case("POST locks/{room}", {"holder": {"id": "h", "lost_s": 600}})
DAMAGE: Final = (Case("PUT spaces/room-0000/state", {"room": "room-0000", "gold": -1}),)
SET_KEY: Final = (Case("PUT kv/{room}/a", b"1"),)
KEY_STEP: Final = {"verb": "set", "key": "{room}/a", "value": b64(b"1")}

FAST_CASES: Final = {
    "load": Case(f"GET {ROOM}/state"),
    "load at a label": Case(f"GET {ROOM}/state?at={LABEL}", replays=1),
    "load at a time": Case(f"GET {ROOM}/state?at={{then}}"),
    "save": Case(f"PUT {ROOM}/state", {"gold": 1}, replays=1),
    "batch save": Case("POST states", {"atomic": False, "saves": GROUP_SAVES}, replays=GROUP_SIZE),
    "atomic save": Case("POST tx", {"tx_id": uuid.uuid4().hex, "parts": GROUP_PARTS}, replays=GROUP_SIZE),
    "snapshots of a room": Case(f"GET {ROOM}/snapshots?limit=1000", replays=1),
    "snapshot of a few rooms": Case("POST snapshots", {"prefix": "{group}", "label": "few"}, GROUP_SIZE, 201),
    "snapshot of all rooms": Case("POST snapshots", {"prefix": "room-", "label": "all"}, status=201),
    "update of a few rooms": Case("POST updates", UPDATE | {"prefix": "{group}"}, GROUP_SIZE, 201),
    "idle rooms": Case("GET spaces?prefix=room-10&limit=1000"),
    "keys among deleted ones": Case("GET keys?prefix=jobs/", setup=(Case("PUT kv/jobs/open", b"1"),)),
    "changed": Case("GET changes?prefix=room-00&since={then}"),
    "rollback": Case(f"POST {ROOM}/rollback", {"to": LABEL}, replays=1),
    "rollback by program": Case(
        "POST rollbacks", {"prefix": "room-00", "at": "{then}", "by": "faulty 2.0", "dry_run": True}, setup=DAMAGE
    ),
    "rollback to a label": Case("POST rollbacks", {"prefix": "room-00", "to": LABEL}, setup=DAMAGE),
}
SLOW_CASES: Final = {
    "changed in all rooms": Case("GET changes?prefix=room-&since=2020-01-01T00:00:00Z"),
    "changed in closed matches": Case("GET changes?prefix=closed-1&since=2020-01-01T00:00:00Z"),
    "dry run": Case(f"POST {ROOM}/rollback", {"to": LABEL, "dry_run": True}, replays=1),
    "rollback of all rooms to a time": Case("POST rollbacks", {"prefix": "room-", "at": "{now}"}, setup=DAMAGE),
    "rollback of all rooms by program": Case(
        "POST rollbacks", {"prefix": "room-", "at": "{now}", "by": "faulty 2.0"}, setup=DAMAGE
    ),
    "rollback of all rooms by a condition": Case(
        "POST rollbacks", {"prefix": "room-", "where": "gold < 0"}, setup=DAMAGE
    ),
    "states at a label": Case(f"GET states?prefix=room-10&at={LABEL}"),
    "states at a time": Case("GET states?prefix=room-10&at={then}"),
    "update of all rooms": Case("POST updates", UPDATE | {"prefix": "room-"}, status=201),
} | {
    case.operation_id: case
    for case in [
        Case("GET spaces?limit=1000"),
        Case("GET catalogue?sort=changed&limit=1000"),
        Case(f"GET {ROOM}", replays=1),
        Case(f"PUT {ROOM}-clone", {"from": {"space": "{room}", "snapshot": LABEL}}, 1, 201),
        Case(f"PATCH {ROOM}", {"policy": {"labelled": 1}}, replays=1),
        Case(f"DELETE {ROOM}", replays=1, status=204),
        Case("DELETE fleet/copies/{room}", replays=1, status=204),
        Case("GET deleted?limit=1000"),
        Case("POST spaces/room-match-0-0/restore"),
        Case(f"POST {ROOM}/owner", replays=1),
        Case(f"PUT {ROOM}/ttl", {"ttl": "1d"}, replays=1, status=204),
        ACQUIRE_LOCK,
        Case("GET locks/{room}", setup=(ACQUIRE_LOCK,)),
        Case("GET locks?limit=1000"),
        Case("POST locks/{room}/hold", {"lease": "{lease}", "holder": "h"}, setup=(ACQUIRE_LOCK,)),
        Case("DELETE locks/{room}", status=204, setup=(ACQUIRE_LOCK,)),
        Case("GET watch?space={room}&index=1&wait=1ms"),
        Case(f"GET {ROOM}/data"),
        Case(f"PUT {ROOM}/data?offset=0", b"ab", replays=1),
        Case(f"POST {ROOM}/tx", {"size": 0}, replays=1),
        Case(f"POST {ROOM}/pause", {"tx_id": "t", "seconds": 0.01}, status=204),
        Case(f"POST {ROOM}/turn", {"holder": "h"}),
        Case(f"GET {ROOM}/moment?at={{then}}"),
        Case(f"GET {ROOM}/reach"),
        Case(f"GET {ROOM}/pages", replays=1),
        Case(f"GET {ROOM}/wal"),
        Case(f"GET {ROOM}/versions"),
        Case(f"GET {ROOM}/state/diff?from={{then}}"),
        Case(f"GET {ROOM}/state/log?path=/gold"),
        Case("GET states?prefix=room-&where=gold%3C0"),
        Case("POST indexes", {"prefix": "{group}", "fields": ["gold"]}),
        Case("GET indexes"),
        Case(
            "DELETE indexes?prefix={group}",
            status=204,
            setup=(Case("POST indexes", {"prefix": "{group}", "fields": ["gold"]}),),
        ),
        Case("GET changes/fields?prefix=room-&since={then}"),
        Case(f"POST {ROOM}/sql", {"query": "select 1"}, status=415),
        Case(f"POST {ROOM}/snapshots", {"label": "later"}, 1, 201),
        Case("GET snapshots?prefix={group}&limit=1000", replays=GROUP_SIZE),
        Case(f"GET {SNAPSHOT}", replays=1),
        Case(f"GET {SNAPSHOT}/state", replays=1),
        Case(f"GET {SNAPSHOT}/data", replays=1),
        Case(f"GET {SNAPSHOT}/digests", replays=1),
        Case(f"GET {SNAPSHOT}/pages?ranges=0", replays=1),
        Case(f"GET {SNAPSHOT}/diff/live", replays=1),
        Case(f"DELETE {SNAPSHOT}", replays=1, status=204),
        Case(f"POST {SNAPSHOT}/pin", replays=1),
        Case(f"POST {SNAPSHOT}/unpin", replays=1),
        Case("GET contents?uids={id}&label=hour-0&index=1", replays=1, setup=(Case("GET spaces?prefix={room}"),)),
        Case("POST spaces/{other}/adopt", {"from": {"space": "{room}", "snapshot": LABEL}}, replays=2),
        Case("GET rollbacks/progress?request={room}", status=404),
        Case("POST repairs/{room}/undo", {"dry_run": True}, status=404),
        Case(f"POST {ROOM}/updates", UPDATE, 1, 201),
        Case("GET updates?limit=1000"),
        Case(f"GET {ROOM}/updates?limit=1000"),
        Case("GET updates/1"),
        Case("GET updates/1/spaces?limit=1000"),
        Case(f"GET {ROOM}/updates/1"),
        Case("POST updates/{id}/extend", {"deadline_s": 7_200, "spaces": ["{other}"]}, 1, setup=GUARD_ROOM),
        *(
            Case(f"POST {scope}updates/{{id}}/{action}", setup=GUARD_ROOM)
            for scope in ("", f"{ROOM}/")
            for action in ("hold", "confirm", "abort")
        ),
        Case("POST keys", {"steps": [KEY_STEP]}),
        Case("GET keys?prefix=room-", setup=SET_KEY),
        Case("GET keys/history", setup=SET_KEY),
        Case("POST keys/rollback", {"prefix": "{room}", "at": "{then}"}, setup=SET_KEY),
        Case("GET kv/{room}/a", setup=SET_KEY),
        Case("PUT kv/{room}/a", b"2"),
        Case("DELETE kv/{room}/a", setup=SET_KEY),
        Case("PUT txn", [{"KV": {"Verb": "set", "Key": "{room}/a", "Value": b64(b"1")}}]),
        Case("GET route/{room}?user=ann", status=404),
        Case("POST sessions", status=201),
        Case("GET events?index=0&limit=1000&wait=1ms"),
        Case("GET history?limit=1000"),
        Case("GET programs"),
        Case("PUT transfers/{room}", {"purpose": "send", "direction": "out", "total_bytes": 9, "done_bytes": 4}),
        Case("GET transfers"),
        Case("GET cluster"),
        Case("GET cluster/leader"),
        Case("GET cluster/members/n1"),
        Case("GET cluster/members/n1/safe-to-restart", status=409),
        Case("GET time"),
        Case("GET token"),
        Case("GET samples"),
        Case("GET verify"),
        Case("POST verify", status=202),
        Case("GET /livez"),
        Case("GET /version"),
        Case("GET /readyz"),
        Case("GET /metrics", steps_max=2 * STEPS_MAX),  # depends on the number of metrics, not on the age
        Case("GET /openapi.json"),
    ]
}
CASES: Final = FAST_CASES | SLOW_CASES
EXEMPTIONS: Final = {
    "stream": "the WebSocket only carries the other operations",
    "skipEntry": "it needs a node that a bug in apply has halted",
    **dict.fromkeys(("addMember", "updateMember", "removeMember", "moveLeader"), "it reads and changes no space"),
}


def now() -> str:
    return datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


@pytest.fixture(scope="module")
def label_time(running) -> str:
    """Ages the cluster, and returns a time shortly after LABEL."""
    times = []

    async def age_cluster() -> None:
        async with lastgood.connect(running.endpoints, timeout_s=120) as store:

            async def play(hour: int) -> None:
                times.append(now())
                matches = [f"room-match-{hour}-{number}" for number in range(MATCHES_PER_HOUR)]
                names = [*matches, *(f"room-{number:04}" for number in range(PLAYED_ROOMS))]
                await asyncio.gather(*(store.put(name, {"room": name, "gold": hour}) for name in names))
                await asyncio.gather(*map(store.delete, matches))

            await create_idle_rooms(store, "room-")
            await close_matches(store, "closed-", CLOSED_MATCHES)
            await rewind_matches(store, "rewound-", REWOUND_MATCHES)
            await finish_jobs(store, "jobs/", DELETED_KEYS)
            await age(store, "room-", HOURS, play)

    asyncio.run(age_cluster())
    return times[HOURS - 19]


def ask(cluster, case: Case, values: dict[str, object]) -> Reply:
    method, target, body = case.request(values)
    media_type = "application/octet-stream" if isinstance(case.body, bytes) else "application/json"
    headers = {"Content-Type": media_type, "User-Agent": "faulty 2.0"}
    reply = send(method, cluster.endpoints[0] + target, body, headers, timeout_s=300)
    assert reply.status == case.status, (method, target, reply)
    return reply


def signal_and_read_counts(cluster, number: int) -> dict[str, Any]:
    path = cluster.folder / "n1" / "counts.json"
    path.unlink(missing_ok=True)
    cluster.signal("n1", number)
    until(path.exists, "the node does not report its counts")
    return json.loads(path.read_text())


@pytest.mark.parametrize("name", [*FAST_CASES, *(pytest.param(name, marks=pytest.mark.slow) for name in SLOW_CASES)])
def test_request_yields_and_replays_only_the_spaces_that_it_needs(running, label_time, name):
    case = CASES[name]
    group = next(IDLE_GROUPS) if re.search("{(room|group)}", repr(case)) else ""
    values = {"group": group, "room": f"{group}0", "other": f"{group}1", "then": label_time, "now": now()}
    for step in case.setup:
        body = ask(running, step, values).body
        described = body[0] if isinstance(body, list) else body
        values["id"] = described.get("id", described.get("uid")) if isinstance(described, dict) else ""
        values["lease"] = described.get("lease") if isinstance(described, dict) else ""

    signal_and_read_counts(running, signal.SIGUSR1)
    try:
        ask(running, case, values)
    finally:
        counts = signal_and_read_counts(running, signal.SIGUSR2)
        for update in ask(running, Case("GET updates?state=open"), {}).body:
            ask(running, Case(f"POST updates/{update['id']}/confirm"), {})

    replays = counts["replays"]
    assert counts["steps_max"] <= case.steps_max, " > ".join(counts["stack"])
    assert max(Counter(iteration for *_, iteration in replays).values(), default=0) <= CONSECUTIVE_REPLAYS_MAX
    assert min(1, case.replays) <= len({space for space, *_ in replays}) <= case.replays, replays[:20]
    repetitions = Counter((space, log_index, is_read) for space, log_index, is_read, _ in replays)
    assert [replay for replay, count in repetitions.items() if count > 1] == []


def test_every_operation_has_a_case_or_an_exemption():
    tested = {case.operation_id for case in CASES.values()}
    assert sorted([*tested, *EXEMPTIONS]) == sorted(operation.id for operation in OPERATIONS)
