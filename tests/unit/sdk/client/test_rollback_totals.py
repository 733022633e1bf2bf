"""The results of groups, or of the clusters of a fleet, add up to one result."""

from msgspec.structs import replace

from lastgood.api.answers import SpacesRolledBack
from lastgood.client.rollbacks.totals import DERIVE, MERGE, sum_results
from lastgood.conventions.rollback_caveats import migration_warning

EMPTY = SpacesRolledBack("room-", 0, 0, 0, 0)
CAVEAT_FIELDS = ("advice", "warnings")  # `with_caveats` derives them from the totals


def test_every_field_has_exactly_one_rule() -> None:
    assert sorted([*MERGE, *DERIVE, *CAVEAT_FIELDS]) == sorted(SpacesRolledBack.__struct_fields__)


def test_skipped_spaces_are_merged_by_name_and_counted_by_code() -> None:
    first = replace(EMPTY, without=["room-10: a"], skipped={"room-10": ["deleted"]}, skipped_counts={"deleted": 20_000})
    second = replace(
        EMPTY,
        without=["room-1: b; c"],
        skipped={"room-1": ["thinned_out", "moved_item"]},
        skipped_counts={"deleted": 1, "thinned_out": 1, "moved_item": 1},
    )
    total = sum_results([EMPTY, first, second])
    assert (total.without, [*total.skipped]) == (["room-1: b; c", "room-10: a"], ["room-1", "room-10"])
    assert total.skipped_counts == {"deleted": 20_001, "thinned_out": 1, "moved_item": 1}


def test_notice_has_the_latest_time_and_one_warning_about_migrations() -> None:
    results = []
    for space, notice in (("room-1", "Deleted up to 10:00."), ("room-2", "Deleted up to 11:00.")):
        result = replace(EMPTY, crosses_migration_in=space)
        results.append(replace(result, notice=f"{notice} {migration_warning(result)}"))
    total = sum_results([EMPTY, *results])
    warning = migration_warning(results[0])
    assert (total.notice, total.warnings) == (f"Deleted up to 11:00. {warning}", [warning])
