"""The HTML report reflects the result files of a run, and invalid files produce clear errors."""

import json
import re

import pytest
from click.testing import CliRunner

from lastgood_server.chaos.cli import chaos
from lastgood_server.chaos.report.page import render
from lastgood_server.chaos.report.reading import InvalidRunDirectory, read_run

RUN = {
    "format": 1,
    "scenario": "nemesis",
    "seed": 7,
    "holds": False,
    "seconds": 12.5,
    "nodes": 3,
    "again": "lastgood chaos run nemesis --seconds 10 --seed 7 --nodes 3",
    "findings": [
        {"name": "linearizable", "holds": True, "detail": "10 operations"},
        {"name": "nodes are equal", "holds": False, "detail": "n2 <differs>"},
    ],
    "notes": {"windows": "1"},
    "missing": {"shim": "no compiler"},
}


def sample(at, **lags):
    rows = {
        node: {
            "answers": lag is not None,
            "role": "follower",
            "state": "ready" if lag is not None else None,
            "lag": lag,
        }
        for node, lag in lags.items()
    }
    return {"at": at, "kind": "sample", "nodes": rows}


TIMELINE = [
    {"at": 0.5, "kind": "leader", "leader": "n1", "term": 2},
    sample(1, n1=0, n2=0, n3=0),
    {"at": 1.5, "kind": "window", "phase": "start", "number": 1, "faults": ["freeze"]},
    {"at": 2, "kind": "fault", "phase": "start", "number": 1, "name": "freeze", "target": "n2", "detail": "5 s"},
    {"at": 2, "kind": "fault", "phase": "start", "number": 2, "name": "cut", "target": "n1>n3"},
    sample(3, n1=0, n2=None, n3=12),
    {"at": 4, "kind": "leader", "leader": "n3", "term": 3},
    {"at": 5, "kind": "fault", "phase": "stop", "number": 1, "name": "freeze", "target": "n2"},
    {
        "at": 6,
        "kind": "load",
        "outcomes": {"ok": 40, "info": 2},
        "kinds": {},
        "p50_ms": 2.0,
        "p99_ms": 9.0,
        "max_ms": 80,
    },
    {
        "at": 7,
        "kind": "window",
        "phase": "stop",
        "number": 1,
        "told": "freeze n2 + cut",
        "recovered": "n3 leads",
        "operations": 42,
        "holds": False,
        "findings": [{"name": "nodes are equal", "detail": "n2 <differs>"}],
    },
    {"at": 8, "kind": "note", "text": "done"},
]
HISTORY = [
    {"kind": "write", "outcome": "ok", "called": 1.0, "returned": 1.25, "space": "a", "node": "n1", "attempts": 1},
    {"kind": "write", "outcome": "info", "called": 2.0, "returned": None, "space": "a", "node": "n2", "attempts": 1},
    {"kind": "read", "outcome": "ok", "called": 3.0, "returned": 3.001, "space": "a", "node": "n3", "attempts": 1},
]


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "run.json").write_text(json.dumps(RUN))
    lines = "".join(json.dumps(row) + "\n" for row in TIMELINE)
    (tmp_path / "timeline.jsonl").write_text(lines + '{"at": 9, "kind": "no')  # cut while it was written
    (tmp_path / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in HISTORY))
    return tmp_path


def test_read_run_parses_faults_leaders_windows_and_history(folder):
    run = read_run(folder)
    assert run.nodes == ["n1", "n2", "n3"]
    assert [(span.label, span.lane, span.start, span.stop) for span in run.faults] == [
        ("freeze", "n2", 2, 5),
        ("cut", "n1", 2, 8),  # never ended: until the end
    ]
    assert [(span.label, span.start, span.stop) for span in run.leaders] == [("n1", 0.5, 4), ("n3", 4, 8)]
    assert run.outcome_counts["write", "info"] == 1 and run.unknown_outcome_times == [2.0]
    assert [round(op["took"], 3) for op in run.slowest_ops] == [0.25, 0.001]
    assert run.windows[0].failure == "replicas are identical: n2 <differs>"


def test_page_shows_verdict_command_and_timeline(folder):
    page = render(read_run(folder))
    assert "DOES NOT HOLD" in page and RUN["again"] in page
    assert "n2 &lt;differs&gt;" in page and "<differs>" not in page
    titles = re.findall(r"<title>(.*?)</title>", page)
    assert "freeze (n2 5 s), 2.0 to 5.0 s" in titles
    assert "cut (n1&gt;n3), 2.0 to 8.0 s" in titles
    assert "n3 leads, term 3, 4.0 to 8.0 s" in titles
    assert "n2: no response, 1 to 3 s" in titles
    assert "6 s: 40 ok" in titles and "6 s: 2 info" in titles
    assert "skipped on this machine: shim" in page
    assert "<script" not in page and "http" not in page.replace("http-equiv", "")


def test_page_shows_deploys_and_does_not_report_a_replaced_node_as_unresponsive(folder):
    deploy = {"at": 1, "kind": "fault", "phase": "start", "number": 1, "name": "bad deploy", "target": "service"}
    rows = [*TIMELINE[:2], deploy, sample(2, n2=0, n3=0, n10=0)]
    (folder / "timeline.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    page = render(read_run(folder))
    assert re.findall(r"<title>(n\d+: .*?|bad deploy.*?)</title>", page) == [
        "n1: ready, 0 to 1 s",
        "n2: ready, 0 to 2 s",
        "n3: ready, 0 to 2 s",
        "n10: ready, 1 to 2 s",
        "bad deploy (service), 1.0 to 2.0 s",
    ]
    assert "<p>3 nodes," in page


def test_page_shows_passing_verdict(folder):
    (folder / "run.json").write_text(json.dumps({**RUN, "holds": True}))
    page = render(read_run(folder))
    assert ">HOLDS<" in page and "DOES NOT HOLD" not in page


@pytest.mark.parametrize("name, content", [("run.json", None), ("run.json", '{"format": 9}'), ("timeline.jsonl", "")])
def test_error_names_missing_or_invalid_file(folder, name, content):
    (folder / name).unlink() if content is None else (folder / name).write_text(content)
    with pytest.raises(InvalidRunDirectory, match=name):
        read_run(folder)


def test_command_writes_page_into_result_directory(folder):
    done = CliRunner().invoke(chaos, ["report", str(folder), "--json"])
    assert done.exit_code == 0, done.output
    target = folder / "report.html"
    assert json.loads(done.stdout) == {"report": str(target), "bytes": target.stat().st_size}


def test_directory_without_run_is_rejected(tmp_path):
    done = CliRunner().invoke(chaos, ["report", str(tmp_path)])
    assert done.exit_code == 2 and "run.json does not exist" in done.stderr
    assert not (tmp_path / "report.html").exists()


def test_isolated_node_is_drawn_once_and_is_not_ready(folder):
    cuts = [
        {"at": 2 + number / 1000, "kind": "fault", "phase": "start", "number": number, "name": "cut", "target": link}
        for number, link in enumerate(["n2>n1", "n2>n3", "n1>n2", "n3>n2"])
    ]
    during = sample(3, n1=0, n2=9, n3=0)
    during["nodes"]["n2"]["has_leader"] = False
    (folder / "timeline.jsonl").write_text("".join(json.dumps(row) + "\n" for row in [*TIMELINE[:2], *cuts, during]))
    run = read_run(folder)
    assert [(span.label, span.lane) for span in run.faults] == [("n2 isolated", "n2")]
    page = render(run)
    assert "n2: no quorum, 1 to 3 s" in page and "n1: ready, 0 to 3 s" in page
    assert {"n1, term 2", "p50", "p99", "max"} <= set(re.findall(r">([^<]+)</text>", page))


def test_run_without_a_leader_has_a_report(folder):
    (folder / "timeline.jsonl").write_text(json.dumps(sample(1, n1=None)) + "\n")
    run = read_run(folder)
    assert run.leaders == []
    assert "nemesis" in render(run)
