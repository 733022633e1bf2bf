"""The benchmark compares each load with an etcd client that does the same work."""

from unittest.mock import Mock

from benchmarks import grpc_load
from benchmarks.states.rooms import DECODED_GET, decode_etcd_state, etcd_counterpart


def test_only_sdk_loads_are_compared_with_decoded_gets() -> None:
    kinds = ("sdk_load_1_connection", "http_load", "sdk_save_1_connection")
    assert [etcd_counterpart(kind) for kind in kinds] == [DECODED_GET, "etcd_get", "etcd_put"]


def test_state_is_decoded_from_a_response_in_several_frames() -> None:
    value = b'"' + b"x" * 200 + b'"'
    key_value = b"\x0a\x01k" + b"\x10\x80\x01" + b"\x2a\xca\x01" + value  # key, create_revision, value
    response = grpc_load.message(b"header", key_value)
    body = b"\0" + len(response).to_bytes(4, "big") + response
    states = []
    connection = grpc_load.Connection(
        "/range", bytes, float("inf"), Mock(), lambda message: states.append(decode_etcd_state(message))
    )
    connection.connection_made(Mock())
    for stream in (1, 3):
        connection.data_received(grpc_load._frame(0, 0, stream, body[:50]) + grpc_load._frame(0, 0, stream, body[50:]))
        connection.data_received(grpc_load._frame(1, 1, stream, b"trailers"))
    assert states == ["x" * 200] * 2
