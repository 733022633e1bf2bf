"""A follower forwards a large transaction in parts, and the leader commits it exactly once."""

import os

import msgspec
import pytest

from tests.system.contract_client import Client, Reply, stream_all
from tests.waiting import until

pytestmark = pytest.mark.cluster
NODES = 3
MIB = 1 << 20


def test_large_transaction_through_a_follower_is_one_transaction(api: Client, room: str) -> None:
    leader = until(lambda: api.good("GET", "/v1/cluster")["leader"])
    follower = next(node for node in api.endpoints if node != leader)
    first, second = os.urandom(3 * MIB + 5), os.urandom(2 * MIB)
    body = msgspec.msgpack.encode({"writes": [{"offset": 7, "data": first}, {"offset": MIB, "data": second}]})
    headers = {"Content-Type": "application/msgpack", "Idempotency-Key": "large-1"}
    target = f"/v1/spaces/{room}/tx"

    def post(sent: bytes, node: str) -> Reply:
        """Repeats under the key while the outcome is open: this cluster gives a request little time."""
        undecided = ("no_leader", "unknown_outcome")
        return until(lambda: (reply := api.raw("POST", target, sent, headers, node)).code not in undecided and reply)

    done = post(body, follower)
    assert (done.status, done.body["lvc"]) == (200, 5), done
    again = post(body, leader)
    assert (again.status, again.body, again.headers.get("idempotency-replayed")) == (200, done.body, "true")
    other = msgspec.msgpack.encode({"writes": [{"offset": 7, "data": second}]})
    assert post(other, follower).code == "idempotency_conflict"
    expected = bytearray(9000) + bytes(5 * MIB)
    expected[7 : 7 + len(first)] = first
    expected[MIB : MIB + len(second)] = second
    read = api.ask("GET", f"/v1/spaces/{room}/data?offset=7&length={len(first)}", node=follower)
    assert read.body == bytes(expected[7 : 7 + len(first)])


def test_internal_operations_are_unavailable_to_clients(api: Client, room: str) -> None:
    asked = {"stage": "x", "part": 0, "writes": [{"offset": 0, "data": b"x"}]}
    answers = stream_all(next(iter(api.endpoints.values())), [(1, "stagePart", asked), (2, "commitStaged", {})])
    assert [answers[number][0] for number in (1, 2)] == [404, 404]
