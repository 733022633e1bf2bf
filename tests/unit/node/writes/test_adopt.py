"""Tests the adoption of another space's snapshot, and the hidden spaces that receive streams."""

import random

import pytest

from lastgood_server.node.log.commands import (
    AdoptOp,
    CreateSpaceOp,
    DeleteSpaceOp,
    RaiseLevel,
    RecallOp,
    RollbackOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.levels import BULK_OPERATIONS, THIS_BUILD
from lastgood_server.node.log.results import Refusal, RollbackDone
from lastgood_server.node.pages.digest import leaf_digest, root_digest
from lastgood_server.node.reads.pinned import DIGEST_ROW, pin_snapshot
from tests.unit.node.references import check_references
from tests.unit.node.rig import Rig

PAGE = 4096
TTL_S = 60.0
STAGING = ".receive-" + "0a" * 16


def fill(rig: Rig, name: str, seed: int, writes: int, pages: int = 600) -> None:
    chance = random.Random(seed)
    for _ in range(writes):
        offset = chance.randrange(pages * PAGE)
        rig.one(Tx(name, [(offset, memoryview(chance.randbytes(chance.randrange(1, 3 * PAGE))))]))


@pytest.fixture
def rig(level: int) -> Rig:
    """`a` with a past, and `b` with other bytes at its snapshot 1 and others again after it."""
    made = Rig(level=level)
    made.one(CreateSpaceOp("a"))
    made.one(CreateSpaceOp("b"))
    fill(made, "a", 1, 40)
    made.one(TakeSnapshotsOp(["a"], label="old"))
    fill(made, "a", 2, 10)
    fill(made, "b", 3, 30, pages=300)
    made.one(TakeSnapshotsOp(["b"]))
    fill(made, "b", 4, 5)
    return made


def test_adoption_replaces_the_content_and_can_be_rolled_back(rig: Rig) -> None:
    before, wanted = rig.bytes_of("a"), rig.bytes_of("b", snapshot="1")
    at = rig.machine.space("a")
    done = rig.one(AdoptOp("a", "b", "1", epoch=at.epoch, if_lvc=at.lvc))
    assert isinstance(done, RollbackDone)
    after = rig.machine.space("a")
    assert (after.lvc, after.epoch, after.size) == (at.lvc + 1, at.epoch + 1, len(wanted))
    assert rig.bytes_of("a") == wanted
    assert rig.bytes_of("a", snapshot=str(done.left_snapshot)) == before
    assert after.dirty_pages == 0

    fill(rig, "a", 5, 20)
    rig.one(TakeSnapshotsOp(["a"], label="new"))
    assert rig.bytes_of("a", at_lvc=after.lvc) == wanted
    assert rig.bytes_of("a", at_lvc=at.lvc) == before
    assert isinstance(rig.one(RollbackOp("a", to_lvc=at.lvc)), RollbackDone)
    assert rig.bytes_of("a") == before
    assert isinstance(rig.one(RollbackOp("a", snapshot="@old")), RollbackDone)
    rig.one(DeleteSpaceOp("b"))
    check_references(rig.heaps)


@pytest.mark.parametrize("level", [BULK_OPERATIONS - 1])
def test_recall_reports_the_version_that_it_restores(rig: Rig) -> None:
    at = rig.machine.space("a").lvc
    assert rig.one(AdoptOp("a", "b", "1")).to_lvc == 30
    rig.one(RaiseLevel(THIS_BUILD))
    assert rig.one(AdoptOp("a", "b", "1")).to_lvc == at + 1, "an import undoes no changes"
    assert rig.one(RecallOp("a", "b", "1", lvc=7)).to_lvc == 7
    told = [event.body["to_lvc"] for event in rig.machine.registry.events.other_ring if "to_lvc" in event.body]
    assert (told, rig.machine.space("a").lvc) == ([30, at + 1, 7], at + 3)


def test_adopted_pages_get_the_new_version_of_the_target_space(rig: Rig) -> None:
    """Equal versions of a page in one space mean equal bytes: what was adopted has a version of its own."""
    versions = {row.page: row.version for row in rig.machine.pages("a", limit=10_000)}
    done = rig.one(AdoptOp("a", "b", "1"))
    adopted = {row.page: row.version for row in rig.machine.pages("a", limit=10_000)}
    assert set(adopted) >= set(versions)
    assert set(adopted.values()) == {done.lvc}


@pytest.mark.parametrize(
    ("asked", "code"),
    [
        (AdoptOp("none", "b", "1"), "not_found"),
        (AdoptOp("a", "none", "1"), "not_found"),
        (AdoptOp("a", "b", "9"), "not_found"),
        (AdoptOp("a", "a", "1"), "bad_request"),
        (AdoptOp("a", "b", "1", epoch=99), "stale_epoch"),
        (AdoptOp("a", "b", "1", if_lvc=1), "conflict"),
        (AdoptOp("a", "b", "1", reason="x" * 1025), "bad_request"),
        (AdoptOp("wide", "b", "1"), "conflict"),
        (AdoptOp("small", "b", "1"), "too_large"),
    ],
)
def test_invalid_adoption_is_refused_without_effect(rig: Rig, asked: AdoptOp, code: str) -> None:
    rig.one(CreateSpaceOp("wide", page_size=8192))
    rig.one(CreateSpaceOp("small", max_pages=2))
    before = rig.bytes_of("a"), rig.machine.space("a")
    refused = rig.one(asked)
    assert isinstance(refused, Refusal)
    assert refused.code == code
    assert (rig.bytes_of("a"), rig.machine.space("a")) == before


def test_reverted_page_count_does_not_depend_on_shared_leaves(rig: Rig) -> None:
    """Whether leaf objects are shared is local; what adoption changes is not (a fork, then back into its origin)."""
    rig.one(CreateSpaceOp("c", from_space="a", from_snapshot="@old"))
    rig.one(Tx("c", [(5, memoryview(b"x"))]))
    rig.one(TakeSnapshotsOp(["c"]))
    done = rig.one(AdoptOp("a", "c", "1"))
    present = sum(1 for row in rig.machine.pages("a", limit=10_000))
    assert done.pages_reverted == present


def test_receiving_space_is_hidden_and_expires_with_its_last_snapshot(rig: Rig) -> None:
    assert rig.one(CreateSpaceOp(STAGING)).code == "bad_request"  # nothing in it would ever expire
    assert rig.one(CreateSpaceOp(STAGING[:-1], policy={"ttl_s": TTL_S})).code == "bad_request"
    rig.one(CreateSpaceOp(STAGING, policy={"ttl_s": TTL_S}))
    assert [space.name for space in rig.machine.list_spaces()] == ["a", "b"]
    assert [space.name for space in rig.machine.list_spaces(prefix=".")] == [STAGING]
    cut = rig.one(TakeSnapshotsOp(prefix=""))
    assert [info.space for info in cut.snapshots] == ["a", "b"]

    rig.now_ms += 30_000
    rig.one(TakeSnapshotsOp([STAGING]))  # somebody goes on with it
    rig.now_ms += 40_000
    rig.one(Tick())
    assert not isinstance(rig.machine.space(STAGING), Refusal)
    rig.now_ms += 30_000
    rig.one(Tick())
    assert isinstance(rig.machine.space(STAGING), Refusal)
    assert not isinstance(rig.machine.space("a"), Refusal)


def test_root_can_be_computed_from_digest_rows(rig: Rig) -> None:
    pinned = pin_snapshot(rig.machine.registry, "a", "@old")
    root = rig.root(pinned.uid, 1)
    rows = pinned.digest_rows(0, 2) + pinned.digest_rows(2, 100)
    leaves = [(number, leaf_digest(digests)) for number, digests in DIGEST_ROW.iter_unpack(rows)]
    assert root_digest(PAGE, pinned.size, leaves) == root
    last = (pinned.size - 1) // PAGE
    pages = pinned.pages([(3, 2), (last, 1)])
    whole = rig.bytes_of("a", snapshot="@old")
    assert pages[: 2 * PAGE] == whole[3 * PAGE : 5 * PAGE]
    assert pages[2 * PAGE :].rstrip(b"\0") == whole[last * PAGE :].rstrip(b"\0")
    assert len(pages) == 3 * PAGE


def test_labelled_snapshot_of_new_content_excludes_the_next_write(rig):
    """Whoever writes next, at once even, does not get into that snapshot."""
    sent = rig.bytes_of("b", snapshot="1")
    created, _ = rig.apply(CreateSpaceOp("c", from_space="b", from_snapshot="1", label="v7"), Tx("c", [(0, b"next")]))
    assert created.created
    assert rig.bytes_of("c", snapshot="@v7") == rig.bytes_of("c", snapshot="1") == sent != rig.bytes_of("c")
    adopted, _ = rig.apply(AdoptOp("a", "b", "1", label="v7"), Tx("a", [(0, b"next")]))
    kept = rig.machine.registry.by_name["a"].find("@v7", rig.machine.registry.level)
    assert kept.id == adopted.left_snapshot + 1
    assert rig.bytes_of("a", snapshot="@v7") == sent != rig.bytes_of("a")
    for bad in (CreateSpaceOp("d", label="7"), AdoptOp("a", "b", "1", label="@v")):
        assert "label" in rig.one(bad).detail
    assert "d" not in rig.machine.registry.by_name
