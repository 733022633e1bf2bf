"""The dashboard in deploy/grafana can be imported anywhere, and its queries are valid."""

import json
import shutil
import subprocess
from itertools import combinations
from pathlib import Path

import pytest

DASHBOARD = Path(__file__).parents[3] / "deploy/grafana/dashboards/lastgood.json"
FOUND = json.loads(DASHBOARD.read_text(encoding="utf-8"))
PANELS = FOUND["panels"]
SOURCE = {"type": "prometheus", "uid": "${datasource}"}


def test_dashboard_hardcodes_no_data_source_or_host() -> None:
    assert {one["name"]: one["type"] for one in FOUND["templating"]["list"]} == {
        "datasource": "datasource",
        "job": "query",
    }
    assert all(panel["datasource"] == SOURCE for panel in PANELS if panel["type"] != "row")
    assert "://" not in DASHBOARD.read_text(encoding="utf-8")


def test_panels_have_unique_ids_and_do_not_overlap() -> None:
    assert len({panel["id"] for panel in PANELS}) == len(PANELS)
    for one, other in combinations([panel["gridPos"] for panel in PANELS], 2):
        beside = one["x"] + one["w"] <= other["x"] or other["x"] + other["w"] <= one["x"]
        assert beside or one["y"] + one["h"] <= other["y"] or other["y"] + other["h"] <= one["y"]
    assert all(panel["gridPos"]["x"] + panel["gridPos"]["w"] <= 24 for panel in PANELS)


def test_queries_are_valid_promql(tmp_path: Path) -> None:
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not installed: queries of the dashboard are not tested")
    queries = [
        target["expr"].replace("$__rate_interval", "1m") for panel in PANELS for target in panel.get("targets", [])
    ]
    assert queries
    rules = [{"record": f"query:{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    done = subprocess.run(
        ["promtool", "check", "rules", tmp_path / "rules.yml"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
