"""A busy tenant takes neither the idempotency keys nor the ended updates that its neighbours need."""

from __future__ import annotations

import random
from itertools import count

import pytest

from lastgood.api.operation import Author
from lastgood_server.node.log.commands import (
    PUT_KEY_PREFIX,
    Authored,
    ConfirmUpdateOp,
    CreateSpaceOp,
    CreatingTx,
    Key,
    OpenSessionOp,
    OpenUpdateOp,
    RollbackOp,
    RollbackSpacesOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.levels import TENANT_SHARES
from lastgood_server.node.log.limits import HOUR_MS, StateLimits
from lastgood_server.node.log.results import Refusal, Replayed, RollbackDone, SessionDone, SpacesRolledBack, TxDone
from lastgood_server.node.snapshots.labels import find_update_snapshot
from lastgood_server.node.tables import update_overflow
from tests.unit.node.durable import DurableNode
from tests.unit.node.rig import Rig

KEYS_MAX = 100
KEY_NUMBERS = count()


def keyed(token: str | None, *, program: str = "", prefix: str = "") -> Authored:
    return Authored(Author(token, program, "::1"), Key(f"{prefix}{next(KEY_NUMBERS)}", b""))


def save(ident: Authored) -> Tx:
    return Tx("a", [(0, b"x")], ident)


def accepted_count(rig: Rig, operations) -> int:
    return sum(not isinstance(outcome, Refusal) for outcome in rig.apply(*operations))


def full_table(level: int = TENANT_SHARES) -> Rig:
    rig = Rig(limits=StateLimits(keys_max=KEYS_MAX), level=level)
    rig.apply(CreateSpaceOp("a"), TakeSnapshotsOp(["a"], label="good", pin="test"))
    assert accepted_count(rig, (save(keyed("game")) for _ in range(2 * KEYS_MAX))) == KEYS_MAX
    return rig


def test_reserve_serves_sessions_rollbacks_and_small_tenants() -> None:
    rig = full_table()
    assert "the table of idempotency keys is full" in rig.one(save(keyed("game"))).detail
    assert isinstance(rig.one(OpenSessionOp(keyed("game"))), SessionDone)
    assert isinstance(rig.one(RollbackOp("a", snapshot="@good", ident=keyed("game"))), RollbackDone)
    assert isinstance(rig.one(CreatingTx("b", [(0, b"x")], keyed("shop", prefix=PUT_KEY_PREFIX))), TxDone)
    ident = keyed("shop")
    result = rig.one(save(ident))
    assert isinstance(result, TxDone) and rig.one(save(ident)) == Replayed(result)
    assert rig.machine.cluster_reader.idempotency_usage == (1.0, "game")


def test_older_levels_have_no_reserve() -> None:
    rig = full_table(TENANT_SHARES - 1)
    refusal = Refusal("rate_limited", "the answers kept for idempotency keys count as 100, at most 100")
    assert rig.apply(OpenSessionOp(keyed("shop")), save(keyed("shop"))) == [refusal, refusal]


def test_reserve_is_bounded_and_one_tenant_cannot_exhaust_it() -> None:
    rig = full_table()
    assert accepted_count(rig, (OpenSessionOp(keyed("game")) for _ in range(KEYS_MAX))) == 20
    assert accepted_count(rig, (save(keyed("shop")) for _ in range(KEYS_MAX))) == 10
    assert accepted_count(rig, (OpenSessionOp(keyed("shop")) for _ in range(KEYS_MAX))) == 10
    assert accepted_count(rig, (save(keyed(f"token-{number}")) for number in range(KEYS_MAX))) == 10


def test_keys_in_the_reserve_do_not_fill_the_table() -> None:
    rig = full_table()
    rig.now_ms += HOUR_MS // 2
    assert accepted_count(rig, (OpenSessionOp(keyed("game")) for _ in range(20))) == 20
    rig.now_ms += HOUR_MS // 2
    assert accepted_count(rig, (save(keyed("game")) for _ in range(2 * KEYS_MAX))) == KEYS_MAX
    rig.now_ms += HOUR_MS
    rig.one(Tick())
    assert rig.machine.cluster_reader.idempotency_usage == (0, None)


def test_request_that_the_reserve_may_serve_is_not_mistaken_for_a_retry() -> None:
    """A handler skips the planning of a retry, so apply would run a rollback that has no target."""
    rig = full_table(TENANT_SHARES - 1)
    assert not rig.machine.cluster_reader.has_recorded_outcome(RollbackOp("a", ident=keyed("shop")))


def guard(rig: Rig, author: Author, label: str, names: list[str]) -> int:
    update_id = rig.one(OpenUpdateOp(label, 60_000, names, ident=Authored(author))).id
    rig.one(ConfirmUpdateOp(update_id))
    return update_id


def shop_and_game() -> Rig:
    rig = Rig(limits=StateLimits(updates_kept_max=6))
    rig.apply(*map(CreateSpaceOp, ("cart-1", "room-1", "room-2")))
    return rig


@pytest.mark.parametrize("has_tokens", [True, False])
def test_update_outlasts_the_guards_of_another_tenant_with_the_same_label(has_tokens: bool) -> None:
    rig = shop_and_game()
    guard(rig, Author("shop" if has_tokens else None, "shop 1.0", "::1"), "v2", ["cart-1"])
    for number in range(30):
        game = Author("game", f"job{number}", "::1") if has_tokens else Author(None, f"game/2.{number}", "::1")
        guard(rig, game, "v2", ["room-1", "room-2"])
    assert isinstance(rig.one(RollbackSpacesOp("update:v2", "cart-")), SpacesRolledBack)
    assert isinstance(rig.one(RollbackSpacesOp("update:1")), SpacesRolledBack)


def test_label_does_not_fall_back_to_an_older_update() -> None:
    rig = shop_and_game()
    old_id = guard(rig, Author("ops", "", "::1"), "v2", ["room-1"])
    for label in ["v2", *["other"] * 10]:
        guard(rig, Author("game", "", "::1"), label, ["room-1", "room-2"])
    for prefix in (None, "room-", "room-1"):
        refusal = rig.one(RollbackSpacesOp("update:v2", prefix))
        assert refusal.extra == {"known": False} and "lastgood snapshot list" in refusal.detail
    for name in (None, "room-1"):  # A fleet resolves labels from these lists.
        assert "v2" not in {info.label for info in rig.machine.update_reader.list_newest(name)}
    assert isinstance(rig.one(RollbackSpacesOp(f"update:{old_id}")), SpacesRolledBack)


@pytest.mark.parametrize("seed", range(6))
def test_random_history_agrees_with_the_older_level_an_unlimited_node_and_a_restarted_one(
    seed: int, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(update_overflow, "SCOPES_PER_LABEL_MAX", 3)
    rng = random.Random(seed)
    limits = StateLimits(updates_kept_max=8, keys_max=40, key_ttl_ms=6_000)
    rig, older, unlimited = Rig(limits=limits), Rig(limits=limits, level=TENANT_SHARES - 1), Rig()
    restarted = DurableNode(str(tmp_path), [], limits=limits)
    names = ["a", "cart-1", "cart-10", "room-1", "room-2", "room-3"]

    def apply(operation):
        """Returns the outcome at the current level, and that at the older level."""
        outcome = rig.one(operation)
        assert restarted.apply_raw(rig.raws[-1]) == [outcome]
        unlimited.apply_raw(rig.raws[-1])
        return outcome, older.apply_raw(rig.raws[-1])[0]

    for name in names:
        apply(CreateSpaceOp(name, policy={"labelled": 500}))
    forgotten_label_count = 0
    for update_id in range(1, 120):
        rig.now_ms += 100
        token = rng.choices(["game", "shop", "ops"], [12, 2, 1])[0]
        for operation in (save(keyed(token)), OpenSessionOp(keyed(token))):
            outcome, older_outcome = apply(operation)
            assert isinstance(older_outcome, Refusal) or not isinstance(outcome, Refusal)
        scope = {"prefix": rng.choice(["room-", "cart-1"])} if update_id % 4 == 0 else {"spaces": rng.sample(names, 2)}
        label = f"v{rng.randrange(12)}"
        apply(OpenUpdateOp(label, 60_000, ident=Authored(Author(token, "", "::1")), **scope))
        apply(ConfirmUpdateOp(update_id))
        if rng.random() < 0.2:
            restarted.checkpoint()
            restarted.close()
            restarted = DurableNode(str(tmp_path), restarted.log, limits=limits)

        registry, complete = rig.machine.registry, unlimited.machine.registry
        updates = registry.updates
        assert {key for key in updates.ended if key not in updates.overflow} == set(
            older.machine.registry.updates.ended
        )
        assert sum(info.counted_spaces for info in updates.ended.values()) <= 16
        assert updates.ended == restarted.machine.registry.updates.ended
        assert (
            updates.overflow.forgotten_labels.rows == restarted.machine.registry.updates.overflow.forgotten_labels.rows
        )
        assert set(updates.overflow.forgotten_labels.rows) <= {info.label for info in updates.ended.values()}
        forgotten_label_count += len(updates.overflow.forgotten_labels.rows)
        for info in complete.updates.ended.values():
            assert info.id in updates.ended or updates.may_have_forgotten(info.ended_ms)
        for label in {info.label for info in updates.ended.values()}:
            for prefix in (None, "room-", "cart-1", "cart-10"):
                assert updates.find_by_id_or_label(label, prefix) in (
                    None,
                    complete.updates.find_by_id_or_label(label, prefix),
                )
            for name in names:
                snapshot = find_update_snapshot(registry, registry.by_name[name], label)
                if not isinstance(snapshot, Refusal):
                    assert snapshot.id == find_update_snapshot(complete, complete.by_name[name], label).id
    assert forgotten_label_count and registry.idempotency.reserve_rows
    restarted.close()
