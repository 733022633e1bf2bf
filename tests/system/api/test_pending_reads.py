"""Every read of a space gives the same response before and after the space has caught up with a bulk operation.

Every route that reads one space needs an entry in TARGETS.
"""

import itertools
import sys
import time
from datetime import UTC, datetime

import pytest

from lastgood.api.catalogue import OPERATIONS
from lastgood.api.operation import Role
from tests.system.contract_client import ROUTER, Client

pytestmark = pytest.mark.cluster

# Two spaces are enough for a bulk operation, and a space catches up only when an entry touches it.
LAZY_NODE = """
import sys
from lastgood_server.cluster import node_main
from lastgood_server.node.apply import applier

applier.CATCH_UPS_PER_ENTRY = applier.CATCH_UPS_PER_TICK = 0
sys.exit(node_main.main(sys.argv[1:]))
"""
NODE_COMMAND = (sys.executable, "-P", "-c", LAZY_NODE)
ROOM_COUNT = 1_030  # more than a request handles immediately

# Each room has the versions 1 (labelled `good`) and 2. A rollback creates version 3.
MOMENTS = ("good", "version:1", "version:2", "version:3", "later", "{then}", "{now}")
SNAPSHOTS = ("good", "later", "latest")
TARGETS = [
    "",
    "/reach",
    "/pages",
    "/updates",
    "/updates/{update}",
    "/data",
    "/state",
    "/state/log",
    "/state/log?path=gold&limit=1",
    "/snapshots",
    "/snapshots?limit=1",
    *(f"/wal?{query}" for query in ("", "limit=1", "from_lvc=2", "from_lvc=3", "from_lvc=4", "from_seq=3&limit=2")),
    *(f"/versions?{query}" for query in ("", "limit=1", "before=3", "before=4&step=2")),
    *(f"/{route}={moment}" for route in ("data?at", "state?at", "moment?at", "state/diff?from") for moment in MOMENTS),
    *(
        f"/snapshots/{snapshot}{route}"
        for snapshot in SNAPSHOTS
        for route in ("", "/state", "/data", "/digests", "/pages?ranges=0-0", "/diff/good")
    ),
    "/sql",
]
COMPARED_HEADERS = ("etag", "link", "x-lastgood-lvc", "x-lastgood-epoch")
ROOM_NUMBERS = itertools.count()


def test_every_route_that_reads_a_space_is_covered() -> None:
    paths = [f"/v1/spaces/a{target}".format(update=1, then="", now="").partition("?")[0] for target in TARGETS]
    covered = {ROUTER.route(method_of(path), path).operation.id for path in paths}
    assert covered == {
        operation.id for operation in OPERATIONS if "{space}" in operation.path and operation.role == Role.READ
    }


def method_of(path: str) -> str:
    return "POST" if path.endswith("/sql") else "GET"


@pytest.fixture(scope="module")
def api(running) -> Client:
    api = Client({"n1": running.endpoints[0]})
    for start in range(0, ROOM_COUNT, 206):
        saves = [{"space": f"room-{number}", "state": {}, "create": True} for number in range(start, start + 206)]
        api.good("POST", "/v1/states", {"atomic": False, "saves": saves})
    return api


def timestamp() -> str:
    time.sleep(0.005)  # separates it from the entries before and after
    now = datetime.now(UTC)
    time.sleep(0.005)
    return now.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def roll_back(api: Client, update: int, **fields: object) -> str:
    api.good("POST", f"/v1/updates/{update}/confirm", {})
    return api.good("POST", "/v1/rollbacks", {"prefix": "room-", **fields})["undo"]


def take_snapshots(api: Client, update: int, then: str) -> None:
    api.good("POST", f"/v1/updates/{update}/confirm", {})
    api.good("POST", "/v1/snapshots", {"prefix": "room-", "label": "later"})


BULK_OPERATIONS = {
    "snapshot": take_snapshots,
    "abort": lambda api, update, then: api.good("POST", f"/v1/updates/{update}/abort", {}),
    "rollback to a label": lambda api, update, then: roll_back(api, update, to="good"),
    "rollback to a time": lambda api, update, then: roll_back(api, update, at=then),
    "rollback of a field": lambda api, update, then: roll_back(api, update, to="good", only="gold"),
    "rollback and undo": lambda api, update, then: api.good(
        "POST", "/v1/rollbacks", {"to": "@" + roll_back(api, update, to="good").removeprefix("@")}
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("operation", BULK_OPERATIONS)
def test_responses_do_not_depend_on_catching_up(api: Client, operation: str) -> None:
    room = f"/v1/spaces/room-new-{next(ROOM_NUMBERS)}"
    api.good("PUT", f"{room}/state?create=true", {"gold": 17, "turn": 1})
    api.good("POST", "/v1/snapshots", {"prefix": "room-", "label": "good"})
    update = api.good("POST", "/v1/updates", {"prefix": "room-", "label": "deploy", "deadline_s": 600})["id"]
    then = timestamp()
    api.good("PUT", f"{room}/state", {"gold": -1, "turn": 2})
    BULK_OPERATIONS[operation](api, update, then)
    targets = [room + target.format(update=update, then=then, now=timestamp()) for target in TARGETS]

    def read_all() -> dict[str, object]:
        responses = {}
        for target in targets:
            reply = api.ask(method_of(target), target, {"query": "select 1"} if method_of(target) == "POST" else None)
            if target.endswith("/pages"):  # Each node computes the digests in the background.
                reply.body = [row | {"digest": None} for row in reply.body]
            responses[target] = (reply.status, reply.body, [reply.headers.get(name) for name in COMPARED_HEADERS])
        return responses

    pending = read_all()
    assert api.ask("PUT", f"{room}/data?offset=0&epoch=0", b"x").status == 409  # makes the space catch up
    caught_up = read_all()
    for target in targets:
        assert pending[target] == caught_up[target], target
    assert pending[f"{room}/versions?"][1][0]["lvc"] == pending[room][1]["lvc"]
