"""Today's nodes start as in tests/system."""

from tests.system.conftest import nodes_start_as_forks  # noqa: F401
