"""Structured logs: format, levels, redaction, and tolerance of a failing destination."""

import io
import json
import logging
import os

import pytest

from lastgood_server.cluster.telemetry import logs
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.telemetry.metrics import Metrics


@pytest.fixture
def lines():
    before = logging.getLogger().handlers[:], logging.getLogger().level
    stream = io.StringIO()
    logs.configure(stream=stream, level="info", wall_s=lambda: 1_700_000_000.007, node="n1")
    yield lambda: [json.loads(line) for line in stream.getvalue().splitlines()]
    logs.configure(bridge_stdlib=False)
    logging.getLogger().handlers[:], _ = before
    logging.getLogger().setLevel(before[1])


def test_line_contains_event_and_fields(lines):
    get_log("cluster.transfer").info("transfer.resumed", peer="n2", done_bytes=7)
    assert lines() == [
        {
            "at": "2023-11-14T22:13:20.007Z",
            "level": "info",
            "log": "cluster.transfer",
            "event": "transfer.resumed",
            "node": "n1",
            "peer": "n2",
            "done_bytes": 7,
        }
    ]


def test_lines_below_minimum_level_are_omitted(lines):
    log = get_log("x")
    log.debug("a")
    log.info("b")
    log.warning("c")
    log.error("d")
    assert [line["event"] for line in lines()] == ["b", "c", "d"]
    with pytest.raises(ValueError, match="log level"):
        logs.configure(level="loud")


@pytest.mark.parametrize("name", ["token", "Authorization", "tls_private_key", "db_password", "session_cookie"])
def test_secrets_are_redacted(lines, name):
    get_log("x").info("e", **{name: "hunter2"}, nested={name: "hunter2", "rest": 1})
    assert "hunter2" not in json.dumps(lines())
    assert lines()[0]["nested"]["rest"] == 1


def test_any_field_value_produces_valid_json(lines):
    error = ValueError("bad")
    get_log("x").info(
        "e",
        error=error,
        raw=b"\x00\xff",
        text="a\ud800\n",
        nan=float("nan"),
        many={1, 2},
        odd=object(),
        long="x" * 99999,
    )
    (line,) = lines()
    assert line["error"]["type"] == "ValueError"
    assert line["raw"] == "00ff"
    assert line["nan"] == "nan"
    assert sorted(line["many"]) == [1, 2]
    assert len(line["long"]) == 8192


def test_stdlib_logging_is_redirected(lines):
    logging.getLogger("aiohttp.server").error("broke %s", 7)
    (line,) = lines()
    assert (line["log"], line["event"], line["text"], line["level"]) == (
        "aiohttp.server",
        "library.message",
        "broke 7",
        "error",
    )


def test_write_error_does_not_raise(lines):
    class Full(io.StringIO):
        def write(self, text):
            raise OSError(28, "no space")

    logs.configure(stream=Full(), bridge_stdlib=False)
    get_log("x").error("e")
    closed = io.StringIO()
    closed.close()
    logs.configure(stream=closed, bridge_stdlib=False)
    get_log("x").error("e")


@pytest.mark.parametrize("is_blocking", [True, False])
def test_unread_pipe_drops_and_counts_whole_lines(lines, is_blocking):
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, is_blocking)
    with open(read_end) as reader, open(write_end, "w") as writer:
        logs.configure(stream=writer, buffered=True)
        for number in range(400):
            get_log("x").info("e", number=number, padding="x" * 8000)
        logs.drain(0.01)
        dropped = logs.dropped_lines()
        assert 0 < dropped < 300
        assert Metrics().registry.get_sample_value("lastgood_log_lines_dropped_total") == dropped
        numbers = [json.loads(reader.readline())["number"] for _ in range(400 - dropped)]
        assert numbers == sorted(set(numbers))
        get_log("x").info("resumed")
        assert json.loads(reader.readline())["event"] == "resumed"


def test_exception_with_a_lone_surrogate_is_logged(lines):
    get_log("cluster").error("read.failed", error=ValueError("a\udcff"))
    assert lines()[0]["error"]["text"] == "a\udcff"
