"""Metrics of rollbacks and snapshots."""

from types import SimpleNamespace

import pytest

from lastgood.api.catalogue import OPERATIONS
from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.service.status.measured import MEASURED_OPERATIONS, measured


@pytest.mark.parametrize(
    ("op", "role", "status", "counted"),
    [
        ("postRollback", "leader", 404, []),
        ("postRollback", "leader", 507, [("rollback", False)]),
        ("postRollbacks", "leader", 200, [("rollback", True)]),
        ("postRollbacks", "leader", 504, [("rollback", False)]),
        ("postRollbacks", "follower", 200, []),
        ("abortUpdate", "candidate", 503, [("rollback", False)]),
        ("createSnapshots", "leader", 201, [("snapshot", True)]),
    ],
)
def test_outcomes_are_counted_but_a_mistyped_label_is_not_a_failure(op, role, status, counted):
    found, answers = [], []
    metrics = SimpleNamespace(
        record_rollback=lambda seconds, ok: found.append(("rollback", ok)),
        record_snapshot_latency=lambda seconds, ok: found.append(("snapshot", ok)),
    )
    measured(metrics, op, answers.append, is_leader=role == "leader")(Answer(status, None))
    assert found == counted and len(answers) == 1 and {row.id for row in OPERATIONS} >= MEASURED_OPERATIONS
