"""What each change of a route makes of its keys."""

from __future__ import annotations

import msgspec
import pytest

from lastgood.errors import BadRequest, Conflict
from lastgood.routes import Cohort, Match, Rules, Weight, parse_rules
from lastgood.routes.state import KEPT
from tests.unit.sdk.routes.keys import Keys


def test_a_version_comes_and_goes() -> None:
    keys = Keys()
    keys.begin("v1")
    assert keys.start("v2") == Rules("v1", weights=(Weight("canary", 10, "v2"),), previous="v1")
    with pytest.raises(Conflict, match="v2 is under way"):
        keys.start("v3")
    draft = keys.draft()
    assert keys.do(draft.steps("v2", draft.weighted(50))).weights[0].percent == 50
    assert keys.promote() == Rules("v2", previous="v1")
    with pytest.raises(Conflict, match="no version is under way"):
        keys.promote()
    with pytest.raises(Conflict, match="v2 already serves all users"):
        keys.start("v2")
    draft = keys.draft()
    assert keys.do(draft.steps(draft.before())) == Rules("v1")
    with pytest.raises(Conflict, match="before v1"):
        keys.draft().before()


BETA = (Cohort("beta", Match("group", ("beta",)), "v2"),)


def test_nobody_keeps_what_was_taken_back() -> None:
    keys = Keys()
    keys.do(keys.draft().steps("v1", Rules("v1", cohorts=BETA)))
    assert keys.start("v2").cohorts == BETA
    assert keys.do(keys.draft().steps(*keys.draft().gone_back())) == Rules("v1")


@pytest.mark.parametrize("versions", [("v2",), ("v2", "v3")])
def test_a_trial_that_was_rolled_back_does_not_run_again(versions: tuple[str, ...]) -> None:
    keys = Keys()
    keys.begin("v1")
    for version in versions:
        keys.start(version)
        keys.promote()
    keys.start("v1")
    back = [keys.do(keys.draft().steps(*keys.draft().gone_back())) for _ in range(len(versions) + 1)]
    assert [rules.default for rules in back] == [*versions[::-1], "v1"] and back[-1] == Rules("v1")


def test_testers_meet_the_next_version_as_everybody_does() -> None:
    keys = Keys()
    keys.do(keys.draft().steps("v1", Rules("v1", cohorts=BETA)))
    keys.start("v2")
    assert keys.promote() == Rules("v2", previous="v1")


def test_what_stands_beside_the_rules_is_kept() -> None:
    keys = Keys()
    keys.do(keys.draft().steps("v0", Rules("v0"), spaces="room-"))
    for number in range(1, 2 * KEPT):
        keys.start(f"v{number}")
        keys.promote()
    assert keys.draft().state.spaces == "room-"


def test_what_somebody_else_has_changed_is_seen() -> None:
    keys = Keys()
    keys.begin("v1")
    late = keys.draft()
    keys.start("v2")
    with pytest.raises(AssertionError):
        keys.do(late.steps("v3", late.started("v3", 10, None)))


def test_there_is_no_route_at_first() -> None:
    assert (Keys().draft().state.version, Keys().draft().state.rules) == (None, None)
    with pytest.raises(Conflict, match="there is no route 'shop'"):
        Keys().draft().started("v2", 10, None)


def test_a_route_with_urls_wants_that_of_each_version() -> None:
    keys = Keys()
    keys.do(keys.draft().steps("v1", Rules("v1", targets={"v1": "http://a"})))
    with pytest.raises(BadRequest, match=r"weights\[0\].target: 'v2' is an unknown target"):
        keys.start("v2")
    assert keys.start("v2", url="http://b").targets == {"v1": "http://a", "v2": "http://b"}


def test_old_rules_go_but_never_the_way_back() -> None:
    keys = Keys()
    keys.begin("v0")
    for number in range(1, 3 * KEPT):
        keys.start(f"v{number}")
        keys.promote()
        assert keys.draft().before() == f"v{number - 1}"
    assert len(keys.rows) <= KEPT + 3


def test_rules_are_written_as_they_are_read() -> None:
    keys = Keys()
    keys.begin("v1")
    rules = keys.start("v2")
    assert parse_rules(keys.rows["route/shop/v2/rules"][0]) == rules
    assert msgspec.json.decode(keys.rows["route/shop/v1/rules"][0]) == {"default": "v1"}
