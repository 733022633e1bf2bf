"""`lastgood apply` on a real cluster, both as a single run and with `--watch`."""

import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.contract_client import Client
from tests.system.users import User

pytestmark = pytest.mark.cluster


def policy(api: Client, space: str) -> dict[str, object]:
    return dict(api.good("GET", f"/v1/spaces/{space}")["policy"])


def test_differences_are_previewed_and_applied(api: Client, user: User, tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text("spaces:\n  ap-one: {page_size: 8KiB, policy: {ring: 3, ttl_s: 30d}}\n  ap-two:\n")
    created = "ap-one page_size=8192, policy.ring=3, policy.ttl_s=2592000.0\n"
    assert user.run("apply", ".", "--dry-run") == f"create {created}create ap-two\n"
    assert api.ask("GET", "/v1/spaces/ap-one").status == 404
    assert user.run("apply", ".") == f"created {created}created ap-two\n"
    assert user.run("apply", ".") == "nothing differs\n"
    api.good("PATCH", "/v1/spaces/ap-one", {"policy": {"ring": 9, "labelled": 5}})
    (found,) = [json.loads(line) for line in user.run("apply", ".", "--json").splitlines()]
    assert (found["action"], found["space"], found["done"]) == ("change", "ap-one", True)
    assert found["changes"] == {"policy.ring": {"before": 9, "after": 3}}
    now = policy(api, "ap-one")
    assert (now["ring"], now["labelled"], now["ttl_s"]) == (3, 5, 2_592_000)  # nobody asked for another `labelled`


def test_immutable_setting_is_reported_and_other_changes_are_applied(api: Client, user: User, tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text("spaces:\n  fix-a: {page_size: 8192}\n  fix-b:\n")
    api.good("PUT", "/v1/spaces/fix-a", {})
    assert "page_size is 4096 and cannot be changed, but the files specify 8192" in user.run("apply", "a.yaml", code=1)
    assert api.ask("GET", "/v1/spaces/fix-b").status == 200


def test_one_invalid_file_prevents_all_changes(api: Client, user: User, tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text("spaces:\n  bad-a:\n")
    (tmp_path / "b.yaml").write_text("spaces:\n  bad-b: {policy: {ri")
    assert "b.yaml:2" in user.run("apply", ".", code=2)
    assert api.ask("GET", "/v1/spaces/bad-a").status == 404


def test_prune_deletes_undeclared_spaces(api: Client, user: User, tmp_path: Path) -> None:
    for name in ("prune-a", "prune-b", "prune"):
        api.good("PUT", f"/v1/spaces/{name}", {})
    (tmp_path / "a.yaml").write_text("spaces:\n  prune-a:\n")
    assert user.run("apply", "a.yaml") == "nothing differs\n"
    assert user.run("apply", "a.yaml", "--prune", "--prefix", "prune-", "--dry-run") == "delete prune-b\n"
    assert user.run("apply", "a.yaml", "--prune", "--prefix", "prune-") == "deleted prune-b\n"
    assert [api.ask("GET", f"/v1/spaces/{name}").status for name in ("prune-a", "prune-b", "prune")] == [200, 404, 200]
    (tmp_path / "a.yaml").write_text("spaces:\n")
    assert "would delete all" in user.run("apply", "a.yaml", "--prune", "--all", code=2)
    assert "--watch cannot be combined" in user.run("apply", "a.yaml", "--prune", "--watch", code=2)


def test_route_is_updated_only_when_its_file_changes(user: User, tmp_path: Path) -> None:
    file = tmp_path / "a.yaml"
    file.write_text("routes:\n  ap-shop: {default: v1}\n")
    assert user.run("apply", "a.yaml", "--dry-run") == "create route ap-shop default=v1\n"
    assert user.run("apply", "a.yaml") == "created route ap-shop default=v1\n"
    file.write_text("routes:\n  ap-shop: {default: v2}\n")
    assert user.run("apply", "a.yaml") == "changed route ap-shop default: v1 -> v2\n"
    user.run("route", "rollback", "ap-shop")
    assert user.run("apply", "a.yaml") == "nothing differs\n"
    assert user.json("route", "show", "ap-shop")["rules"]["default"] == "v1"
    user.run("route", "start", "ap-shop", "v3", "--percent", "10")
    assert user.run("apply", "a.yaml") == "nothing differs\n"
    file.write_text("routes:\n  ap-shop: {default: v3, weights: [{name: old, percent: 5, target: v1}]}\n")
    assert "default: v1 -> v3" in user.run("apply", "a.yaml")


def test_file_is_not_reapplied_after_all_keys_are_rolled_back(user: User, tmp_path: Path) -> None:
    file = tmp_path / "a.yaml"
    file.write_text("routes:\n  ap-news: {default: v1}\n")
    user.run("apply", "a.yaml")
    user.run("kv", "put", "fleet/truck", "good")  # this cluster is no fleet, so the key is a user's
    good = user.json("kv", "list")["index"]
    user.run("space", "create", "ap-beside")
    user.run("backup", "run", "bk", "ap-beside")
    for number, back in enumerate(
        [("kv", "rollback", "", "--all", "--to", good), ("backup", "restore", "bk", "--keys", "", "--replace")], 2
    ):
        file.write_text(f"routes:\n  ap-news: {{default: v{number}}}\n")
        user.run("apply", "a.yaml")
        user.run("kv", "put", "fleet/truck", "bad")
        user.run(*back)
        assert user.run("apply", "a.yaml") == "nothing differs\n"
        assert [user.run("kv", "get", key) for key in ("route/ap-news/current", "fleet/truck")] == ["v1", "good"]


@pytest.mark.slow
def test_file_can_declare_a_gradual_release(user: User, tmp_path: Path) -> None:
    file = tmp_path / "a.yaml"

    def want(version: str, check: str) -> None:
        release = f"{{weights: [50, 100], every: 1s, check: '{check}'}}"
        file.write_text(f"routes:\n  ap-web: {{default: {version}, release: {release}}}\n")

    def default() -> str:
        return str(user.json("route", "show", "ap-web")["rules"]["default"])

    want("v1", "http://127.0.0.1:1/")
    assert user.run("apply", "a.yaml") == "created route ap-web default=v1\n"  # nobody meets another one yet
    want("v2", f"{user.endpoints[0]}/livez")
    assert user.run("apply", "a.yaml") == "changed route ap-web default: v1 -> v2\n"
    steps = [step["what"] for step in user.json("history", "--limit", "1")[0]["steps"]]
    assert (default(), steps) == ("v2", ["50 %", "100 %", "everybody meets v2"])
    want("v3", "http://127.0.0.1:1/")
    assert "the release of v3 has failed" in user.run("apply", "a.yaml", code=1)
    assert (default(), user.run("apply", "a.yaml")) == ("v2", "nothing differs\n")


@pytest.fixture
def watcher(user: User, tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    (tmp_path / "state").mkdir()
    text = "spaces:\n  wa-a: {policy: {ring: 3}}\n"
    text += f"backups:\n  often: {{to: {tmp_path}/backups, spaces: [wa-a], every: 1h, keep_last: 3}}\n"
    (tmp_path / "state" / "a.yaml").write_text(text)
    with (tmp_path / "errors").open("wb") as errors:
        process = user.start("apply", "state", "--watch", "--json", stderr=errors)
    yield process
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=60)
    assert process.returncode == 0


@pytest.mark.slow
def test_watch_mode_corrects_drift_and_applies_file_changes(
    api: Client, user: User, watcher: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    def changed() -> tuple[object, ...]:
        assert watcher.stdout is not None
        while "space" not in (found := json.loads(watcher.stdout.readline())):
            pass  # how far a slow backup is
        return found.get("action", "back up"), found["space"], found.get("drift")

    assert changed() == ("create", "wa-a", None)
    assert changed() == ("back up", "wa-a", None)
    api.good("PATCH", "/v1/spaces/wa-a", {"policy": {"ring": 9}})
    assert changed() == ("change", "wa-a", 1)
    assert policy(api, "wa-a")["ring"] == 3
    with (tmp_path / "state" / "b.yaml").open("w") as file:
        file.write("spaces:\n  wa-b: {policy: {ri")
        file.flush()
        while b"b.yaml:2" not in (tmp_path / "errors").read_bytes():
            assert watcher.poll() is None
        api.good("DELETE", "/v1/spaces/wa-a")
        assert changed() == ("create", "wa-a", 2)  # by the files as they were before
        file.write("ng: 4}}\n")
    assert changed() == ("create", "wa-b", None)
    (tmp_path / "state" / "b.yaml").unlink()
    api.good("PATCH", "/v1/spaces/wa-a", {"policy": {"ring": 9}})
    assert changed() == ("change", "wa-a", 3)
    assert api.ask("GET", "/v1/spaces/wa-b").status == 200  # nothing is deleted
    assert "wa-a" in user.run("backup", "list", str(tmp_path / "backups"))
