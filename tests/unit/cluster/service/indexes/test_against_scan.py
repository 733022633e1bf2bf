"""A listing through an index returns what a scan returns, with each plan."""

from random import Random

import pytest

from lastgood.encoding.frame import MementoError
from lastgood_server.cluster.sandbox.index_keys import BOOLEAN, key_of
from lastgood_server.cluster.sandbox.states import decode_for_display
from lastgood_server.cluster.service.indexes import plans
from lastgood_server.node.log import commands as ops
from tests.tiers import slow_after
from tests.unit.cluster.sandbox.contents import held
from tests.unit.cluster.sandbox.values import CONSTANTS, SYMBOLS, VALUES


def is_savable(value: object) -> bool:
    try:
        held({"x": value})
    except MementoError, TypeError, ValueError, OverflowError:
        return False
    return True


SAVABLE = [*filter(is_savable, VALUES)]


@pytest.fixture(params=["lookup", "walk", "chosen"])
def plan(request, monkeypatch):
    """Forces a plan. A lookup needs no forcing, because these tables are smaller than one step."""
    if request.param != "lookup":
        monkeypatch.setattr(plans, "STEP_ROWS_MAX", 7)
    if request.param == "walk":
        monkeypatch.setattr(plans.Plan, "_small_source", lambda plan: None)


def random_content(rng: Random) -> bytes:
    if rng.random() < 0.05:
        return rng.choice([b"raw bytes", b"SQLite format 3\0" + bytes(5000), held({"x": 1})[:-1], held([1, 2])])
    state = {"x": rng.choice(SAVABLE), "n": rng.randrange(6), "plain": rng.randrange(3), "pad": ""}
    state["pad"] = "." * rng.choice([0, 0, 0, 5000])
    return held({field: value for field, value in state.items() if rng.random() < 0.9})


def random_condition(rng: Random, depth: int = 0) -> str:
    if depth < 2 and rng.random() < 0.5:
        terms = [random_condition(rng, depth + 1) for _ in range(rng.choice([2, 2, 4]))]
        return f"({rng.choice([' and ', ' or ']).join(terms)})"
    field = rng.choice(["x", "x", "n", "n", "plain"])
    constants = [text for text in CONSTANTS if len(text) < 50] if field == "x" else [*"0123456"]
    if rng.random() < 0.2:
        listable = [text for text in constants if text[0] not in "[{"]
        return f"{field} in ({', '.join(rng.choices(listable, k=rng.choice([0, 2, 3, 30 if not depth else 4])))})"
    return f"{field} {rng.choice([*SYMBOLS, '=', '!='])} {rng.choice(constants)}"


def expected_order(node, names: list[str], order_by: str) -> list[str]:
    field = order_by.removeprefix("-")
    states = {name: decode_for_display(node.bytes_of(name)) for name in names}
    positions = [(key_of(state[field]), name) for name, state in states.items() if field in state]
    return [name for key, name in sorted(positions, reverse=field != order_by) if key >= BOOLEAN]


async def compare_with_scan(node, rng: Random, monkeypatch) -> int:
    prefix = rng.choice(["p:", "p:", "p:1", "p:25"])
    where = rng.choice([None, *[random_condition(rng)] * 5])
    limit = rng.choice([3, 100])
    with monkeypatch.context() as patch:
        patch.setattr(node.indexes, "_prefixes", ())
        scanned = await node.names(prefix, where or "n >= 0 or x != 0 or x = 0", limit=1000)
    if where is not None:
        assert await node.names(prefix, where, limit=limit) == scanned, where
    order_by = rng.choice(["x", "-x", "n", "-n"] if where else ["n", "-n"])
    ordered = await node.names(prefix, where, order_by=order_by, limit=limit)
    assert ordered == expected_order(node, scanned, order_by), (where, order_by)
    return len(scanned)


@pytest.mark.parametrize("seed", slow_after(1, range(12)))
async def test_random_conditions_select_the_same_states(node, plan, seed, monkeypatch):
    rng = Random(seed)
    node.save({f"{prefix}{number}": random_content(rng) for prefix in ("p:", "q:") for number in range(70)})
    await node.create_index("p:", "x", "n")
    assert sum([await compare_with_scan(node, rng, monkeypatch) for _ in range(20)]) > 40


def random_change(node, rng: Random) -> None:
    name, other = (f"p:{number}" for number in rng.sample(range(40), 2))
    label = f"@v{rng.randrange(3)}"
    update = max(node.machine.registry.updates.open, default=0)
    operation = rng.choice([
        None, None, None, ops.DeleteSpaceOp(name), ops.RestoreSpaceOp(name), ops.RollbackOp(name, label),
        ops.CreateSpaceOp(name, from_space=other, from_snapshot=label), ops.AdoptOp(name, other, label),
        ops.TakeSnapshotsOp(prefix="p", label=label[1:]), ops.RollbackSpacesOp(label, prefix=rng.choice(["p", "p:1"])),
        ops.OpenUpdateOp(f"u{node.index}", 5_000, prefix="p:"), ops.AbortUpdateOp(update), ops.ConfirmUpdateOp(update),
        ops.OpenUpdateOp(f"u{node.index}", 5_000, [name, other]),
    ])  # fmt: skip
    node.now_ms += rng.choice([0, 1_000])  # lets updates expire
    if operation is None:
        node.save({f"p:{number}": random_content(rng) for number in rng.sample(range(40), rng.choice([1, 25]))})
    else:
        node.apply(operation)


@pytest.mark.parametrize("seed", slow_after(1, range(20)))
async def test_index_follows_every_kind_of_change(node, seed, monkeypatch):
    rng = Random(seed)
    await node.create_index("p:", "x", "n")
    match_count = 0
    for _ in range(60):
        for _ in range(rng.choice([1, 1, 5])):
            random_change(node, rng)
        match_count += await compare_with_scan(node, rng, monkeypatch)
        assert node.describe("p:").spaces == node.machine.registry.count("p:")
    assert match_count > 100


@pytest.mark.parametrize(
    "where",
    [
        f"n in ({', '.join(map(str, range(0, 1000, 2)))})",
        " or ".join(f"(n={number} and x<a)" for number in range(0, 400, 2)),
        " or ".join(f"n>{number} and n<{number + 2}" for number in range(-1, 360, 2)),
        "n=0 or (n<99 and (x=a or (" * 20 + "n in (2, 4, 6, 8)" + ")))" * 20,
    ],
    ids=["in", "pairs", "spans", "nested"],
)
async def test_longest_conditions_use_the_index(node, plan, where):
    node.save({f"p:{number}": {"n": number, "x": "A"} for number in range(10)})
    await node.create_index("p:", "x", "n")
    assert await node.names("p:", where, order_by="-n") == ["p:8", "p:6", "p:4", "p:2", "p:0"]
