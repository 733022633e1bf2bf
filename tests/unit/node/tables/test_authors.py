"""Each change records its author, as the number of a row in a replicated table."""

import pytest

from lastgood.api.operation import Author
from lastgood_server.node.log.commands import (
    Audit,
    Authored,
    CreateSpaceOp,
    KvOp,
    KvStep,
    OpenSessionOp,
    RaiseLevel,
    RollbackOp,
    RollbackSpacesOp,
    SessionRequestId,
    TakeSnapshotsOp,
    Tx,
)
from lastgood_server.node.log.levels import AUTHOR_LAST_USE, THIS_BUILD
from lastgood_server.node.rollback.catch_up import CATCH_UPS_PER_TICK
from lastgood_server.node.tables import authors
from lastgood_server.node.tables.authors import AuthorTable
from tests.compat.replay import Replay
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
    records = [rig.machine.version_reader.pending_records(f"room-{n}") for n in range(ROOMS)]
    pending = [{lvc: record.author for lvc, record in by_lvc.items()} for by_lvc in records]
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
    assert [book.use(one) for one in many] == [1, 2, 3, 4, 5]
    assert book.get(2) is None and book.get(3) == many[2] and book.use(many[4]) == 5
    assert book.use(many[0]) == 6 and len(book.numbers) == len(book.table.rows) == 3


def visitor(number: int) -> Tx:
    return Tx("a", [(0, b"v")], ident=Authored(Author(None, "cron", f"10.1.0.{number}")))


@pytest.mark.parametrize("level", [AUTHOR_LAST_USE - 1, AUTHOR_LAST_USE])
def test_flood_of_authors_does_not_evict_one_that_keeps_writing(monkeypatch: pytest.MonkeyPatch, level: int) -> None:
    monkeypatch.setattr(authors, "AUTHORS_MAX", 200)
    rig = Rig(level=level)
    rig.one(CreateSpaceOp("a", ident=Authored(ANN)))
    for start in range(0, 600, 50):
        rig.apply(*map(visitor, range(start, start + 50)), Tx("a", [(0, b"x")], ident=Authored(1)))
    book = rig.machine.registry.authors
    assert (book.get(1), len(book.numbers)) == (ANN if level == AUTHOR_LAST_USE else None, 200)


def test_last_use_is_stored_once_per_hour_and_decides_the_eviction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authors, "AUTHORS_MAX", 2)
    rig = Rig()
    book = rig.machine.registry.authors
    rig.apply(CreateSpaceOp("a", ident=Authored(ANN)), Tx("a", [(0, b"x")], ident=Authored(BOB)))
    for number in (2, 1):
        rig.now_ms += 3_600_000
        rig.one(Tx("a", [(0, b"x")], ident=Authored(number)))
        assert number in book.last_uses.take_changed()
        rig.now_ms += 60_000
        rig.one(Tx("a", [(0, b"y")], ident=Authored(number)))
        assert not book.last_uses.take_changed()
    rig.one(visitor(1))
    assert (book.get(1), book.get(2)) == (ANN, None)
    rig.one(Tx("a", [(0, b"x")], ident=Authored(BOB)))
    assert book.numbers[BOB] == 4


def test_eviction_order_survives_an_upgrade_and_a_restart(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authors, "AUTHORS_MAX", 3)
    node = DurableNode(str(tmp_path / "n"), [], level=AUTHOR_LAST_USE - 1)
    node.apply(CreateSpaceOp("a", ident=Authored(ANN)), visitor(1), visitor(2), now_ms=1)
    node.apply(RaiseLevel(THIS_BUILD), now_ms=1)
    node.apply(Tx("a", [(0, b"x")], ident=Authored(1)), now_ms=1)
    for newcomer, retained_numbers in ((3, [1, 3, 4]), (4, [1, 4, 5]), (5, [4, 5, 6])):
        node.checkpoint()
        node.close()
        node = DurableNode(str(tmp_path / "n"), node.log)
        assert node.replayed == 0
        node.apply(visitor(newcomer), now_ms=1)
        assert sorted(node.machine.registry.authors.numbers.values()) == retained_numbers


def test_audit_detects_a_different_last_use() -> None:
    def audit_digest(used_number: int) -> bytes:
        replay = Replay()
        replay.apply(RaiseLevel(THIS_BUILD))
        replay.apply(visitor(1), visitor(2))
        replay.now_ms += 3_600_000
        replay.apply(Tx("missing", [], ident=Authored(used_number)))
        replay.apply(Audit())
        return next(effect for effect in replay.effects[-1] if isinstance(effect, bytes))

    assert audit_digest(1) == audit_digest(1) != audit_digest(2)
