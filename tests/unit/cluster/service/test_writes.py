"""What changing operations leave in the metrics."""

from types import SimpleNamespace

import pytest

from lastgood.requests import PostRollback
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.writes import Writes
from lastgood_server.node.log.results import Refusal


class Tried:
    """As much of the metrics as a rollback touches."""

    def __init__(self):
        self.rollbacks = []

    def rollback_done(self, seconds, *, ok):
        self.rollbacks.append(ok)


@pytest.mark.parametrize(("code", "counted"), [("not_found", []), ("stale_epoch", []), ("storage_full", [False])])
def test_a_mistyped_label_is_no_rollback_that_failed(code, counted):
    metrics, answers = Tried(), []
    pipeline = SimpleNamespace(submit=lambda operation, data_bytes, decided: decided(Refusal(code, "why")))
    rollback = conditions.rollback(PostRollback(space="room", to="@godo"))
    Writes(SimpleNamespace(pipeline=pipeline, metrics=metrics)).roll_back(rollback, answers.append)
    assert answers[0].body["code"] == code
    assert metrics.rollbacks == counted
