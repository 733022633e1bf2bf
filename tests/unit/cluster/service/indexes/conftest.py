import pytest

from tests.unit.cluster.service.indexes.node import Node


@pytest.fixture
async def node():
    node = Node()
    yield node
    node.indexes.close()
