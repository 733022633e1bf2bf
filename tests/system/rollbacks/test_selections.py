"""A rollback selects the same spaces and fields through the command, Python and HTTP."""

import shlex
from collections.abc import Callable, Iterator

import pytest

import lastgood
from lastgood.sync import Store
from tests.system.contract_client import Client
from tests.system.rollbacks.selections import (
    BAD,
    GOOD,
    Outcome,
    bare_number,
    damage,
    empty_prefix,
    empty_prefix_with_a_condition,
    empty_prefix_with_a_label_like_an_undo,
    mistyped_second_path,
    outdated_label,
    outdated_label_with_a_condition,
    sold_sword,
    through_command,
    through_http,
    through_python,
)
from tests.system.users import User

pytestmark = pytest.mark.cluster

type RollBack = Callable[..., Outcome]


@pytest.fixture
def store(user: User) -> Iterator[Store]:
    """A client of a cluster without spaces, because some tests select all of them."""
    with lastgood.sync.connect(user.endpoints) as store:
        store.delete_many(prefix="", all=True, force=True)
        yield store


@pytest.fixture(params=["command", "python", "http"])
def roll_back(request: pytest.FixtureRequest, user: User, store: Store) -> RollBack:
    function, client = {
        "command": (through_command, user), "python": (through_python, store), "http": (through_http, user)
    }[request.param]  # fmt: skip
    return lambda **options: function(client, options)


@pytest.mark.parametrize(
    ("prepare", "explanation", "remedy"),
    [
        (empty_prefix, "an empty prefix selects every space", {"all": True}),
        (empty_prefix_with_a_condition, "an empty prefix selects every space", {"all": True}),
        (empty_prefix_with_a_label_like_an_undo, "an empty prefix selects every space", {"all": True}),
        (bare_number, "version:1", {"to": "version:1"}),
        (outdated_label, "--shared-snapshot", {"shared_snapshot": True}),
        (outdated_label_with_a_condition, "--shared-snapshot", {"shared_snapshot": True}),
        (sold_sword, "player-ann with player-bob", {"split_trades": True}),
        (mistyped_second_path, "'itmes' is in none", {"only": ["gold", "items"]}),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_doubtful_selection_changes_nothing_until_it_is_clarified(store, roll_back, prepare, explanation, remedy):
    options = prepare(store)
    assert explanation in roll_back(**options).text
    assert store.get("player-ann")["gold"] == BAD["gold"]
    assert roll_back(**options | remedy).report["changed"] == 1
    assert store.get("player-ann")["gold"] == GOOD["gold"]


def test_all_needs_no_prefix_and_its_undo_needs_no_all(store, roll_back):
    undo = roll_back(to=damage(store), all=True).report["undo"]
    assert store.get("player-ann") == GOOD
    roll_back(prefix="", to=undo)
    assert store.get("player-ann") == BAD


def test_label_on_a_newer_space_does_not_block_the_rollback(store, roll_back):
    damage(store)
    store.put("player-cy", GOOD)
    store.space("player-cy").snapshot("good")
    report = roll_back(prefix="player-", to="good").report
    assert (report["changed"], report["deleted"], report["warnings"]) == (1, ["player-cy"], [])


def test_several_paths_are_rolled_back_and_undone_together(store, roll_back):
    damage(store)
    report = roll_back(prefix="player-", where="gold < 0", only=["items", "gold"]).report
    assert store.get("player-ann") == GOOD | {"chat": ["hi"]}
    store.put("player-ann", GOOD | {"chat": ["bye"]})
    roll_back(prefix="player-", to=report["undo"], only=report["only"])
    assert store.get("player-ann") == BAD | {"chat": ["bye"]}


def test_command_and_history_print_an_undo_of_several_paths(store, user):
    damage(store)
    output = user.run("rollback", "player-ann", "good", "--only", "items", "--only", "gold")
    assert "gold, items rolled back in 1 space" in output
    undo = output.partition("undo it: lastgood ")[2].splitlines()[0]
    assert undo.endswith("--only gold --only items") and undo in user.run("history")
    user.run(*shlex.split(undo))
    assert store.get("player-ann") == BAD


def test_route_of_one_space_refuses_numbers_and_takes_several_paths(store, user):
    damage(store)
    api, path = Client({"n1": user.endpoints[0]}), "/v1/spaces/player-ann"
    for target in ({"to": 1}, {"to": "1"}, {"at": "1"}, {"to": 1, "only": "gold"}, {"to": 1, "dry_run": True}):
        assert "the number 1 is ambiguous" in api.ask("POST", f"{path}/rollback", target).body["detail"]
    assert api.good("GET", f"{path}/state?at=1") == GOOD
    assert api.ask("POST", f"{path}/rollback", {"to": "good", "only": []}).status == 400
    with pytest.raises(lastgood.BadRequest):
        store.space("player-ann").rollback("good", only=[])
    api.good("POST", f"{path}/rollback", {"to": "snapshot:1", "only": ["gold", "items"]})
    assert store.get("player-ann") == GOOD | {"chat": ["hi"]}


def test_outdated_label_in_the_last_group_stops_the_first(store):
    damage(store)
    store.space("player-bob").snapshot("good")
    with pytest.raises(lastgood.Conflict, match="player-bob"):
        store.rollback(prefix="player-", to="good", group_size=1)
    assert store.get("player-ann") == BAD
