"""A condition or a period has the same meaning in the command, in Python and over HTTP."""

from collections.abc import Iterator
from dataclasses import make_dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import count
from typing import Any
from urllib.parse import urlencode

import pytest

import lastgood
import lastgood.sync
from lastgood.sync import Store
from tests.system.contract_client import Client
from tests.system.users import User

pytestmark = pytest.mark.cluster
PREFIXES = (f"meaning{number}-" for number in count(1))
# A condition, a value that matches it, and one that does not.
CONDITIONS = [
    ('a < "10.00"', Decimal("4.50"), Decimal("120.00")),
    ("a < 0", Decimal("-1"), Decimal("3")),
    ('a > "2027-01-05 12:30"', datetime(2027, 1, 5, 13), datetime(2027, 1, 5, 8)),
    ('a < "2027-01-05T09:00:00"', "2027-01-04 18:00:00", "2027-01-05 18:00:00"),
    ("a > PT1000S", timedelta(hours=1), timedelta(seconds=900)),
    ('a/* = "admin"', {"player", "admin"}, {"player"}),
]


@pytest.fixture
def store(user: User) -> Iterator[Store]:
    with lastgood.sync.connect(user.endpoints) as store:
        yield store


@pytest.fixture
def prefix() -> str:
    return next(PREFIXES)


@pytest.mark.parametrize(("where", "bad", "good"), CONDITIONS, ids=[row[0] for row in CONDITIONS])
def test_condition_selects_the_same_spaces_everywhere(
    user: User, api: Client, store: Store, prefix: str, where: str, bad: Any, good: Any
) -> None:
    state_class = make_dataclass("State", [("a", set[str] if isinstance(bad, set) else type(bad))])
    selected = [f"{prefix}class", f"{prefix}dict"]

    def save(value: Any, suffix: str = "") -> None:
        store.put(f"{prefix}class{suffix}", state_class(value))
        store.put(f"{prefix}dict{suffix}", {"a": value})

    save(good, "-good")
    save(good)
    save(bad)
    options = "--prefix", prefix, "--where", where
    assert [row.space for row in store.states(prefix, where=where)] == selected
    assert [line.split()[0] for line in user.run("list", *options).splitlines() if line.startswith(prefix)] == selected
    for strict in ("false", "true"):
        query = urlencode({"prefix": prefix, "where": where, "strict": strict})
        assert [row["space"] for row in api.good("GET", f"/v1/states?{query}")["states"]] == selected
    assert store.delete_many(prefix=prefix, where=where, dry_run=True).deleted == selected
    assert user.json("delete", *options, "--dry-run")["deleted"] == selected

    for roll_back in (
        lambda: store.rollback(prefix=prefix, where=where),
        lambda: user.run("rollback", *options, "--only", "a"),
        lambda: api.good("POST", "/v1/rollbacks", {"prefix": prefix, "where": where}),
    ):
        roll_back()
        assert (store.get(selected[0], state_class).a, store.get(selected[1])["a"]) == (good, good)
        save(bad)


def test_stored_nan_is_undecidable(store: Store, prefix: str) -> None:
    for name, wallet in {"debt": Decimal(-1), "nan": float("nan"), "signaling": Decimal("sNaN")}.items():
        store.put(prefix + name, {"wallet": wallet})
    assert [row.space for row in store.states(prefix, where="wallet < 0")] == [f"{prefix}debt"]
    result = store.delete_many(prefix=prefix, where="wallet != 0")
    assert (result.deleted, result.skipped) == ([f"{prefix}debt"], {"undecidable": 2})


def test_undecidable_states_are_named_with_advice(user: User, api: Client, store: Store, prefix: str) -> None:
    store.put(f"{prefix}class", make_dataclass("State", [("wallets", list[Decimal])])([Decimal("0.00"), Decimal(5)]))
    store.put(f"{prefix}dict", {"wallets": [Decimal("0.00")]})
    store.put(f"{prefix}other", {})
    where, advice = "wallets/* = 0", "wallets/* >= 0 and wallets/* <= 0"
    options = "--prefix", prefix, "--where", where
    listing = store.states(prefix, where=where)
    assert ([row.space for row in listing], listing.unknown) == ([f"{prefix}dict"], 2)
    for explanations in (
        listing.undecidable,
        api.good("GET", f"/v1/states?{urlencode({'prefix': prefix, 'where': where})}")["undecidable"],
        store.delete_many(prefix=prefix, where=where, dry_run=True).undecidable,
        store.rollback(prefix=prefix, where=where, dry_run=True).undecidable,
    ):
        assert [*explanations] == [f"{prefix}class"] and advice in explanations[f"{prefix}class"]
    for command in (["list"], ["delete", "--dry-run"], ["rollback", "--dry-run"]):
        output = user.run(*command, *options)
        assert f"{prefix}class" in output and advice in output, command
    assert len([*store.states(prefix, where=advice)]) == 2


def test_rollback_of_the_members_of_a_set_advises_the_whole_set(user: User, store: Store, prefix: str) -> None:
    state_class = make_dataclass("State", [("roles", set[str])])
    for roles in ({"player"}, {"player", "admin"}):
        store.put(f"{prefix}dict", {"roles": roles})
        store.put(f"{prefix}class", state_class(roles))
    command = "rollback", "--prefix", prefix, "--where", "roles/* = admin", "--only"
    assert user.run(*command, "roles/*", code=1).count("--only roles") == 2
    user.run(*command, "roles")
    assert store.get(f"{prefix}dict")["roles"] == store.get(f"{prefix}class", state_class).roles == {"player"}


def test_members_of_a_set_are_not_rolled_back_in_silence(user: User, store: Store, prefix: str) -> None:
    store.put(prefix, {"roles": {"player"}})
    store.space(prefix).snapshot("good")
    store.put(prefix, {"roles": {"player", "admin"}})
    for selection in (("--where", "roles/* = admin"), ("--to", "good")):
        user.run("rollback", prefix, *selection, "--only", "roles/*", code=1)
    assert store.get(prefix) == {"roles": {"player", "admin"}}


def test_future_end_of_a_read_means_now(user: User, api: Client, store: Store, prefix: str) -> None:
    store.put(prefix, {"gold": 17})
    store.put(prefix, {"gold": -1})
    until = f"{datetime.now(UTC) + timedelta(hours=2):%Y-%m-%dT%H:%M:%SZ}"
    period = urlencode({"prefix": prefix, "since": "1m ago", "until": until})
    assert prefix in user.run("changed", "--prefix", prefix, "--since", "1m", "--until", until)
    user.run("changed", "--prefix", prefix, "--since", "1m", "--until", until, "--fields")
    assert [row.space for row in store.changed(prefix, since="1m ago", until=until).spaces] == [prefix]
    assert [row["space"] for row in api.good("GET", f"/v1/changes?{period}")["spaces"]] == [prefix]
    assert "gold: 17 → -1" in user.run("diff", prefix, "version:1", until)
    assert api.good("GET", f"/v1/spaces/{prefix}/state/diff?from=version:1&to={until}")["changes"]
    assert user.run("log", f"{prefix}@{until}", "gold") == user.run("log", prefix, "gold")
    assert len(api.good("GET", f"/v1/spaces/{prefix}/state/log?path=gold&from={until}")["values"]) == 2
    assert "in the future" in user.run("get", f"{prefix}@{until}", code=1)
    assert "in the future" in user.run("diff", prefix, until, code=1)


def test_import_into_an_owned_space_says_how_to_release_it(user: User, api: Client, store: Store, prefix: str) -> None:
    (user.folder / "map.bin").write_bytes(b"new map")
    store.space(prefix, create=True).take_over()
    with pytest.raises(lastgood.ImportFailed) as failure:
        store.space(prefix).import_file(user.folder / "map.bin")
    for message in (str(failure.value), user.run("import", prefix, user.folder / "map.bin", code=1)):
        assert "has an owner" in message and "nothing has changed" in message
        assert "load()" not in message and "roll back" not in message
    api.good("POST", f"/v1/spaces/{prefix}/owner", {"leave": True})
    user.run("import", prefix, user.folder / "map.bin")
    assert store.space(prefix).read() == b"new map"
