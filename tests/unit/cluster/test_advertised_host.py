"""A node accepts requests for the host of its advertised URL."""

from unittest.mock import Mock

import pytest

from lastgood_server.cluster.runtime import NodeRuntime


@pytest.mark.parametrize(
    ("url", "host"), [("https://db.example", "db.example"), ("http://db:7001/", "db"), ("http://[::1]:7001", "::1")]
)
def test_port_of_the_advertised_url_is_optional(url: str, host: str) -> None:
    config = Mock(allowed_hosts=[], advertised=Mock(http=url))
    assert NodeRuntime._allowed_hosts(Mock(config=config)) == [host]
