"""The rules of a route assign users to versions deterministically, and invalid rules are rejected."""

import json
from uuid import UUID

import pytest

from lastgood.api.shares import hash_of, limits_of
from lastgood.routes import BadRules, Cohort, Match, Router, Rules, Weight, parse_rules

USERS = [f"user-{number}" for number in range(100_000)]
# As NGINX has them. They must never change: users would go back to versions that they have left.
GOLDEN = {
    "a": 2456313694,
    "ab": 446775395,
    "ann": 3417665068,
    "abcd": 646393889,
    "Zoë": 2540479505,
    "550e8400-e29b-41d4-a716-446655440000": 3037447865,
    "x" * 300: 205031777,
}


def canary(percent: float, target: str = "v2") -> Rules:
    return Rules(default="v1", weights=(Weight("canary", percent, target),))


def document(**members) -> str:
    return json.dumps({"default": "v1", **members})


def weight(percent, name="canary", target="v2") -> dict:
    return {"name": name, "percent": percent, "target": target}


def cohort(among, attr="group", **members) -> dict:
    return {"name": "beta", "match": {"attr": attr, "in": among}, "target": "v2", **members}


def test_hashes_are_fixed() -> None:
    assert {name: hash_of(name) for name in GOLDEN} == GOLDEN


def test_growing_share_has_the_right_size_and_keeps_its_users() -> None:
    moved: set[str] = set()
    for percent in (10, 20, 50):
        router = Router(canary(percent))
        now = {user for user in USERS if router.choose(user).target == "v2"}
        assert abs(len(now) / len(USERS) * 100 - percent) < 0.5
        assert moved <= now
        moved = now


def test_weights_of_100_percent_cover_all_hashes() -> None:
    assert limits_of([10_000, 0]) == [1 << 32, 1 << 32]
    assert limits_of([10_000]) == limits_of([0, 10_000])[1:] == [1 << 32]
    assert limits_of([3_333, 3_333, 3_334])[-1] == 1 << 32
    assert limits_of([9_999])[-1] < (1 << 32) - 1


def test_cohorts_are_matched_in_order_before_weights() -> None:
    rules = Rules(
        default="v1",
        cohorts=(
            Cohort("staff", Match("group", ("staff",)), "v3"),
            Cohort("beta", Match("group", ("beta", "staff")), "v2"),
        ),
        weights=(Weight("all", 100, "v4"),),
    )
    router = Router(rules)
    assert router.choose("ann", {"group": "staff"}) == ("v3", "staff")
    assert router.choose("ann", {"group": "beta"}) == ("v2", "beta")
    assert router.choose("ann", {"group": "BETA"}) == ("v4", "all")
    assert router.choose("ann", {"country": "beta"}) == ("v4", "all")
    assert router.choose(None, {"group": "beta"}) == ("v2", "beta")


def test_user_and_space_get_the_same_version() -> None:
    listed = Cohort("first", Match("user", ("ann", "account-bob")), "v3")
    router = Router(Rules(default="v1", cohorts=(listed,), weights=(Weight("canary", 50, "v2"),)), "account-")
    plain = Router(canary(50))
    for user in ("ann", "bob", *USERS[:100]):
        assert router.choose(user) == router.choose(f"account-{user}"), user
        assert router.choose(user, {"user": user}) == router.choose(user), "as older programs name him"
        if user in USERS:
            assert router.choose(user) == plain.choose(f"account-{user}"), "spaces are hashed as they always were"
    assert {router.choose(user).target for user in ("ann", "bob")} == {"v3"}


def test_ids_of_users_may_be_numbers() -> None:
    """Also while a share of the users meets another version: before, nobody hashes them."""
    id_ = UUID(int=7)
    cohort = Cohort("staff", Match("team", ("7",)), "v3")
    router = Router(Rules("v1", (cohort,), (Weight("canary", 50, "v2"),)))
    assert [router.choose(user) for user in (*range(20), id_)] == [
        router.choose(str(user)) for user in (*range(20), id_)
    ]
    assert router.choose(1, {"team": 7}).target == "v3"
    with pytest.raises(TypeError, match="a string or a number, got b'ann'"):
        router.choose(b"ann")  # type: ignore[arg-type]


@pytest.mark.parametrize("nobody", [None, ""])
def test_user_without_an_id_gets_the_default(nobody: str | None) -> None:
    assert Router(canary(100)).choose(nobody) == ("v1", "default")


def test_the_documented_rules_are_read() -> None:
    rules = parse_rules(
        b"""{"default": "v2.3.0",
        "cohorts": [{"name": "beta-users", "match": {"attr": "group", "in": ["beta"]}, "target": "v2.3.1-beta"}],
        "weights": [{"name": "canary-10pct", "percent": 10.0, "target": "v2.3.1"}]}"""
    )
    assert Router(rules).choose("ann", {"group": "beta"}) == ("v2.3.1-beta", "beta-users")


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[]", "Expected `object`"),
        ("{}", "`default`"),
        ("nonsense", "malformed"),
        (document(default=3), "default: Expected `str`"),
        (document(default="v 1"), "default: 'v 1'"),
        (document(extra=1), "`extra`"),
        (document(previous="/"), "previous: '/'"),
        (document(weights=[weight("10")]), "weights[0].percent: Expected `float`"),
        (document(weights=[weight(-1)]), "weights[0].percent: -1"),
        (document(weights=[weight(1e300)]), "weights[0].percent: 1e+300"),
        (document(weights=[weight(0.001)]), "weights[0].percent: 0.001"),
        (document(weights=[weight(60), weight(50, "b")]), "weights[1].percent: 50 brings the total weight to 110 %"),
        (document(weights=[weight(1, name="")]), "weights[0].name: ''"),
        (document(weights=[weight(1, name="default")]), "weights[0].name: 'default' is the name of another rule"),
        (document(weights=[weight(1), weight(1)]), "weights[1].name: 'canary'"),
        (document(weights=[weight(1, target="é")]), "weights[0].target: 'é'"),
        (document(weights=[weight(0, f"w{n}") for n in range(101)]), "weights: 101 entries; the limit is 100"),
        (document(targets={"v1": "http://a"}, weights=[weight(1)]), "weights[0].target: 'v2' is an unknown target"),
        (document(targets={"v1": "ftp://a"}), "targets.v1: 'ftp://a'"),
        (document(targets={"v1": "http://a/$host"}), "targets.v1: 'http://a/$host'"),
        (document(targets={"v 1": "http://a"}), "targets: 'v 1'"),
        (document(cohorts=[cohort([])]), "cohorts[0].match.in: 0 values"),
        (document(cohorts=[cohort(["ok", "a\nb"])]), "cohorts[0].match.in[1]"),
        (document(cohorts=[cohort(["b"], attr="")]), "cohorts[0].match.attr"),
        (document(cohorts=[cohort(["b"], name="no name")]), "cohorts[0].name"),
    ],
)
def test_errors_name_the_member(text: str, says: str) -> None:
    with pytest.raises(BadRules) as caught:
        parse_rules(text)
    assert says in str(caught.value)
