"""A busy tenant takes neither the idempotency keys nor the ended updates that its neighbours need."""

import random
from itertools import count, product

import pytest

from lastgood.api.operation import Author
from lastgood_server.node.log.commands import (
    PUT_KEY_PREFIX,
    AbortUpdateOp,
    Authored,
    ConfirmUpdateOp,
    CreateSpaceOp,
    CreatingTx,
    DeleteSnapshotOp,
    DeleteSpaceOp,
    Key,
    OpenSessionOp,
    OpenUpdateOp,
    RollbackOp,
    RollbackSpacesOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.levels import SPACES_AFTER_OLD_UPDATES, TENANT_SHARES
from lastgood_server.node.log.limits import HOUR_MS, StateLimits
from lastgood_server.node.log.results import Refusal, Replayed, RollbackDone, SessionDone, SpacesRolledBack, TxDone
from lastgood_server.node.rollback.resolve import BulkTarget, NoTargetReason, resolve
from lastgood_server.node.snapshots.labels import find_update_snapshot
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
    assert not rig.machine.cluster_reader.is_decided(keyed("shop").ident)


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


GAME, SHOP, OPS = (Author(token, "", "::1") for token in ("game", "shop", "ops"))


def prefix_guard(rig: Rig, author: Author, label: str, prefix: str) -> int:
    update_id = rig.one(OpenUpdateOp(label, 60_000, prefix=prefix, ident=Authored(author))).id
    rig.one(ConfirmUpdateOp(update_id))
    return update_id


def corrupt(rig: Rig, *names: str) -> None:
    rig.apply(*(Tx(name, [(0, b"bad")]) for name in names))


@pytest.mark.parametrize("level", [TENANT_SHARES - 1, TENANT_SHARES])
@pytest.mark.parametrize("old_room", ["deleted", "lacks its snapshot"])
def test_prefix_rollback_does_not_reach_back_to_a_displaced_run_with_the_same_label(level: int, old_room: str) -> None:
    rig = Rig(limits=StateLimits(updates_kept_max=6), level=level)
    rig.apply(*map(CreateSpaceOp, ("room-0", "room-1", "room-2")))
    guard(rig, GAME, "nightly", ["room-0", "room-1", "room-2"])
    rig.one(Tx("room-0", [(0, b"valid")]))
    if old_room == "deleted":
        rig.one(DeleteSpaceOp("room-0"))
    else:
        rig.one(DeleteSnapshotOp("room-0", str(rig.machine.update_reader.find(1).parts[0].snapshot)))
    for _ in range(3):
        guard(rig, GAME, "nightly", ["room-1", "room-2"])
    assert isinstance(rig.one(RollbackSpacesOp("update:nightly", "room-")), SpacesRolledBack)
    if old_room == "deleted":
        assert "room-0" not in rig.machine.registry.spaces.uids
    else:
        assert rig.bytes_of("room-0") == b"valid"


@pytest.mark.parametrize("guard_count", [2, 12], ids=["partly displaced", "displaced"])
def test_release_of_several_updates_with_one_label_is_rolled_back_as_a_whole(guard_count: int) -> None:
    rig = Rig(limits=StateLimits(updates_kept_max=12))
    carts = ["cart-1", "cart-2", "cart-3"]
    rooms = [f"room-{number}" for number in range(5)]
    rig.apply(*map(CreateSpaceOp, carts + rooms), *(Tx(name, [(0, b"old")]) for name in carts))
    guard(rig, SHOP, "v2", ["cart-1"])
    guard(rig, SHOP, "v2", ["cart-2"])
    rig.one(AbortUpdateOp(rig.one(OpenUpdateOp("v2", 60_000, ["cart-3"], ident=Authored(SHOP))).id))
    guard(rig, SHOP, "v2", ["cart-3"])
    corrupt(rig, *carts)
    rig.one(DeleteSpaceOp("cart-1"))
    for _ in range(guard_count):
        guard(rig, GAME, "v2", rooms)
    assert isinstance(rig.one(RollbackSpacesOp("update:v2", "cart-")), SpacesRolledBack)
    assert [rig.bytes_of(name) for name in carts] == [b"old"] * 3


def shop_and_players() -> tuple[Rig, list[str]]:
    """Returns a node with a cart, and the names of its rooms, which have no common prefix."""
    rig = Rig(limits=StateLimits(updates_kept_max=250))
    rooms = [first + second for first in "abcdefghij" for second in "abcdefghij"]
    rig.apply(*map(CreateSpaceOp, ["cart-1", *rooms]), Tx("cart-1", [(0, b"old")]))
    return rig, rooms


@pytest.mark.parametrize("last_label", ["migrate", "other"])
def test_long_update_keeps_its_label_while_newer_ones_are_displaced(last_label: str) -> None:
    rig, rooms = shop_and_players()
    update_id = rig.one(OpenUpdateOp("migrate", 600_000, prefix="cart-", ident=Authored(SHOP))).id
    for label in ["migrate"] * 4 + [last_label] * 2:
        guard(rig, GAME, label, rooms)
    registry = rig.machine.registry
    assert not isinstance(find_update_snapshot(registry, registry.by_name["cart-1"], "migrate"), Refusal)
    rig.one(ConfirmUpdateOp(update_id))
    corrupt(rig, "cart-1")
    prefix = "cart-" if last_label == "migrate" else None
    assert isinstance(rig.one(RollbackSpacesOp("update:migrate", prefix)), SpacesRolledBack)
    assert rig.bytes_of("cart-1") == b"old"


def test_forgotten_update_of_other_spaces_neither_disables_nor_hides_an_update() -> None:
    rig, rooms = shop_and_players()
    update_id = prefix_guard(rig, SHOP, "v2", "cart-")
    for label in ["v2", *["other"] * 6]:
        guard(rig, GAME, label, rooms)
    for name in (None, "cart-1"):
        assert update_id in [info.id for info in rig.machine.update_reader.list_newest(name)]
    for prefix in ("cart-", "car"):
        corrupt(rig, "cart-1")
        assert isinstance(rig.one(RollbackSpacesOp("update:v2", prefix)), SpacesRolledBack)
        assert rig.bytes_of("cart-1") == b"old"
    for prefix in (None, "c"):  # These include rooms, for which the label denotes the forgotten update.
        assert rig.one(RollbackSpacesOp("update:v2", prefix)).extra == {"known": False}


@pytest.mark.parametrize("older", ["room-", "room-1", ["room-1"]], ids=str)
@pytest.mark.parametrize("newer", ["r", "room-1", ["room-1"]], ids=str)
@pytest.mark.parametrize("lists_spaces", [True, False])
def test_label_does_not_fall_back_whichever_way_the_updates_overlap(older, newer, lists_spaces: bool) -> None:
    rig = Rig(limits=StateLimits(updates_kept_max=6, update_spaces_max=10 if lists_spaces else 1))
    rig.apply(*map(CreateSpaceOp, ("room-1", "room-10", "zone")))
    for author, scope in ((OPS, older), (GAME, newer)):
        (prefix_guard if isinstance(scope, str) else guard)(rig, author, "v2", scope)
    for _ in range(20):
        guard(rig, GAME, "other", ["zone"])
    assert rig.machine.update_reader.find(1) is not None
    for prefix in (None, "room-", "room-1"):
        assert rig.one(RollbackSpacesOp("update:v2", prefix)).extra == {"known": False}
    assert isinstance(rig.one(RollbackOp("room-1", snapshot="update:v2")), Refusal)


def test_fleet_does_not_list_an_update_that_its_label_no_longer_denotes() -> None:
    """A fleet client rolls back the first listed update with the label."""
    rig, rooms = shop_and_players()
    guard(rig, SHOP, "v2", ["cart-1"])
    long_id = rig.one(OpenUpdateOp("migrate", 600_000, ["cart-1"], ident=Authored(SHOP))).id
    for label in ["v2", "other", "other", "migrate", "other", "other"]:
        guard(rig, GAME, label, rooms)
    listed = rig.machine.update_reader.list_newest(None, resolves_labels=True)
    assert [info.id for info in listed if info.label != "other"] == [long_id]


def run_to_end(steps):
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        return stop.value


def rollback_plan(rig: Rig, label: str, prefix: str | None) -> dict | None:
    """Returns the ID of the target snapshot of each space, including deleted ones, or None for a refusal."""
    registry = rig.machine.registry
    moment = run_to_end(resolve(registry, f"update:{label}", prefix))
    if isinstance(moment, Refusal):
        return None
    if isinstance(moment, BulkTarget):
        return {"bulk": [snapshot.seq for snapshot in moment.snapshots]}
    if prefix is None:
        return {"update": moment.update.id}
    spaces = [registry.by_name[name] for name in registry.visible_names_from("", prefix)]
    spaces += [registry.by_uid[uid] for uid in run_to_end(moment.find_deleted(registry, prefix, 0))]
    targets = {space.name: moment.target(registry, space) for space in spaces}
    if any(isinstance(target, Refusal) for target in targets.values()):
        return None
    return {name: getattr(target, "id", target) for name, target in targets.items()}


@pytest.mark.parametrize("level", [TENANT_SHARES - 1, TENANT_SHARES, SPACES_AFTER_OLD_UPDATES])
def test_old_update_of_a_prefix_does_not_concern_newer_spaces(level: int) -> None:
    rig = Rig(limits=StateLimits(updates_kept_max=8, update_spaces_max=1), level=level)

    def guard(label: str, author: Author, **scope) -> None:
        rig.now_ms += 100
        rig.one(ConfirmUpdateOp(rig.one(OpenUpdateOp(label, 600_000, ident=Authored(author), **scope)).id))

    rig.apply(CreateSpaceOp("cart"), CreateSpaceOp("room-1"), CreateSpaceOp("room-2"))
    guard("migrate", GAME, prefix="room-")
    rig.apply(DeleteSpaceOp("room-1"), DeleteSpaceOp("room-2"))
    for _ in range(20):
        guard("restock", SHOP, spaces=["cart"])
    rig.now_ms += 100
    # With a time to live, the absence of an update's snapshot proves nothing.
    rig.apply(*(CreateSpaceOp(name, policy={"ttl_s": 3_600}) for name in ("room-3", "room-4")))
    guard("migrate", GAME, spaces=["room-3"])
    expected = None if level == TENANT_SHARES else {"room-3": 1, "room-4": NoTargetReason.NOT_COVERED}
    assert rollback_plan(rig, "migrate", "room-") == expected


@pytest.mark.parametrize("policy", [{"labelled": 500}, {"labelled": 500, "ttl_s": 3_600}], ids=["kept", "expiring"])
@pytest.mark.parametrize("seed", range(6))
def test_label_that_the_older_level_resolves_has_the_same_targets(seed: int, policy: dict[str, int]) -> None:
    rng = random.Random(seed)
    limits = StateLimits(updates_kept_max=8, update_spaces_max=rng.choice([2, 1_024]))
    rig, older = Rig(limits=limits), Rig(limits=limits, level=TENANT_SHARES - 1)

    def apply(operation):
        outcome = rig.one(operation)
        older.apply_raw(rig.raws[-1])
        return outcome

    names = ["cart-1", "cart-2", "room-1", "room-2", "room-3", "room-4"]
    for name in names:
        apply(CreateSpaceOp(name, policy=policy))
    open_ids, resolved_count = [], 0
    for step in range(150):
        rig.now_ms += 100
        if step % 15 == 14:
            old_name = rng.choice(names)
            if not isinstance(apply(DeleteSpaceOp(old_name)), Refusal):
                names[names.index(old_name)] = new_name = f"{old_name[:5]}{step}"
                apply(CreateSpaceOp(new_name, policy=policy))
        scope = {"prefix": rng.choice(["room-", "cart-"])} if rng.random() < 0.2 else {"spaces": rng.sample(names, 2)}
        (author,) = rng.choices([GAME, SHOP, OPS], [12, 2, 1])
        update = apply(OpenUpdateOp(rng.choice(["v1", "v1", "v2"]), 600_000, ident=Authored(author), **scope))
        if not isinstance(update, Refusal):
            open_ids.append(update.id)
        if open_ids and (len(open_ids) > 1 or rng.random() < 0.7):
            apply(ConfirmUpdateOp(open_ids.pop(0 if rng.random() < 0.1 else -1)))
        for label, prefix in product(["v1", "v2"], [None, "", "room-", "cart-", "room-1"]):
            if (older_plan := rollback_plan(older, label, prefix)) is not None:
                assert rollback_plan(rig, label, prefix) == older_plan
                resolved_count += 1
    assert resolved_count and rig.machine.registry.updates.overflow.ids


@pytest.mark.parametrize("seed", range(6))
def test_random_history_agrees_with_the_older_level_an_unlimited_node_and_a_restarted_one(seed: int, tmp_path) -> None:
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
        assert updates.overflow.tenants.rows == restarted.machine.registry.updates.overflow.tenants.rows
        assert set(updates.overflow.forgotten_labels.rows) <= {info.label for info in updates.ended.values()}
        forgotten_label_count += len(updates.overflow.forgotten_labels.rows)
        for info in complete.updates.ended.values():
            assert info.id in updates.ended or updates.may_have_forgotten(info.ended_ms)
        for label in {info.label for info in updates.ended.values()}:
            for prefix in (None, "cart-10"):
                assert updates.find_by_id_or_label(label, prefix) in (
                    None,
                    complete.updates.find_by_id_or_label(label, prefix),
                )
            # If a prefix has several spaces, the newest update may be one of another space, so compare the targets.
            for prefix in ("room-", "cart-1"):
                plan, complete_plan = rollback_plan(rig, label, prefix), rollback_plan(unlimited, label, prefix)
                assert plan is None or complete_plan is None or plan == complete_plan
            for name in names:
                snapshot = find_update_snapshot(registry, registry.by_name[name], label)
                if not isinstance(snapshot, Refusal):
                    assert snapshot.id == find_update_snapshot(complete, complete.by_name[name], label).id
    assert forgotten_label_count and registry.idempotency.reserve_rows
    restarted.close()
