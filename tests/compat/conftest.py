"""Starts nodes of the current build in the same way as tests/system does."""

from tests.system.conftest import nodes_start_as_forks  # noqa: F401
