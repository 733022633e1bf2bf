"""The effect of each kind of change on the keys of a route."""

import msgspec
import pytest

from lastgood.errors import BadRequest, Conflict
from lastgood.routes import Cohort, Match, Rules, Weight, parse_rules
from lastgood.routes.rules import RULES_MAX
from lastgood.routes.state import RETAINED_VERSIONS
from tests.unit.sdk.routes.keys import Keys


def test_version_is_started_promoted_and_rolled_back() -> None:
    keys = Keys()
    keys.begin("v1")
    assert keys.start("v2") == Rules("v1", weights=(Weight("canary", 10, "v2"),), previous="v1")
    with pytest.raises(Conflict, match="v2 is under way"):
        keys.start("v3")
    draft = keys.draft()
    assert keys.do(draft.steps("v2", draft.reweighted_rules(50))).weights[0].percent == 50
    assert keys.promote() == Rules("v2", previous="v1")
    with pytest.raises(Conflict, match="no version is under way"):
        keys.promote()
    with pytest.raises(Conflict, match="v2 already serves all users"):
        keys.start("v2")
    draft = keys.draft()
    assert keys.do(draft.steps(draft.previous_version())) == Rules("v1")
    with pytest.raises(Conflict, match="before v1"):
        keys.draft().previous_version()


BETA = (Cohort("beta", Match("group", ("beta",)), "v2"),)


def test_rollback_removes_the_cohorts_of_the_withdrawn_version() -> None:
    keys = Keys()
    keys.do(keys.draft().steps("v1", Rules("v1", cohorts=BETA)))
    assert keys.start("v2").cohorts == BETA
    assert keys.do(keys.draft().steps(*keys.draft().rollback_target())) == Rules("v1")


@pytest.mark.parametrize("versions", [("v2",), ("v2", "v3")])
def test_a_trial_that_was_rolled_back_does_not_run_again(versions: tuple[str, ...]) -> None:
    keys = Keys()
    keys.begin("v1")
    for version in versions:
        keys.start(version)
        keys.promote()
    keys.start("v1")
    back = [keys.do(keys.draft().steps(*keys.draft().rollback_target())) for _ in range(len(versions) + 1)]
    assert [rules.default for rules in back] == [*versions[::-1], "v1"] and back[-1] == Rules("v1")


def test_promotion_removes_the_cohorts_of_the_promoted_version() -> None:
    keys = Keys()
    keys.do(keys.draft().steps("v1", Rules("v1", cohorts=BETA)))
    keys.start("v2")
    assert keys.promote() == Rules("v2", previous="v1")


def test_space_prefix_survives_the_pruning_of_old_rules() -> None:
    keys = Keys()
    keys.do(keys.draft().steps("v0", Rules("v0"), spaces="room-"))
    for number in range(1, 2 * RETAINED_VERSIONS):
        keys.start(f"v{number}")
        keys.promote()
    assert keys.draft().state.spaces == "room-"


def test_steps_of_a_stale_draft_are_rejected() -> None:
    keys = Keys()
    keys.begin("v1")
    late = keys.draft()
    keys.start("v2")
    with pytest.raises(AssertionError):
        keys.do(late.steps("v3", late.starting_rules("v3", 10, None)))


def test_missing_route_has_no_rules_and_rejects_a_canary() -> None:
    assert (Keys().draft().state.version, Keys().draft().state.rules) == (None, None)
    with pytest.raises(Conflict, match="there is no route 'shop'"):
        Keys().draft().starting_rules("v2", 10, None)


def test_route_with_urls_requires_one_for_each_version() -> None:
    keys = Keys()
    keys.do(keys.draft().steps("v1", Rules("v1", targets={"v1": "http://a"})))
    with pytest.raises(BadRequest, match=r"weights\[0\].target: 'v2' is an unknown target"):
        keys.start("v2")
    assert keys.start("v2", url="http://b").targets == {"v1": "http://a", "v2": "http://b"}


def test_old_rules_are_pruned_except_for_the_rollback_target() -> None:
    keys = Keys()
    keys.begin("v0")
    for number in range(1, 3 * RETAINED_VERSIONS):
        keys.start(f"v{number}")
        keys.promote()
        assert keys.draft().previous_version() == f"v{number - 1}"
    assert len(keys.rows) <= RETAINED_VERSIONS + 3


def test_stored_rules_round_trip() -> None:
    keys = Keys()
    keys.begin("v1")
    rules = keys.start("v2")
    assert parse_rules(keys.rows["route/shop/v2/rules"][0]) == rules
    assert msgspec.json.decode(keys.rows["route/shop/v1/rules"][0]) == {"default": "v1"}


def test_failed_trials_do_not_evict_rollback_targets() -> None:
    keys = Keys()
    keys.begin("v1")
    for version in ("v2", "v3"):
        keys.start(version)
        keys.promote()
    for number in range(2 * RETAINED_VERSIONS):
        keys.start(f"trial{number}")
        keys.do(keys.draft().steps(*keys.draft().rollback_target()))
    assert len(keys.rows) <= RETAINED_VERSIONS + 3
    for version in ("v2", "v1"):
        assert keys.do(keys.draft().steps(*keys.draft().rollback_target())).default == version


def test_new_url_replaces_the_oldest_that_no_rule_or_rollback_needs() -> None:
    keys = Keys()
    testers = Cohort("testers", Match("group", ("test",)), "v1")
    urls = {"v0": "http://v0", "v1": "http://v1"}
    keys.do(keys.draft().steps("v0", Rules(default="v0", cohorts=(testers,), targets=urls)))
    for number in range(2, 150):
        keys.start(f"v{number}", url=f"http://v{number}")
        rules = keys.promote()
    assert list(rules.targets) == ["v1", *(f"v{number}" for number in range(51, 150))]


def test_oldest_url_is_retained_while_a_rollback_can_return_to_its_version() -> None:
    keys = Keys()

    def roll_back() -> Rules:
        return keys.do(keys.draft().steps(*keys.draft().rollback_target()))

    unused_urls = {f"old{number}": "http://old" for number in range(RULES_MAX - 2)}
    keys.do(keys.draft().steps("v0", Rules(default="v0", targets={"v0": "http://v0"} | unused_urls)))
    keys.start("v1", url="http://v1")
    keys.promote()
    assert list(keys.start("v2", url="http://v2").targets) == ["v0", *list(unused_urls)[1:], "v1", "v2"]
    assert roll_back().targets["v1"] == "http://v1"
    assert roll_back().targets["v0"] == "http://v0"
