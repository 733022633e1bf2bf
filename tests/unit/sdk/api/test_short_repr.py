"""Results and snapshots have a short `repr`, which still reports what was skipped."""

from lastgood import Cut, RolledBack, Snapshot, SpacesRolledBack

SNAPSHOT = Snapshot(
    2, "good", "cave", 1, "incremental", "requested", 1, 7, 1, None, 409_600, 100, 1, 4096, 9, "", None, []
)


def test_repr_shows_only_the_main_fields() -> None:
    assert repr(SNAPSHOT) == "Snapshot(space='cave', id=2, kind='incremental', lvc=7, label='good', ...)"
    assert repr(Cut(9, [SNAPSHOT] * 1024)) == "Cut(index=9, snapshots=<1,024 items>, ...)"
    rolled_back = RolledBack(10, 2, 9, 7, 2, 3, 1, True, undone=2)
    assert repr(rolled_back) == "RolledBack(to_lvc=7, lvc=10, undone=2, left_snapshot=3, ...)"


def test_repr_of_a_rollback_reports_skipped_spaces() -> None:
    result = SpacesRolledBack("room-", 4, 5, 0, 0, undo="@before-rollback-2", only="gold", without=["room-7"])
    assert repr(result) == (
        "SpacesRolledBack(changed=4, writes=5, only='gold', undo='@before-rollback-2', without=['room-7'], ...)"
    )
