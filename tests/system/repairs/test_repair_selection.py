"""Which spaces a repair gives to the script or skips, and which period it resumes, in the command and in Python."""

import json
import shlex
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import lastgood
from lastgood.client.repair import moments, record
from lastgood.client.repair.thinning import ThinningCheck
from lastgood.sync import Store
from tests.system.contract_client import Client
from tests.system.repair_scene import NUMBERS, now
from tests.system.users import User

pytestmark = pytest.mark.cluster

SCRIPT = """import json, sys
for case in map(json.loads, sys.stdin):
    case["now"]["gold"] += 20
    print(json.dumps(case))
"""

type Repair = Callable[..., dict[str, str]]


def pay(case: dict[str, Any]) -> Any:
    return case["now"] | {"gold": case["now"]["gold"] + 20}


@pytest.fixture
def store(user: User) -> Iterator[Store]:
    with lastgood.sync.connect(user.endpoints) as store:
        yield store


@pytest.fixture
def name() -> str:
    return f"r{next(NUMBERS)}."


@pytest.fixture(params=["command", "function", "typed function"])
def repair(request: pytest.FixtureRequest, user: User, store: Store, name: str) -> Repair:
    """Pays 20 gold, and returns the reasons for the skipped spaces. The call must fail exactly if there are any."""

    def run_command(names: list[str], **options: Any) -> dict[str, str]:
        words = [f"--{key.replace('_', '-')}{'' if value is True else f'={value}'}" for key, value in options.items()]
        (user.folder / "names").write_text("\n".join(names))
        command = "repair", name, "--names", "names", *words, "--run", shlex.join([sys.executable, "-S", "-c", SCRIPT])
        result = user.invoke(*command, "--json")
        left: dict[str, str] = json.loads(result.stdout)["left"]
        assert result.exit_code == bool(left)
        return left

    def call_function(names: list[str], **options: Any) -> dict[str, str]:
        state_type = dict if request.param == "typed function" else None
        try:
            assert not store.repair(name, pay, type=state_type, names=names, **options).left
        except lastgood.Incomplete as error:
            return dict(error.result.left)
        return {}

    return run_command if request.param == "command" else call_function


def test_named_space_is_repaired_or_reported_even_if_it_did_not_change(store: Store, repair: Repair, name: str) -> None:
    idle, deleted, newer = names = [name + suffix for suffix in ("idle", "deleted", "newer")]
    for space in (idle, deleted):
        store.put(space, {"gold": 0})
    period = {"since": now(store), "until": now(store)}
    store.delete(deleted)
    store.put(newer, {"gold": 0})
    assert [*repair(names, **period, steps=True)] == [deleted]
    assert repair(names, **period, ignore_deleted=True) == {}
    assert store.get(idle) == store.get(newer) == {"gold": 20}
    assert "another period" in repair([idle], since=now(store))[idle]


def test_repair_crosses_a_migration_only_on_request(store: Store, repair: Repair, name: str) -> None:
    migrated, new, other = names = [name + suffix for suffix in ("migrated", "new", "other")]
    store.put(migrated, {"gold": 5})
    store.put(other, {"gold": 5, "migrations_applied": 1})
    since = now(store)
    store.put(new, {"gold": 5, "migrations_applied": 0})
    for space in names:
        store.put(space, {"gold": 0, "migrations_applied": 1})
    skipped = repair(names, since=since, steps=True, step_fields="gold")
    assert [*skipped] == [migrated, new] and "--across-migrations" in skipped[migrated]
    assert [store.get(space)["gold"] for space in names] == [0, 0, 20]
    assert repair(names, since=since, across_migrations=True) == {}
    assert [store.get(space)["gold"] for space in names] == [20, 20, 20]


def test_function_that_sets_the_migration_count_is_not_skipped(store: Store, name: str) -> None:
    store.put(name, {"gold": 5})
    store.put(name, {"gold": 0, "migrations_applied": 1})
    assert store.repair(name, lambda case: case["before"], names=[name], since="version:1").changed == [name]


def test_thinned_steps_are_used_only_on_request(
    store: Store, repair: Repair, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def find_thinning(check: ThinningCheck, *_: object, **__: object) -> bool:
        check.has_found_thinning = True
        return True

    monkeypatch.setattr(ThinningCheck, "detect_in_range", find_thinning)
    for gold in (0, 1):
        store.put(name, {"gold": gold})
    assert "--or-before" in repair([name], since="version:1", steps=True)[name]
    assert "thinned" in repair([name], since="version:1", exact_steps=True, or_before=True)[name]
    assert repair([name], since="version:1", steps=True, or_before=True) == {}
    assert store.get(name) == {"gold": 21}


@pytest.mark.parametrize("period", [{"since": "10m ago"}, {"since": "10m ago", "until": "0s ago"}])
def test_same_relative_moments_resume_a_repair_for_an_hour(
    store: Store, repair: Repair, name: str, period: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = names = [f"{name}1", f"{name}2"]
    for space in names:
        store.put(space, {"gold": 0})
    assert repair([first], **period) == repair(names, **period) == {}
    assert store.get(first) == store.get(second) == {"gold": 20}
    assert [*repair(names, **period | {"since": "11m ago"})] == names
    monkeypatch.setattr(record, "RESUME_MS_MAX", 0)
    assert [*repair(names, **period)] == names


def test_relative_moments_mean_a_new_period_after_an_undo(store: Store, name: str) -> None:
    store.put(name, {"gold": 0})
    options: dict[str, Any] = {"names": [name], "since": "10m ago"}
    assert store.repair(name, pay, **options).warnings == []
    assert "resumes an earlier one" in store.repair(name, pay, **options).warnings[0]
    store.undo_repair(name)
    assert store.repair(name, pay, **options).warnings == []


def test_repair_since_a_label_with_a_slash_is_resumed(store: Store, repair: Repair, name: str) -> None:
    store.put(name, {"gold": 5})
    store.space(name).snapshot("release/v2")
    store.put(name, {"gold": 0})
    for _ in range(2):
        assert repair([name], since="release/v2", until="0s ago") == {}
    assert store.get(name) == {"gold": 20}
    assert "use --since @release/v2 --until 2" in repair([name], since="version:1")[name]


@pytest.mark.parametrize("since", ["2027-01-10T10:00:00.000+00:00", "@a/b", "update:a/2", "version:3"])
@pytest.mark.parametrize("until", ["2027-01-10T11:00:00.000+00:00", "@c/d", "update:c/4", "live"])
def test_period_is_split_between_its_moments(since: str, until: str) -> None:
    assert moments.split_period(f"{since}/{until}") == (since, until)


@pytest.mark.parametrize("interface", ["command", "Python", "HTTP"])
def test_undo_reverses_a_delta_across_a_migration_only_on_request(
    user: User, store: Store, name: str, interface: str
) -> None:
    def undo(*, across_migrations: bool) -> dict[str, str]:
        if interface == "command":
            flags = ["--across-migrations"] * across_migrations
            result = user.invoke("repair", name, "--undo", "--add", "gold", "--json", *flags)
            return dict(json.loads(result.stdout)["left"])
        if interface == "HTTP":
            body = {"add": ["gold"], "across_migrations": across_migrations}
            api = Client({"n1": user.endpoints[0]})
            return dict(api.good("POST", f"/v1/repairs/{name}/undo", body)["left"])
        try:
            return store.undo_repair(name, add=["gold"], across_migrations=across_migrations).left
        except lastgood.Incomplete as error:
            return dict(error.result.left)

    store.put(name, {"gold": 0})
    store.repair(name, pay, names=[name], since="version:1")
    store.put(name, {"gold": 2_000, "migrations_applied": 1})
    assert "--across-migrations" in undo(across_migrations=False)[name]
    assert store.get(name)["gold"] == 2_000
    assert undo(across_migrations=True) == {}
    assert store.get(name)["gold"] == 1_980
