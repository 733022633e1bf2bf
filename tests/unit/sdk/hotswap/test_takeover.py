"""Whether `migrate` runs, and with which origin, for various sequences of versions."""

import pytest

from lastgood.hotswap.lineage import VERSIONS_MAX, Lineage, identify_version
from lastgood.hotswap.takeover import Attempt, IncomingVersion, first_lineage, plan_takeover, unrecorded_lineage
from lastgood.memento import Incompatible

# A version is written as NAME, or as NAME(A,B) if it has a `migrate` that mentions A and B. Suffixes:
#   !  its codec drops fields, or its `migrate` changes the state
#   +  its codec has newer fields
#   ?  it rejects the result of the first attempt
# `0.6` reduces the lineage to what that release saves. A leading `0.5:NAME` is a state saved without a lineage.
# The expected value describes the last takeover: None if `migrate` does not run, else (from_version, origin.newest).
SEQUENCES = {
    "upgrade": ("v1 v2(v1)", ("v1", "v1")),
    "upgrade after a version without migrate": ("v1 v2(v1) v3 v4(v1)", ("v3", "v3")),
    "restart": ("v1 v2(v1) v2(v1)", None),
    "fix after a downgrade": ("v1 v2(v1) v1 v3(v1)", ("v2", "v2")),
    "fix after a downgrade and a restart": ("v1 v2(v1) v1 v1 v3(v1)", ("v2", "v2")),
    "fix under the same name": ("v1 v2(v1) v1 v2(v0,v1)", ("v2", "v2")),
    "return after a downgrade": ("v1 v2(v1) v1 v2(v1)", None),
    "downgrade over two versions": ("v1 v2(v1) v3 v1 v4(v1)", ("v3", "v3")),
    "downgrade that crosses no migration": ("v1 v2 v1 v3(v1)", ("v1", "v1")),
    "downgrade to a version with an older migrate": ("v1 v2(v1) v3(v1,v2) v2(v1) v4(v1,v2)", ("v3", "v3")),
    "downgrade to a version that never ran the room": ("v2(v1) v1 v3(v1)", ("v2", "v2")),
    "the same, with an older migrate": ("v3(v2) v2(v1) v4(v2)", ("v3", "v3")),
    "the same, and that migrate changes the state": ("v3(v2) v2(v1)! v4(v2)", ("v2", "v3")),
    "the same, with names that have no order": ("beta(alpha) alpha gamma(alpha)", ("beta", "beta")),
    "numbers are compared as numbers": ("v10(v9) v9 v11(v9)", ("v10", "v10")),
    "hotfix of the older version": ("v1 v2(v1) v1 v1.1 v3(v1)", ("v2", "v2")),
    "newer version without migrate after a downgrade": ("v1 v2(v1) v1 v3 v4(v3)", ("v3", "v3")),
    "unordered version without migrate after a downgrade": ("a b(a) a c d(a,c)", ("c", "b")),
    "migration down": ("v1(v2) v2(v1) v1(v2)", ("v2", "v2")),
    "upgrade after a migration down": ("v1(v2) v2(v1) v1(v2) v2(v1)", ("v1", "v1")),
    "migration down by a new version": ("v2(v1) v1(v2) v3(v1)", ("v1", "v1")),
    "migration down after a longer downgrade": ("v1 v2(v3) v3(v2) v1 v2(v3)", ("v3", "v3")),
    "migration down that names only the last version": ("v1(v2) v2(v1) v3(v2) v2(v1) v1(v2)", ("v2", "v3")),
    "migration down forced by the invariant": ("v1() v2(v1) v1()? v3(v1)", ("v1", "v1")),
    "fix after dropped fields": ("v1 v2(v1) v1! v3(v1)+", ("v1", "v2")),
    "return after dropped fields": ("v1 v2(v1) v1! v2(v1)+", ("v1", "v2")),
    "return with newer fields when none were dropped": ("v1 v2(v1) v1 v2(v1)+", None),
    "doubt outlasts a partial upgrade": ("v1 v2(v1) v3(v2) v1! v2(v1)+ v3(v2)", ("v2", "v3")),
    "doubt ends with the next migration": ("v1 v2(v1) v1! v3(v1)+ v4(v1)", ("v3", "v3")),
    "return to a state that the older version made invalid": ("v1 v2(v1) v1 v2(v1)?", ("v1", "v2")),
    "fix for a state that the older version made invalid": ("v1 v2(v1) v1 v3(v1)?", ("v1", "v2")),
    "upgrade of a 0.6 state": ("v1 v2(v1) 0.6 v3(v1)", ("v2", "v2")),
    "downgrade of a 0.6 state": ("v1 v2(v1) 0.6 v1 v3(v1)", ("v2", "v2")),
    "fix after a downgrade by 0.6": ("v1 v2(v1) v1 0.6 v3(v1)", ("v1", None)),
    "restart after a downgrade by 0.6": ("v1 v2(v1) v1 0.6 v1 v3(v1)", ("v1", None)),
    "return after a downgrade by 0.6": ("v1 v2(v1) v1 0.6 v2(v1)", None),
    "upgrade of a 0.5 state": ("0.5:v1 v2(v1)", ("v1", "v1")),
    "fix after the downgrade of a 0.5 state": ("0.5:v2 v1 v3(v1)", ("v2", "v2")),
    "return after the downgrade of a 0.5 state": ("0.5:v2 v1 v2(v1)", None),
    "downgrade beyond the recorded versions": (
        " ".join(["v1", "v2(v1)", *(f"v{number}" for number in range(3, 30)), "v1", "v30(v1)"]),
        ("v29", "v29"),
    ),
    "many hotfixes of the older version": (
        " ".join(["v1", "v2(v1)", *(f"v1.{number}" for number in range(30)), "v3(v1)"]),
        ("v2", "v2"),
    ),
}


def newcomer(word: str) -> IncomingVersion:
    name, has_migrate, mentioned = word.rstrip("!+?)").partition("(")
    source = f"def migrate(old, version): return {mentioned.split(',')}" * bool(has_migrate)
    migration = identify_version([source.encode()], name, None, name)
    return IncomingVersion(name, migration, bool(has_migrate), has_newer_fields="+" in word)


def last_attempt(sequence: str) -> Attempt:
    first, *words = sequence.split()
    lineage = (
        unrecorded_lineage(first[4:], is_code_version=True) if first[:4] == "0.5:" else first_lineage(newcomer(first))
    )
    for word in words:
        if word == "0.6":
            lineage = Lineage(lineage.format, lineage.last_run, lineage.last_run_position, lineage.versions)
            continue
        attempt = plan_takeover(lineage, newcomer(word))["?" in word]
        assert attempt.origin is None or attempt.origin.last_run == lineage.last_run
        lineage = Lineage.from_bytes(bytes(attempt.lineage_if_altered if "!" in word else attempt.lineage))
        assert (
            lineage.position_of(newcomer(word).identity) == lineage.last_run_position
            and len(lineage.versions) <= VERSIONS_MAX
        )
    return attempt


@pytest.mark.parametrize(("sequence", "expected"), SEQUENCES.values(), ids=SEQUENCES)
def test_version_sequence_yields_the_expected_origin_and_warning(
    sequence: str, expected: tuple[str, str | None] | None
) -> None:
    attempt = last_attempt(sequence)
    assert (attempt.origin and (attempt.origin.from_version, attempt.origin.newest)) == expected
    is_uncertain = expected is not None and expected[0] != expected[1]
    is_unordered = sequence == "beta(alpha) alpha gamma(alpha)"
    assert (attempt.warning is not None) == (is_uncertain or is_unordered)


@pytest.mark.parametrize("sequence", ["v1 v2(v1) fix v3(v1)", "v1 v2(v1) fix fix v3(v1)", "v1 v2(v1) fix v2(v1)"])
def test_doubt_of_an_earlier_version_refuses_migrate(sequence: str) -> None:
    with pytest.raises(Incompatible, match="mention 'fix', the version that ran last"):
        last_attempt(sequence)


@pytest.mark.parametrize("sequence", ["v1 v2(v1) fix v3(v1,fix)", "9f3a() c41e() 07bd() e5d2()"])
def test_migrate_runs_if_it_mentions_the_last_version_or_only_its_own_order_is_unknown(sequence: str) -> None:
    assert last_attempt(sequence).origin is not None
