"""Progress lines estimate the remaining time of their phase."""

from lastgood import RollbackProgress
from lastgood_server.tools.cli.progress import Estimate, ProgressLines


def test_each_phase_has_its_own_estimate(capsys):
    now_s = 0
    report = ProgressLines(lambda: now_s).report_rollback
    for now_s, progress in [  # noqa: B007 - the clock reads it
        (1, RollbackProgress("searching", 100, 10_000)),
        (11, RollbackProgress("searching", 600, 10_000)),
        (200, RollbackProgress("sampling", 0, 4_000)),
        (205, RollbackProgress("sampling", 1_000, 4_000)),
    ]:
        report(progress)
    assert capsys.readouterr().err.splitlines() == [
        "searching: 600 of 10,000 spaces, about 3 min left",
        "comparing a sample of the saves: 0 %",
        "comparing a sample of the saves: 25 %, about 15 s left",
    ]


def test_search_that_restarts_on_a_new_leader_gets_a_new_estimate(capsys):
    now_s = 0
    report = ProgressLines(lambda: now_s).report_rollback
    for now_s, done in [(1, 0), (180, 750), (190, 0), (200, 250)]:  # noqa: B007 - the clock reads it
        report(RollbackProgress("searching", done, 1_000))
    assert capsys.readouterr().err.splitlines()[-1] == "searching: 250 of 1,000 spaces, about 30 s left"


def test_spaces_are_reported_once_per_interval(capsys):
    now_s = 0
    lines = ProgressLines(lambda: now_s)
    for now_s in range(9):
        lines.report_spaces("deleted", 100 * now_s, 2_000)
    now_s = 20
    lines.report_spaces("searched", 5, None)
    assert capsys.readouterr().err.splitlines() == [
        "200 of 2,000 spaces deleted, about 18 s left …",
        "700 of 2,000 spaces deleted, about 13 s left …",
        "5 spaces searched …",
    ]


def test_estimate_forgets_the_jump_of_a_resumed_transfer():
    now_s = 0
    estimate = Estimate(lambda: now_s)
    estimate.update(0, 10_000)
    assert (estimate.rate_per_s, estimate.remaining_s) == (None, None)
    for now_s in range(1, 41):
        estimate.update(9_000 + 10 * now_s, 10_000)
    assert (estimate.rate_per_s, estimate.remaining_s) == (10, 60)
