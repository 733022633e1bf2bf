"""The digest of a long save is stored, so it has to be the one of its whole msgpack."""

import msgspec
import pytest
from blake3 import blake3

from lastgood.requests import PutState
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.saved import repeats


@pytest.mark.parametrize("size", [65_535, 65_536, 2 << 20])
async def test_a_digest_without_a_copy_is_the_same(size):
    args = PutState(space="room", data=b"\xc1" * size, idempotency_key="k", tx_id="t", epoch=0xC1C1C1C1C1)
    members = conditions._plain_values(args) | {"idempotency_key": None}
    expected = blake3(msgspec.msgpack.encode(("putState", members))).digest(16)
    assert repeats._digest(await repeats.with_digest(args)) == expected
