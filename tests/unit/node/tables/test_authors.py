"""Each change records its author, as the number of a row in a replicated table."""

from __future__ import annotations

import pytest

from lastgood.api.operation import Author
from lastgood_server.node.log.commands import (
    Authored,
    CreateSpaceOp,
    KvOp,
    KvStep,
    OpenSessionOp,
    RollbackOp,
    RollbackSpacesOp,
    SessionRequestId,
    TakeSnapshotsOp,
    Tx,
)
from lastgood_server.node.rollback.catch_up import CATCH_UPS_PER_TICK, pending_authors
from lastgood_server.node.tables import authors
from lastgood_server.node.tables.authors import AuthorTable
from tests.unit.node.durable import DurableNode
from tests.unit.node.rig import Rig

ANN, BOB = Author("ann", "shop 1.2", "10.0.0.7"), Author(None, "curl/8", "::1")
ROOMS = 2 * CATCH_UPS_PER_TICK  # more than follow a rollback at once


@pytest.fixture
def rig() -> Rig:
    made = Rig()
    made.apply(CreateSpaceOp("a"), OpenSessionOp())
    return made


def by(rig: Rig, name: str = "a") -> list[Author | None]:
    """Authors of all versions, newest first."""
    rows = next(found for found in rig.machine.version_reader.list_versions_in_slices(name) if found is not None)
    return [rig.machine.registry.authors.get(row.author) for row in rows]


def test_every_kind_of_write_records_its_author(rig: Rig) -> None:
    """Small ones in a row and by several, one of many pages, one that lowers the size, and a rollback."""
    large = [(0, memoryview(bytes(300_000)))]
    rig.apply(
        Tx("a", [(0, b"x")], ident=Authored(ANN, SessionRequestId(1, 1, 1))),
        Tx("a", [(0, b"y")], ident=Authored(BOB)),
        Tx("a", [(0, b"z")]),
        Tx("a", [(0, b"x")], ident=Authored(1, SessionRequestId(1, 2, 1))),
    )
    rig.one(Tx("a", large, ident=Authored(2)))
    rig.one(Tx("a", [], size=5, ident=Authored(ANN)))
    rig.one(RollbackOp("a", to_lvc=2, ident=Authored(2)))
    assert by(rig) == [BOB, ANN, BOB, ANN, None, BOB, ANN]
    assert [rig.bytes_of("a", at_lvc=lvc)[:1] for lvc in (1, 2, 3, 4, 7)] == [b"x", b"y", b"z", b"x", b"y"]
    assert [row.author for row in rig.machine.wal("a")][:4] == [1, 2, 0, 1]
    again = rig.one(Tx("a", [(0, b"x")], ident=Authored(ANN, SessionRequestId(1, 2, 1))))
    assert again.result.lvc == 4, "the same request, whoever is said to have made it"


def test_records_with_authors_are_undone_in_a_batch(rig: Rig) -> None:
    for number in range(200):
        rig.one(Tx("a", [(number * 7, b"%d" % number)], ident=Authored(ANN)))
    past = rig.bytes_of("a", at_lvc=20)
    rig.one(RollbackOp("a", to_lvc=20))
    assert rig.bytes_of("a") == past


def test_bulk_rollback_keeps_its_author_when_spaces_catch_up_later(rig: Rig) -> None:
    rig.apply(*[CreateSpaceOp(f"room-{n}") for n in range(ROOMS)])
    rig.one(TakeSnapshotsOp(prefix="room-", label="good"))
    rig.apply(*[Tx(f"room-{n}", [(0, b"bad")], ident=Authored(BOB)) for n in range(ROOMS)])
    rig.one(RollbackSpacesOp("@good", "room-", ident=Authored(ANN)))
    registry = rig.machine.registry
    pending = [pending_authors(registry, f"room-{n}") for n in range(ROOMS)]
    assert {(lvc, registry.authors.get(who)) for one in pending for lvc, who in one.items()} == {(2, ANN)}
    rig.one(Tx("room-1", [(0, b"new")], ident=Authored(BOB)))
    assert by(rig, "room-1") == [BOB, ANN, BOB]
    told = rig.machine.registry.events.other_ring[-1]
    assert (told.body["by"], told.body["program"], told.body["address"]) == ("ann", "shop 1.2", "10.0.0.7")


def test_authors_survive_a_restart(tmp_path) -> None:
    log: list[bytes] = []
    node = DurableNode(str(tmp_path / "n"), log)
    node.apply(CreateSpaceOp("a"), KvOp([KvStep("set", "k", b"v")], ident=Authored(BOB)), now_ms=1)
    node.apply(Tx("a", [(0, b"x")], ident=Authored(ANN)), now_ms=1)
    node.checkpoint()
    node.close()
    node = DurableNode(str(tmp_path / "n"), log)
    assert node.replayed == 0
    node.apply(Tx("a", [(0, b"y")], ident=Authored(BOB)), Tx("a", [(0, b"z")], ident=Authored(2)), now_ms=1)
    book = node.machine.registry.authors
    assert [book.get(row.author) for row in node.machine.wal("a")] == [ANN, BOB, ANN]


def test_evicted_author_gets_a_new_number(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authors, "AUTHORS_MAX", 3)
    book = AuthorTable()
    many = [Author(None, "p", str(number)) for number in range(5)]
    assert [book.number_of(one) for one in many] == [1, 2, 3, 4, 5]
    assert book.get(2) is None and book.get(3) == many[2] and book.number_of(many[4]) == 5
    assert book.number_of(many[0]) == 6 and len(book.numbers) == len(book.table.rows) == 3
