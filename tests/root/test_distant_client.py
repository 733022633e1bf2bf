"""A distant client on a thin uplink keeps its guards and connections for as long as it is alive."""

import pytest

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.mark.parametrize(
    "name",
    [
        "live_holder_keeps_its_guard",
        "lost_holder_loses_its_guard",
        "upload_of_a_released_client_is_sent_once",
        "upload_longer_than_half_the_timeout_is_sent_once",
        "forwarded_upload_is_sent_once",
        "sqlite_writer_keeps_its_lease",
        "sqlite_writer_keeps_its_lease_with_close_nodes",
        "sqlite_writer_keeps_its_lease_with_distant_nodes",
        "change_wins_against_a_busy_writer",
        "leadership_moves_between_distant_nodes",
        "guard_holds_between_distant_nodes",
    ],
)
def test_slow_client_is_not_taken_for_dead(inside, name):
    inside("tests.root.distant_client", name, "cuts", "switch")


def test_long_upload_over_tls_is_sent_once(inside):
    inside("tests.root.tls_upload", "upload_is_sent_once", "cuts", "switch", "shim", "memory")
