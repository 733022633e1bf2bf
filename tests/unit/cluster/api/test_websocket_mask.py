"""The mask bit of a WebSocket's first frame is checked however the frame is split into reads."""

import asyncio
from unittest.mock import Mock

import pytest

from lastgood_server.cluster.api.connections import HttpConnection

MASKED_FRAME = b"\x82\x81\x01\x02\x03\x04x"
UNMASKED_FRAME = b"\x82\x02\xff\xff"


@pytest.mark.parametrize("first_read_bytes", [0, 1, 2])
@pytest.mark.parametrize("frame", [MASKED_FRAME, UNMASKED_FRAME], ids=["masked", "unmasked"])
async def test_only_an_unmasked_first_frame_aborts_the_connection(frame: bytes, first_read_bytes: int) -> None:
    connection = HttpConnection(Mock(), Mock(), loop=asyncio.get_running_loop())
    connection.transport = Mock(get_extra_info=lambda name: None)
    connection.set_parser(Mock(feed_data=lambda data: (False, b"")))

    connection.data_received(frame[:first_read_bytes])
    connection.data_received(frame[first_read_bytes:])

    assert connection.transport.abort.called == (frame == UNMASKED_FRAME)
