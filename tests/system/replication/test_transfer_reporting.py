"""HTTP, events, metrics and the CLI report a snapshot transfer consistently with the bytes that the proxies count."""

import asyncio
import json
import random
import re

import pytest
from click.testing import CliRunner

import lastgood
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.chaos.scenarios.base import SMALL_SETTINGS
from lastgood_server.tools.cli.main import cli as main
from tests.system.contract_client import Client, get_json
from tests.system.users import metric
from tests.waiting import PATIENT, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
MIB = 1 << 20
BYTES = 16 * MIB
RATE = MIB
FIELDS = [b"\0\0\0\0\0\0\0\0", b"\x01\0\0\0\0\0\0\0", b"position"]
CODECS = ("raw", "lz4", "zstd")


@pytest.fixture
def world(tmp_path):
    with Fabric() as fabric, fabric.cluster(tmp_path / "cluster", settings=PATIENT | SMALL_SETTINGS).up() as cluster:
        yield cluster, fabric


def game_like(rng, nbytes):
    return b"".join(rng.choice(FIELDS) if rng.random() < 0.8 else rng.randbytes(8) for _ in range(nbytes // 8))


def rows(node, direction):
    return [row for row in get_json(f"{node.http}/v1/transfers") if row["direction"] == direction]


def cli(node):
    """The newest incoming transfer as `lastgood transfers` shows it, as a table and as JSON. In a thread: a process
    takes seconds to start on a busy machine, and the transfer does not wait."""
    shown = [
        CliRunner().invoke(main, ["transfers", "--endpoints", node.http, *more]).output for more in (["--json"], [])
    ]
    return shown[1], next(row for row in json.loads(shown[0]) if row["total_bytes"] >= BYTES // 2)


async def fill(store, make):
    space = await store.space("big", create=True)
    rng = random.Random(1)
    for offset in range(0, BYTES, MIB):
        await space.write(offset, make(rng, MIB))


async def install(victim, looked):
    """Rows of the victim's install until it is done; `looked` is called with one that is on its way."""
    seen, look = [], None
    while not seen or seen[-1]["state"] != "done":
        # The large one; a short one may come before or after it.
        found = await asyncio.to_thread(rows, victim, "in")
        seen += [row for row in found if row["total_bytes"] >= BYTES // 2]
        if look is None and seen and seen[-1]["done_bytes"] > BYTES // 16:
            look = asyncio.ensure_future(asyncio.to_thread(looked))
        await asyncio.sleep(0.02)
    await look
    return seen


async def test_transfer_on_a_slow_link_is_compressed_and_reported_consistently(world):
    cluster, fabric = world
    leader = await eventually(cluster.leader)
    victim, third = (cluster.node(node_id) for node_id in cluster.ids if node_id != leader)
    others = [leader, third.id]
    await asyncio.to_thread(fabric.isolate, victim.id)
    async with lastgood.connect([cluster.node(leader).http]) as store:
        await fill(store, game_like)
    for other in others:
        fabric.shape(other, victim.id, rate=RATE, listeners=["bulk"])
    before = sum(fabric.sent(other, victim.id, "bulk") for other in others)
    looked, told = [], []
    async with lastgood.connect([victim.http]) as watching:
        watch = asyncio.ensure_future(collect(watching, told, "started", "resumed", "link", "finished"))
        await eventually(lambda: metric(victim.http, "event_streams") >= 1, "events are followed")
        await asyncio.to_thread(fabric.heal)
        seen = await asyncio.wait_for(install(victim, lambda: looked.append(cli(victim))), 60)
        await eventually(lambda: caught_up(cluster.node(leader), victim), "it has caught up")
        await eventually(lambda: finished(told, seen[-1]), "its end is told")
        watch.cancel()
    carried = sum(fabric.sent(other, victim.id, "bulk") for other in others) - before
    told_too([event for event in told if event.facts["id"] == seen[-1]["id"]], seen[-1])
    victim_log = (cluster.folder / victim.id / "node.log").read_text()
    agree(seen, looked, carried, victim, [cluster.node(other) for other in others], victim_log)


def caught_up(source, victim):
    """All installs are over, and the log has brought the rest."""
    return {row["state"] for row in rows(victim, "in")} == {"done"} and metric(victim.http, "applied_index") >= metric(
        source.http, "commit_index"
    )


async def overwrite(store, rng):
    """All of the space anew, twice: the journals that followers would need are gone then."""
    space = await store.space("big", create=True)
    for _ in range(2):
        for offset in range(0, BYTES // 2, MIB):
            await space.write(offset, rng.randbytes(MIB))


def open_to_one(cluster, fabric, victim, other):
    """All links heal, but `victim` gets no state from `other`. It sleeps meanwhile: not for a moment is there more."""
    cluster.pause(victim.id)
    fabric.heal()
    fabric.partition([victim.id], [other.id], listeners=["bulk"])


async def test_transfer_outpaced_by_writes_is_reported_and_finishes_when_they_stop(world):
    """During the first transfer, the whole state is rewritten and the journal is truncated, so an equally large
    transfer follows. Only one node acts as the source, because another source would continue with a newer state
    instead."""
    cluster, fabric = world
    source = cluster.node(await eventually(cluster.leader))
    victim, third = (node for node in cluster.nodes if node.id != source.id)
    await asyncio.to_thread(fabric.isolate, victim.id)
    async with (
        lastgood.connect([source.http]) as store,
        lastgood.connect([victim.http]) as watching,
    ):
        told, rng = [], random.Random(2)
        watch = asyncio.ensure_future(collect(watching, told, "started", "resumed", "outrun"))
        await eventually(lambda: metric(victim.http, "event_streams") >= 1, "events are followed")
        await overwrite(store, rng)
        open_to_one(cluster, fabric, victim, third)
        fabric.cut_after(source.id, victim.id, "bulk", MIB)
        cluster.resume(victim.id)
        await eventually(lambda: fabric.tripped(source.id, victim.id, "bulk"), "it began")
        await asyncio.to_thread(says_that_it_installs, victim)
        index = metric(source.http, "commit_index")
        await overwrite(store, rng)
        await eventually(
            lambda: all(metric(node.http, "journal_first_index") > index + 1 for node in (source, third)),
            "nobody has what follows the first state",
        )
        open_to_one(cluster, fabric, victim, third)
        cluster.resume(victim.id)
        await eventually(lambda: any(event.type == "transfer.outrun" for event in told), "it is said")
        await eventually(lambda: caught_up(source, victim), "it has caught up")
        watch.cancel()
    text, _ = await asyncio.to_thread(cli, victim)
    check_outrun(rows(victim, "in"), told, text, metric(victim.http, "transfers_outrun_total"))
    assert "transfer.outrun" in (cluster.folder / victim.id / "node.log").read_text()


async def collect(store, told, *kinds):
    async for event in store.events(types=[f"transfer.{kind}" for kind in kinds]):
        told.append(event)


def finished(told, row):
    return any((event.type, event.facts["id"]) == ("transfer.finished", row["id"]) for event in told)


def told_too(events, end):
    """Events of an install name the figures that its row shows."""
    first, last = [event.facts for event in events if event.type in ("transfer.started", "transfer.finished")]
    assert first["total_bytes"] == end["total_bytes"] and first["done_bytes"] < BYTES / 16
    for field in ("total_bytes", "done_bytes", "resent_bytes", "resumes", "lag_entries", "state"):
        assert last[field] == end[field], field
    assert [event.type for event in events].count("transfer.resumed") <= end["resumes"]


def check_outrun(all_rows, told, text, count):
    first, second = [one for one in reversed(all_rows) if one["total_bytes"] > BYTES // 4]
    assert first["reason"] is None
    assert second["reason"].startswith("writes outrun the transfer: ")
    assert second["total_bytes"] >= 0.9 * first["total_bytes"] and count == 1
    assert {one["state"] for one in all_rows} == {"done"}
    assert second["reason"] in text
    # The journal was cut, twice: each install says what it brings, and how far behind the node was.
    planned = [(event.index, event.facts["lag_entries"]) for event in told if event.type != "transfer.outrun"]
    assert {(one["index"], one["lag_entries"]) for one in (first, second)} <= set(planned)
    assert second["index"] - second["lag_entries"] == first["index"] and first["lag_entries"] > 0
    (event,) = [event for event in told if event.type == "transfer.outrun"]
    assert (event.facts["id"], event.facts["reason"], event.index) == (second["id"], second["reason"], second["index"])


def agree(seen, looked, carried, victim, senders, victim_log):
    end = seen[-1]
    for field in ("done_bytes", "wire_bytes", "resent_bytes", "resumes"):
        values = [row[field] for row in seen if row["id"] == end["id"]]
        assert values == sorted(values), field
    assert {row["total_bytes"] for row in seen if row["id"] == end["id"]} == {end["total_bytes"]}, "known at once"
    # Its pages are packed, as this link and these bytes call for, and both ends and the proxies count the same bytes.
    assert end["codec"] in ("lz4", "zstd")
    assert end["done_bytes"] == end["total_bytes"] >= BYTES / 2  # what the cut links held back comes by the log
    assert end["wire_bytes"] < 0.8 * end["done_bytes"]
    came = rows(victim, "in")  # as a rule one; a shorter one before it if entries came while the rest was written
    done_bytes, wire_bytes = (sum(row[field] for row in came) for field in ("done_bytes", "wire_bytes"))
    assert wire_bytes == pytest.approx(carried, rel=0.02)
    sent = [row for sender in senders for row in rows(sender, "out") if row["id"] in {row["id"] for row in came}]
    assert sum(row["wire_bytes"] for row in sent) == pytest.approx(wire_bytes, rel=0.02)
    assert sum(row["done_bytes"] for row in sent) == done_bytes
    # The log has the start and the end.
    logged = [json.loads(line) for line in victim_log.splitlines() if f'"id":"{end["id"]}"' in line]
    assert (logged[0]["event"], logged[-1]["event"]) == ("transfer.started", "transfer.finished")
    assert logged[-1]["summary"].startswith(f"{victim.id} ← {end['peer']}, {end['total_bytes'] / MIB:.1f} MiB")
    assert end["node"] == victim.id
    # Metrics.
    packed = {codec: metric(victim.http, f'transfer_page_bytes_total{{codec="{codec}"}}') for codec in CODECS}
    assert packed[end["codec"]] > 0 and end["lag_entries"] > 0
    undo_bytes = done_bytes - sum(packed.values())
    assert 0 <= undo_bytes < BYTES / 100 and packed["raw"] < done_bytes / 2
    assert metric(victim.http, "transfer_resent_bytes_total") == sum(row["resent_bytes"] for row in came)
    # The command line, on its way.
    text, row = looked[0]
    first = next(other for other in seen if other["done_bytes"] > BYTES // 16)
    assert first["done_bytes"] <= row["done_bytes"] <= end["done_bytes"]
    assert {**row, "endpoint": None}.keys() == {*first, "endpoint"}
    assert row["id"] == end["id"] and (row["eta_s"] is not None or row["state"] == "done")
    summary = r"(running +n. ← n., [0-9.]+ MiB of [0-9.]+ MiB.*, [0-9.]+ [KM]?i?B/s|done +n. ← n., [0-9.]+ MiB)"
    assert re.search(summary, text), text


def says_that_it_installs(node):
    api = Client({node.id: node.http})
    refused = api.ask("GET", "/v1/spaces/big")
    assert (refused.status, refused.code, refused.body["retryable"]) == (503, "installing", True)
    ready = api.ask("GET", "/readyz")
    assert ready.status == 503 and not {check["name"]: check["ok"] for check in ready.body}["installing"]
