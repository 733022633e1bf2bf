"""What a file for a colleague keeps of logs and settings, and above all what it does not."""

import json
import traceback

import pytest

from lastgood_server.tools.cli.nodes.diagnose_redaction import (
    clean_log,
    clean_settings,
    names_in,
    without_names,
    without_secrets,
)
from lastgood_server.wal.checks import FailStop


def logged(error: BaseException) -> dict[str, str]:
    try:
        raise error
    except BaseException as raised:
        return {"type": type(raised).__name__, "text": str(raised), "trace": traceback.format_exc()}


def test_a_log_keeps_what_nodes_say_and_nothing_that_users_wrote() -> None:
    lines = [
        {"event": "node.started", "log": "cluster.node", "last_run": "cut_off", "term": 7},
        {"event": "change.made", "log": "cluster.changes", "op": "postRollback", "space": "world", "to": "@ann's"},
        {"event": "change.made", "log": "cluster.changes", "op": "abortUpdate", "reason": "ann cheats", "by": "ops"},
        {"event": "change.made", "log": "cluster.changes", "op": "putKey", "key": "ann", "value": "ann cheats"},
        {"event": "library.message", "log": "asyncio", "text": "exception=ValueError('ann cheats')"},
        {"event": "http.handler_failed", "log": "cluster.api.http", "error": logged(ValueError("ann cheats"))},
        {"event": "node.halts", "log": "cluster.node", "error": logged(FailStop("no fsync"))},
        {"event": "node.halts", "log": "cluster.node", "error": logged(OSError(28, "No space left on device"))},
        {"event": "x", "log": "y", "row": {"value": "ann cheats"}, "rows": ["ann cheats"]},
    ]
    text = [json.dumps(line) for line in lines]
    kept, left_out = clean_log([*text, "ValueError: ann cheats", "", '"ann"', "lastgood node: no fsync"])
    assert left_out == 2
    shown = json.dumps(kept)
    assert "ann" not in shown.replace("channel", "")
    for said in ("cut_off", "postRollback", "world", "no fsync", "No space left", "test_diagnosis.py", '"term": 7'):
        assert said in shown, said


def test_settings_tell_of_no_file_that_may_be_a_secret() -> None:
    raw = b'id = "n1"\ndata = "/d"\ntoken_file = "lg_0123456789abcdef0123"\ntls_key = "k"\npassword = "x"\n'
    assert clean_settings(raw) == {"id": "n1", "data": "/d", "token_file": "set", "tls_key": "set"}


@pytest.mark.parametrize(
    "secret",
    [
        "lg_Zm9vYmFyYmF6cXV4cXV1eA",
        "https://ann:pw17@host/",
        "Authorization: Bearer abcdefghij",
        "AKIAIOSFODNN7EXAMPLE",
        "-----BEGIN PRIVATE KEY-----\nMIIEv",
        "aws_secret_access_key=wJalrXUtnFEMI",
        "?X-Amz-Signature=wJalrXUtnFEMI&a=b",
        "ab" * 64,
    ],
)
def test_what_looks_like_a_secret_goes_wherever_it_is(secret: str) -> None:
    found = json.dumps(without_secrets({"a": [f"see {secret}"], secret: 1}))
    assert "[redacted]" in found
    for part in ("Zm9v", "pw17", "abcdefghij", "AKIA", "MIIEv", "wJalr", "abab"):
        assert part not in found


def test_digests_and_metrics_stay() -> None:
    for text in ("ab" * 32, 'lastgood_operation_seconds_bucket{le="0.1",op="putSpace"} 3.0', "http://10.0.0.1:7801"):
        assert without_secrets(text) == text


def test_names_are_hidden_everywhere() -> None:
    found = {"spaces": [{"name": "room-1"}], "logs": [{"space": "room", "why": "room-1.x, room and room-1; bedroom"}]}
    names = ["room-1", *names_in(found), *names_in({"prefix": ""})]
    assert without_names(found, names) == {
        "spaces": [{"name": "space-2"}],
        "logs": [{"space": "space-1", "why": "space-2.x, space-1 and space-2; bedroom"}],
    }
