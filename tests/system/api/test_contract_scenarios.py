"""Scenarios that combine several operations of the HTTP contract, on three real nodes."""

import concurrent.futures
import http.client
import json
from base64 import b64decode
from datetime import UTC, datetime
from itertools import groupby
from operator import itemgetter
from urllib.parse import urlsplit

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.system.contract_client import Client, b64, snapshots
from tests.waiting import until

pytestmark = pytest.mark.cluster
NODES = 3


def test_written_bytes_are_readable_on_every_node(api, contract_cluster, room):
    raw = bytes(range(256)) * 40
    api.good("PUT", f"/v1/spaces/{room}/data?offset=100", raw)
    for node in contract_cluster.ids:
        reply = api.ask("GET", f"/v1/spaces/{room}/data?offset=100&length={len(raw)}", node=node)
        assert reply.body == raw
        part = api.ask("GET", f"/v1/spaces/{room}/data", node=node, Range="bytes=100-199")
        assert (part.status, part.body, part.headers["content-range"]) == (206, raw[:100], "bytes 100-199/10340")
    assert api.ask("GET", f"/v1/spaces/{room}/snapshots/@v1/data", Range="bytes=-10").body == b"0123456789"


def test_unwritten_bytes_are_zero_and_a_new_space_is_empty(api, room):
    api.good("PUT", f"/v1/spaces/{room}-e")
    reply = api.ask("GET", f"/v1/spaces/{room}-e/data", Range="bytes=0-")
    assert (reply.status, reply.body) == (200, b"")
    api.good("POST", f"/v1/spaces/{room}-e/tx", {"size": 10_000})
    assert api.good("GET", f"/v1/spaces/{room}-e/data") == bytes(10_000)


@pytest.mark.parametrize("version", [2**63 - 2, 2**63 - 1, 10**19 - 1])
def test_huge_version_is_refused(api, contract_cluster, room, version):
    expected_status = 410 if version == 2**63 - 2 else 400
    for node in contract_cluster.ids:
        for query in (f"data?at=version:{version}", f"moment?at=version:{version}", f"data?at_lvc={version}"):
            assert api.ask("GET", f"/v1/spaces/{room}/{query}", node=node).status == expected_status
        rollback = api.ask("POST", f"/v1/spaces/{room}/rollback", {"to": f"version:{version}"}, node=node)
        assert rollback.status == expected_status


def test_huge_offset_is_refused(api):
    assert api.good("GET", f"/v1/deleted?from={2**62}") == []
    assert api.ask("GET", f"/v1/deleted?from={2**63 - 1}").status == 400


def test_entity_tags_identify_versions_and_snapshots(api, room):
    live = api.ask("GET", f"/v1/spaces/{room}/data").headers["etag"]
    uid, epoch, lvc = live.strip('"').split("-")
    assert lvc == "4"
    assert api.ask("GET", f"/v1/spaces/{room}/data", If_None_Match=live).status == 304
    written = api.ask("PUT", f"/v1/spaces/{room}/data?offset=0", b"a", If_Match=live)
    assert (written.status, written.body["lvc"]) == (200, 5)
    assert api.ask("PUT", f"/v1/spaces/{room}/data?offset=0", b"a", If_Match=live).code == "precondition_failed"
    snapshot = api.good("GET", f"/v1/spaces/{room}/snapshots/1")
    reply = api.ask("GET", f"/v1/spaces/{room}/snapshots/1/data")
    assert reply.headers["etag"] == f'"{snapshot["root"]}"'
    assert api.ask("GET", f"/v1/spaces/{room}/snapshots/1/data", If_None_Match=reply.headers["etag"]).status == 304
    assert api.good("GET", f"/v1/spaces/{room}")["uid"] == int(uid)
    assert api.good("GET", f"/v1/spaces/{room}")["epoch"] == int(epoch)


def test_retry_returns_the_original_response(api, contract_cluster, room):
    key = {"Idempotency_Key": f"{room}-replay"}
    first = api.ask("PUT", f"/v1/spaces/{room}/data?offset=0", b"a", **key)
    api.good("PUT", f"/v1/spaces/{room}/data?offset=0", b"b")
    for node in contract_cluster.ids:
        again = api.ask("PUT", f"/v1/spaces/{room}/data?offset=0", b"a", node=node, **key)
        assert (again.status, again.body) == (200, first.body)
        assert again.headers["idempotency-replayed"] == "true"
    assert "idempotency-replayed" not in first.headers
    assert api.good("GET", f"/v1/spaces/{room}/data?length=1") == b"b"


def test_errors_are_replayed_and_replays_omit_local_timings(api, room):
    key = {"Idempotency_Key": f"{room}-refused"}
    target = f"/v1/spaces/{room}/tx"
    first = api.ask("POST", target, {"size": 1, "if": {"lvc": 99}}, **key)
    again = api.ask("POST", target, {"size": 1, "if": {"lvc": 99}}, **key)
    assert (first.code, again.code) == ("conflict", "conflict")
    assert again.headers["idempotency-replayed"] == "true"
    key = {"Idempotency_Key": f"{room}-rollback"}
    first = api.ask("POST", f"/v1/spaces/{room}/rollback", {"to": "snapshot:1"}, **key)
    again = api.ask("POST", f"/v1/spaces/{room}/rollback", {"to": "snapshot:1"}, **key)
    assert first.body["took_ms"] > 0
    local = {"took_ms": None, "writers": again.body["writers"]}  # who wrote lately is told by each answer anew
    assert again.body == {**first.body, **local}


def test_rollback_accepts_every_kind_of_moment(api, room):
    """A retry with the same idempotency key must not roll back a second time."""
    api.good("PUT", f"/v1/spaces/{room}/state", {"gold": 17})
    api.good("POST", f"/v1/spaces/{room}/snapshots", {"label": "fine"})
    update = api.good("POST", f"/v1/spaces/{room}/updates", {"label": "v9", "deadline_s": 60})["id"]
    api.good("POST", f"/v1/updates/{update}/confirm")
    then, lvc = datetime.now(UTC).isoformat(), api.good("GET", f"/v1/spaces/{room}")["lvc"]
    one, many = f"/v1/spaces/{room}/rollback", "/v1/rollbacks"
    named = [(one, f"lvc:{lvc}"), *((path, to) for to in (then, "@fine", "update:v9") for path in (one, many))]
    for path, to in named:
        asked = {"to": to, **({"prefix": room} if path == many else {})}
        bad = api.good("PUT", f"/v1/spaces/{room}/state", {"gold": -1})["lvc"]
        assert api.good("POST", path, {**asked, "dry_run": True})["dry_run"]
        for _ in range(2):
            api.good("POST", path, asked, Idempotency_Key=f"{room}-{bad}")
        assert api.good("GET", f"/v1/spaces/{room}/state") == {"gold": 17}
        assert api.good("GET", f"/v1/spaces/{room}")["lvc"] == bad + 1
        refused = api.ask("POST", path, {**asked, "to": "10m ago"})
        assert refused.code == "not_found", "it was made later"
        refused = api.ask("POST", path, {**asked, "to": "10 moons ago"})
        assert "2026-12-21T14:05:00Z" in refused.body["detail"], refused


def test_rollback_restores_the_bytes_and_can_itself_be_rolled_back(api, room):
    before = api.good("GET", f"/v1/spaces/{room}")
    dry = api.good("POST", f"/v1/spaces/{room}/rollback", {"to": "@v1", "dry_run": True})
    costs = {"undone": 1, "authors": [{"by": None, "program": "", "count": 1}]}
    assert "would discard 1 later change" in dry.pop("advice")
    assert dry.pop("taken") == api.good("GET", f"/v1/spaces/{room}/snapshots/@v1")["created"]
    assert dry == {"dry_run": True, "pages_changed": 1, "ranges": [[1, 1]], "to_lvc": 3, **costs}
    done = api.good("POST", f"/v1/spaces/{room}/rollback", {"to": "@v1"})
    assert (done["from_lvc"], done["to_lvc"], done["lvc"], done["snapshot"], done["pages_reverted"]) == (4, 3, 5, 1, 1)
    assert done["verified"] is True
    assert done["epoch"] > before["epoch"]
    assert api.good("GET", f"/v1/spaces/{room}/data?offset=4096&length=10") == b"0123456789"
    stale = api.ask("PUT", f"/v1/spaces/{room}/data?offset=0&epoch={before['epoch']}", b"x")
    assert stale.code == "stale_epoch"
    again = api.good("POST", f"/v1/spaces/{room}/rollback", {"to": done["undo"]})
    assert again["lvc"] == 6
    assert api.good("GET", f"/v1/spaces/{room}/data?offset=4096&length=10") == b"changed789"
    past = api.good("POST", f"/v1/spaces/{room}/rollback", {"lvc": 2})
    assert (past["to_lvc"], past["snapshot"]) == (2, None)
    assert len(api.good("GET", f"/v1/spaces/{room}/data")) == 4106
    kinds = [record["kind"] for record in api.good("GET", f"/v1/spaces/{room}/wal")]
    assert kinds.count("rollback") == 3


def test_wal_is_listed_oldest_first_without_gaps(api, room):
    records = api.good("GET", f"/v1/spaces/{room}/wal")
    assert [record["log_seq"] for record in records] == [1, 2, 3, 4]
    assert records[3]["before"] == b64(b"0123456")
    page = api.ask("GET", f"/v1/spaces/{room}/wal?limit=3")
    assert [record["log_seq"] for record in page.body] == [1, 2, 3]
    assert page.headers["link"].endswith('rel="next"')
    assert api.good("GET", _next(page))[0]["log_seq"] == 4


def test_earlier_states_can_be_rebuilt_from_the_wal(api, room):
    path = f"/v1/spaces/{room}"
    states = [api.good("GET", f"{path}/data")]
    for transaction in (
        {"writes": [{"offset": 0, "data": b64(bytes(range(1, 251)) * 80)}]},
        {"writes": [], "size": 19_990},  # within the last page
        {"writes": [{"offset": 4_000, "data": b64(b"x" * 17_000)}], "size": 5_000},  # whole pages, just written
        {"writes": [], "size": 6_000},
        {"writes": [], "size": 0},
    ):
        api.good("POST", f"{path}/tx", transaction)
        states.append(api.good("GET", f"{path}/data"))
    records = api.good("GET", f"{path}/wal?from_seq=5")
    assert [record["offset"] for record in records if "removed_at" in record] == [19_990, 5_000, 0]

    content = bytearray(states.pop())
    for _, records_of_version in groupby(reversed(records), key=itemgetter("lvc")):
        for record in records_of_version:
            offset, size = record["offset"], record["size_before"]
            before = b64decode(record["before"] or "")
            if "removed_at" in record:
                before = api.good("GET", f"{path}/data?at={record['removed_at']}&offset={offset}")
            content[offset : offset + len(before)] = before
            content = content[:size].ljust(size, b"\0")
        assert content == states.pop()
    assert not states


def _next(reply):
    return reply.headers["link"].partition(">")[0].lstrip("<")


def test_listings_are_paginated_with_link_headers(api, room):
    for letter in "abcde":
        api.good("PUT", f"/v1/spaces/{room}.{letter}")
    seen, target = [], f"/v1/spaces?limit=2&prefix={room}."
    while target:
        reply = api.ask("GET", target)
        seen += [space["name"] for space in reply.body]
        target = _next(reply) if "link" in reply.headers else None
    assert seen == [f"{room}.{letter}" for letter in "abcde"]
    newest = api.ask("GET", f"/v1/spaces/{room}/snapshots?limit=1")
    assert [snapshot["id"] for snapshot in newest.body] == [2]
    assert [snapshot["id"] for snapshot in api.good("GET", _next(newest))] == [1]


def test_pins_are_a_set_of_holders(api, room):
    target = f"/v1/spaces/{room}/snapshots/1"
    assert api.good("POST", f"{target}/pin")["pins"] == ["default"]
    assert api.good("POST", f"{target}/pin")["pins"] == ["default"]
    assert api.good("POST", f"{target}/pin", {"holder": "a"})["pins"] == ["a", "default"]
    assert api.good("POST", f"{target}/unpin")["pins"] == ["a"]
    assert api.good("POST", f"{target}/unpin", {"holder": "a"})["pins"] == []
    assert api.ask("DELETE", target).status == 204
    assert api.ask("GET", target).code == "not_found"


def test_unsupported_precondition_is_rejected(api, room):
    before = api.good("GET", f"/v1/spaces/{room}/data")
    write = {"offset": 0, "data": b64(b"over")}
    refused = api.ask("PUT", f"/v1/spaces/{room}/data?offset=0", b"over", If_None_Match="*")
    assert (refused.code, "If-None-Match" in refused.body["detail"]) == ("bad_request", True)
    assert api.ask("POST", f"/v1/spaces/{room}/tx", {"writes": [write]}, If_None_Match="*").code == "bad_request"
    assert api.ask("DELETE", f"/v1/spaces/{room}", If_None_Match="*").code == "bad_request"
    assert api.good("GET", f"/v1/spaces/{room}/data") == before


def test_long_poll_returns_the_same_events_on_every_node(api, contract_cluster, room):
    api.good("POST", f"/v1/spaces/{room}/rollback", {"to": "snapshot:1"})
    api.catch_up(room)  # a node lists only the events that it has applied
    (event,) = api.good("GET", f"/v1/events?index=0&wait=5s&space={room}&types=rollback.confirmed")
    assert (event["type"], event["space"], event["to_lvc"]) == ("rollback.confirmed", room, 3)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(
            api.ask, "GET", f"/v1/events?index={event['seq']}&wait=10s&space={room}&types=snapshot.created", node="n1"
        )
        taken = api.good("POST", f"/v1/spaces/{room}/snapshots", {"label": "late"})
        found = waiting.result(15).body
    assert [entry["id"] for entry in found][-1:] == [taken["id"]]
    api.catch_up(room)
    everywhere = [
        api.good("GET", f"/v1/events?index={event['seq']}&wait=5s&space={room}", node=node)
        for node in contract_cluster.ids
    ]
    assert everywhere[0] == everywhere[1] == everywhere[2]
    everything = api.good("GET", f"/v1/events?index=0&space={room}")
    page = api.ask("GET", f"/v1/events?index=0&space={room}&limit=1")
    assert page.body == everything[:1]
    rest = api.ask("GET", _next(page).replace("limit=1", "limit=1000"))
    assert (rest.body, "link" in rest.headers) == (everything[1:], False)


def test_event_stream_resumes_on_any_node(api, contract_cluster, room):
    def read(count, node, last=None):
        where = urlsplit(api.endpoints[node])
        connection = http.client.HTTPConnection(where.hostname, where.port, timeout=60)
        headers = {"Accept": "text/event-stream"} | ({"Last-Event-ID": last} if last else {})
        connection.request("GET", f"/v1/events?space={room}&types=snapshot.created", headers=headers)
        answer = connection.getresponse()
        assert answer.headers.get_content_type() == "text/event-stream"
        found = []
        while len(found) < count:
            line = answer.readline().decode()
            if line.startswith("id: ") and (following := answer.readline().decode()).startswith("data: "):
                found.append((line[4:-1], json.loads(following.removeprefix("data: "))))
        connection.close()
        return found

    api.catch_up(room)  # a node lists only the events that it has applied
    first = read(2, "n1", last=str(api.good("GET", f"/v1/events?index=0&wait=5s&space={room}")[0]["seq"] - 1))
    assert [event["id"] for _, event in first] == [1, 2]
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(read, 2, node, first[-1][0]) for node in contract_cluster.ids]
        snapshots(api, room, 2)
        everywhere = [reader.result(20) for reader in readers]
    assert [event["id"] for _, event in everywhere[0]] == [3, 4]
    assert everywhere[0] == everywhere[1] == everywhere[2]
    assert all(int(number) == event["seq"] for number, event in everywhere[0])


@pytest.mark.slow
def test_large_read_returns_a_single_version(api, room):
    """Reads 3 MiB while every byte is repeatedly overwritten. No response may mix two writes."""
    size = 3 * 1024 * 1024

    def write(value):
        body = msgspec.msgpack.encode({"writes": [{"offset": 0, "data": bytes([value]) * size}]})
        api.good("POST", f"/v1/spaces/{room}/tx", body, node="n1", Content_Type="application/msgpack")
        api.catch_up(room)  # the journal holds one such write: a node that misses two installs, and refuses reads

    def write_while_it_is_read():
        for value in range(2, 7):
            write(value)
            until(lambda value=value: value in seen, "no read shows the write")

    seen = set()
    write(1)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write_while_it_is_read)
        while not writing.done():
            reply = api.ask("GET", f"/v1/spaces/{room}/data")
            assert (reply.status, len(reply.body)) == (200, size)
            assert len(set(reply.body)) == 1
            assert int(reply.headers["x-lastgood-lvc"]) == 4 + reply.body[0]
            seen.add(reply.body[0])
        writing.result()


def test_metrics_of_an_active_leader_are_nonzero(api, contract_cluster, room):
    leader = until(contract_cluster.leader)
    api.good("POST", f"/v1/spaces/{room}/rollback", {"to": "snapshot:1"}, node=leader)
    text = api.raw("GET", "/metrics", node=leader).body.decode()
    found = {sample.name: sample.value for family in text_string_to_metric_families(text) for sample in family.samples}
    for name in (
        "lastgood_applied_index",
        "lastgood_commit_index",
        "lastgood_raft_term",
        "lastgood_raft_is_leader",
        "lastgood_raft_peers_reachable",
        "lastgood_raft_voters",
        "lastgood_raft_voters_reachable",
        "lastgood_memory_limit_bytes",
        "lastgood_memory_private_bytes",
        "lastgood_journal_bytes",
        "lastgood_journal_syncs_total",
        "lastgood_journal_fsync_seconds_count",
        "lastgood_commit_latency_seconds_count",
        "lastgood_batch_operations_count",
        "lastgood_rollback_latency_seconds_count",
        "lastgood_spaces",
        "lastgood_snapshots",
        "lastgood_undo_bytes",
        "lastgood_heap_bytes",
        "lastgood_disk_free_bytes",
        "sync_memory_bytes_used",
        "sync_rollback_success_rate",
        "process_resident_memory_bytes",
    ):
        assert found[name] > 0, name
    assert 'sync_memory_bytes_used{role="leader"}' in text
    assert 'lastgood_requests_total{op="postRollback",status="200"}' in text


def test_aborted_or_expired_update_counts_as_one_rollback(started):
    """Uses its own node, because updates that other tests left open on a shared cluster would expire and be counted."""

    def counted() -> float:
        text = api.raw("GET", "/metrics").body.decode()
        samples = (sample for family in text_string_to_metric_families(text) for sample in family.samples)
        return next(one.value for one in samples if one.name == "lastgood_rollback_latency_seconds_count")

    api, both = Client({"n1": started().endpoints[0]}), {"spaces": ["room-a", "room-b"], "label": "v2"}
    for name in both["spaces"]:
        api.good("PUT", f"/v1/spaces/{name}", {})
    api.good("PUT", "/v1/spaces/room-a/data?offset=0", b"good")
    before = counted()
    for end in ("confirm", "abort"):
        opened = api.good("POST", "/v1/updates", {**both, "deadline_s": 60})
        api.good("POST", f"/v1/updates/{opened['id']}/{end}", {})
    assert counted() == before + 1
    opened = api.good("POST", "/v1/updates", {**both, "deadline_s": 0.01})
    until(lambda: api.good("GET", f"/v1/updates/{opened['id']}")["state"] == "expired")
    assert counted() == before + 2


def test_unconfirmed_update_is_rolled_back_automatically(api, contract_cluster, room):
    before = api.good("GET", f"/v1/spaces/{room}")
    opened = api.good("POST", f"/v1/spaces/{room}/updates", {"label": "v3", "deadline_s": 0.3})
    assert (opened["state"], opened["rollback"], opened["ended"]) == ("open", None, None)
    assert opened["deadline"] > opened["opened"]
    bad = api.ask("PUT", f"/v1/spaces/{room}/data?offset=4096&epoch={before['epoch']}", b"bad")
    assert bad.status == 200 or bad.code == "stale_epoch", bad  # the deadline may have passed already
    (event,) = api.good("GET", f"/v1/events?index=0&wait=15s&space={room}&types=update.expired")
    assert (event["id"], event["label"], event["snapshot"]) == (opened["id"], "v3", opened["snapshot"])
    for node in contract_cluster.ids:
        ended = api.good("GET", f"/v1/spaces/{room}/updates/{opened['id']}", node=node)
        assert (ended["state"], ended["rollback"]["snapshot"]) == ("expired", opened["snapshot"])
        assert api.good("GET", f"/v1/spaces/{room}/data?offset=4096&length=10", node=node) == b"changed789"
    after = api.good("GET", f"/v1/spaces/{room}")
    assert (after["state"], after["epoch"]) == ("active", before["epoch"] + 1) == ("active", ended["rollback"]["epoch"])
    assert api.ask("POST", f"/v1/updates/{opened['id']}/confirm").body["state"] == "expired"
    stale = api.ask("PUT", f"/v1/spaces/{room}/data?offset=0&epoch={before['epoch']}", b"late")
    assert stale.code == "stale_epoch"
    (back,) = api.good("GET", f"/v1/events?index=0&wait=15s&space={room}&types=rollback.confirmed")
    assert (back["update"], back["left_snapshot"]) == (opened["id"], ended["rollback"]["left_snapshot"])


def test_aborting_an_update_rolls_back_all_its_spaces(api, contract_cluster, room):
    api.good("PUT", f"/v1/spaces/{room}-2")
    opened = api.good("POST", "/v1/updates", {"prefix": room, "label": "v3", "deadline_s": 60})
    assert (opened["space"], opened["snapshot"]) == (None, None)
    assert [part["space"] for part in opened["spaces"]] == [room, f"{room}-2"]
    for part in opened["spaces"]:
        assert api.good("GET", f"/v1/spaces/{part['space']}")["state"] == "updating"
        api.good("PUT", f"/v1/spaces/{part['space']}/data?offset=0", b"bad")
        assert api.good("GET", f"/v1/spaces/{part['space']}/snapshots/{part['snapshot']}")["reason"] == "update"
    (seen,) = api.good("GET", f"/v1/spaces/{room}-2/updates")
    assert (seen["id"], seen["space"], seen["snapshot"]) == (opened["id"], f"{room}-2", opened["spaces"][1]["snapshot"])
    aborted = api.good("POST", f"/v1/spaces/{room}-2/updates/{opened['id']}/abort", {"reason": "red"})
    assert (aborted["state"], aborted["reason"], aborted["rollback"]["to_lvc"]) == ("aborted", "red", 0)
    assert [part["rollback"] is not None for part in aborted["spaces"]] == [True, True]
    assert api.good("GET", f"/v1/spaces/{room}-2/data") == b""
    assert api.good("GET", f"/v1/spaces/{room}/data?length=3") != b"bad"
    assert api.good("POST", f"/v1/updates/{opened['id']}/abort")["state"] == "aborted"


def test_idempotency_key_opens_one_update_across_all_nodes(api, contract_cluster, room):
    key = {"Idempotency_Key": f"{room}-update"}
    asked = {"label": "v3", "deadline_s": 60}
    first = api.ask("POST", f"/v1/spaces/{room}/updates", asked, **key)
    for node in contract_cluster.ids:
        again = api.ask("POST", f"/v1/spaces/{room}/updates", asked, node=node, **key)
        assert (again.status, again.body) == (201, first.body)
        assert again.headers["idempotency-replayed"] == "true"
    confirmed = api.good("POST", f"/v1/spaces/{room}/updates/{first.body['id']}/confirm")
    assert confirmed == api.good("POST", f"/v1/updates/{first.body['id']}/confirm")
    assert [update["id"] for update in api.good("GET", f"/v1/spaces/{room}/updates")] == [first.body["id"]]
