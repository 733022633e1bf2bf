"""The damage bench distinguishes wrong data, refusals and its own errors."""

from unittest.mock import Mock

import pytest

from lastgood_server.chaos.damage.bench import CheckFailed, DamageBench


@pytest.mark.parametrize(("body", "offset"), [(b"aXcd", 1), (b"ab", 2), (b"abcde", 4)])
def test_wrong_body_is_reported_with_the_first_differing_offset(body, offset):
    bench = Mock(content=b"abcd", snapshots={1: b"abcd"}, states={})
    bench.get_after_repair.return_value = (200, body)
    with pytest.raises(CheckFailed, match=f"first at {offset}$"):
        DamageBench.check_reads(bench, "n1")


def test_only_a_node_that_was_launched_can_refuse():
    bench = Mock()
    bench.cluster.pid_of.return_value = None
    assert DamageBench._start(bench, "n1") == "refused"
    bench.cluster.start.side_effect = OSError("too many open files")
    with pytest.raises(OSError, match="too many open files"):
        DamageBench._start(bench, "n1")
