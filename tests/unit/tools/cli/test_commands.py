"""The effects of CLI commands on a fake cluster, and their text and JSON output."""

import base64
import os
from pathlib import Path

import click
import pytest

from lastgood_server.tools.cli.argument_types import TIME, Duration
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.cli.output import size_text
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.tools.cli.conftest import Run


def walk(command: click.Command, path: tuple[str, ...] = ()) -> list[tuple[tuple[str, ...], click.Command]]:
    found = [(path, command)]
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None, name
            found += walk(child, (*path, name))
    return found


@pytest.mark.parametrize("path", [path for path, _ in walk(cli)])
def test_every_command_has_help_with_an_example(run: Run, path: tuple[str, ...]) -> None:
    done = run(*path, "--help")
    assert done.code == 0
    assert "Example" in done.text


def test_help_shows_an_untruncated_summary_of_every_command(run: Run) -> None:
    lines = run("--help").text.splitlines()
    for name in cli.list_commands(click.Context(cli)):
        (line,) = [line for line in lines if line.startswith(f"  {name} ")]
        assert line.endswith(".") and not line.endswith("..."), line


def test_mistyped_command_gets_a_suggestion(run: Run) -> None:
    assert "Did you mean 'snapshot'?" in run("snapshto", "list").err
    assert "Did you mean" not in run("xyzzy").err
    assert "after the command" in run("--endpoints", "127.0.0.1", "status").err


def test_commands_accept_the_json_option() -> None:
    for path, command in walk(cli):
        if not isinstance(command, click.Group) and path and path[0] not in ("chaos", "demo", "help"):
            assert any(option.name == "as_json" for option in command.params), path


def test_spaces_can_be_created_listed_shown_and_deleted(run: Run) -> None:
    made = run("space", "create", "room", "--ring", 3, "--json")
    assert (made.code, made.json["name"], made.json["policy"]["ring"]) == (0, "room", 3)
    run("space", "create", "other", "--page-size", 8192)
    assert [one["name"] for one in run("space", "list", "--json").json] == ["other", "room"]
    table = run("space", "list", "--prefix", "ro").text.splitlines()
    assert table[0].split()[:2] == ["SPACE", "SIZE"] and len(table) == 2
    assert "page size 8.0 KiB" in " ".join(run("space", "show", "other").text.split())
    assert run("space", "create", "other", "--json").json["page_size"] == 8192, "it exists already"
    refused = run("space", "create", "other", "--page-size", 4096)
    assert refused.code == 1 and "conflict" in refused.err
    assert run("space", "delete", "room", "--json").json == {"deleted": "room"}
    assert run("space", "show", "room").code == 1
    assert "it cannot be restored" in run("space", "delete", "other").text  # these nodes retain no deleted spaces


def test_read_returns_written_bytes_and_invalid_requests_fail(run: Run, tmp_path: Path) -> None:
    run("space", "create", "room")
    (tmp_path / "f").write_bytes(b"from a file")
    assert run("write", "room", "--offset", 3, tmp_path / "f", "--json").json["lvc"] == 1
    assert "version 2" in run("write", "room", "--offset", 0, "-", input=b"abc").text
    assert run("read", "room", "--offset", 2, "--length", 5).out == b"cfrom"
    assert run("read", "room").out == b"abcfrom a file"
    assert run("read", "room", "--at-lvc", 1, "--length", 4).out == b"\0\0\0f"
    got = run("read", "room", "--length", 3, "--json").json
    assert (base64.b64decode(got["data"]), got["length"]) == (b"abc", 3)
    assert run("read", "room", "-o", tmp_path / "out", "--json").json["length"] == 14
    assert (tmp_path / "out").read_bytes() == b"abcfrom a file"
    assert run("snapshot", "list", "room", "--json").json == []  # a long read leaves nothing behind
    assert run("read", "room", "--offset", 14, "--length", 1).out == b""
    assert run("read", "room", "--offset", 15, "--length", 1).code == 1
    assert run("read", "room", "--offset", 15).code == 1
    assert run("write", "room", "--offset", 0, "--if-lvc", 7, "-", input=b"x").code == 1
    assert run("write", "room", "--offset", 0, "-", input=b"").code == 2


def test_failed_read_preserves_the_output_file(run: Run, tmp_path: Path) -> None:
    run("space", "create", "room")
    run("write", "room", "--offset", 0, "-", input=b"abc")
    kept = tmp_path / "kept"
    kept.write_bytes(b"my only copy")
    assert run("read", "room", "--snapshot", "@typo", "-o", kept).code == 1
    assert run("read", "room", "--offset", 999, "-o", kept).code == 1
    assert kept.read_bytes() == b"my only copy"
    assert run("read", "room", "--offset", 3, "-o", kept).code == 0
    assert kept.read_bytes() == b""


def test_backup_verify_fails_if_there_are_no_backups(run: Run, tmp_path: Path) -> None:
    missing = run("backup", "verify", tmp_path / "none")
    assert missing.code == 1 and "has no backup" in missing.err and "good" not in missing.text
    mistyped = run("backup", "verify", tmp_path, "wrold", "--json")
    assert mistyped.code == 1 and "no_backup" in mistyped.text + mistyped.err


def test_backup_list_fails_for_an_unknown_space_or_directory(run: Run, tmp_path: Path) -> None:
    there = tmp_path / "backups" / "spaces" / "room" / "20261122T100000Z-0a1b2c3d"
    there.mkdir(parents=True)
    (there / "backup.json").write_bytes(b"rotten, but there")
    assert [one["space"] for one in run("backup", "list", tmp_path / "backups", "room", "--json").json] == ["room"]
    space = run("backup", "list", tmp_path / "backups", "romo")
    assert space.code == 1 and "has no backup of romo" in space.err
    folder = run("backup", "list", tmp_path / "bakcups")
    assert folder.code == 1 and "bakcups has no backup" in folder.err


def test_first_backup_fails_if_the_prefix_matches_no_space(run: Run, tmp_path: Path) -> None:
    """A timer with a mistyped prefix would say for ever that all is well."""
    run("space", "create", "room-1")
    done = run("backup", "run", tmp_path / "bk", "--prefix", "romo-")
    assert done.code == 1 and "no space begins with 'romo-'" in done.err


def test_periodic_backup_keeps_running_while_credentials_are_missing(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusing_port: int
) -> None:
    credentials, turns = tmp_path / "credentials", iter(range(2))
    credentials.write_text("[default]\naws_access_key_id = a\naws_secret_access_key = b\n")

    def pause(_: float) -> None:
        if next(turns, None) is None:
            raise SystemExit(0)
        credentials.write_text("")

    monkeypatch.setattr("lastgood_server.tools.cli.backups.backup.time.sleep", pause)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name, raising=False)
    endpoint = f"http://127.0.0.1:{refusing_port}"
    place = ("s3://bucket/x", "--s3-credentials", credentials, "--s3-endpoint", endpoint, "--retry-s", "0")
    done = run("backup", "run", *place, "--prefix", "none", "--every", "1s")
    assert done.code == 0 and done.err.count("profile (default) could not be found") == 2


def test_export_returns_the_imported_content(run: Run, tmp_path: Path) -> None:
    run("space", "create", "room")
    content = os.urandom((2 << 20) + 5)
    (tmp_path / "in").write_bytes(content)
    done = run("import", "room", tmp_path / "in", "--json").json
    assert (done["bytes"], done["rollback_lvc"]) == (len(content), 0)
    run("snapshot", "create", "room", "--label", "v1")
    run("write", "room", "--offset", 0, "-", input=b"later")
    assert run("export", "room@v1", tmp_path / "out").code == 0
    assert run("export", "room@v1", "-").out == content
    assert (tmp_path / "out").read_bytes() == content
    assert run("export", "room", tmp_path / "live", "--json").json["bytes"] == len(content)
    assert (tmp_path / "live").read_bytes()[:5] == b"later"
    assert run("export", "room", tmp_path / "no" / "folder").code == 2
    assert run("export", "room@v2", tmp_path / "x").code == 1
    assert not (tmp_path / "x").exists()


def test_failed_import_changes_nothing(run: Run, cluster: FakeCluster, tmp_path: Path) -> None:
    run("space", "create", "room")
    run("write", "room", "--offset", 0, "-", input=b"x")
    (tmp_path / "in").write_bytes(os.urandom(3 << 20))
    cluster.fail_writes_from = 1 << 20
    failed = run("import", "room", tmp_path / "in", "--json")
    assert failed.code == 1
    assert failed.json["error"]["rollback_lvc"] == 1
    assert "nothing has changed" in failed.err and run("read", "room").out == b"x"


def test_snapshot_show_accepts_an_attached_or_separate_reference(run: Run) -> None:
    run("space", "create", "world")
    run("snapshot", "create", "world", "--label", "good")
    for words in (["world", 1], ["world@1"], ["world@good"], ["world", "@good"]):
        assert run("snapshot", "show", *words, "--json").json["id"] == 1
    for words in (["world"], ["world@1", 2], ["world@lvc:1"]):
        assert run("snapshot", "show", *words).code == 2


def test_snapshots_can_be_created_compared_pinned_and_deleted(run: Run) -> None:
    run("space", "create", "room")
    made = run("snapshot", "create", "room", "--label", "v1", "--json").json
    assert (made["id"], made["label"], made["pins"]) == (1, "v1", [])
    run("write", "room", "--offset", 5000, "-", input=b"x")
    run("snapshot", "create", "room")
    assert [one["id"] for one in run("snapshot", "list", "room", "--json").json] == [2, 1]
    assert [one["id"] for one in run("snapshot", "list", "room", "--limit", 1, "--json").json] == [2]
    assert "label     v1" in run("snapshot", "show", "room", "@v1").text
    assert run("snapshot", "diff", "room", "@v1", "2", "--json").json["pages_changed"] == 2
    assert "2 pages changed (8.0 KiB)" in run("snapshot", "diff", "room", "1").text
    assert "pinned (holders: me)" in run("snapshot", "pin", "room", "1", "--holder", "me").text
    assert run("snapshot", "delete", "room", "1").code == 1
    assert "had no pin of 'default', and is still pinned by me" in run("snapshot", "unpin", "room", "1").text
    assert run("snapshot", "unpin", "room", "1", "--holder", "me", "--json").json["pins"] == []
    assert "snapshot 1 was not pinned" in run("snapshot", "unpin", "room", "1", "--holder", "me").text
    assert run("snapshot", "delete", "room", "1", "--json").json == {"space": "room", "deleted": "1"}
    assert "`lastgood rollback room --to version:1` can still restore" in run("snapshot", "delete", "room", "2").text
    run("space", "create", "room-2")
    cut = run("snapshot", "create", "room", "room-2", "--label", "cut", "--json").json
    assert [one["space"] for one in cut["snapshots"]] == ["room", "room-2"]
    assert "of room-2" in run("snapshot", "create", "--prefix", "room-").text


def test_rollback_restores_content_and_wal_lists_before_images(run: Run) -> None:
    run("space", "create", "room")
    run("write", "room", "--offset", 0, "-", input=b"good")
    run("snapshot", "create", "room", "--label", "v1")
    run("write", "room", "--offset", 0, "-", input=b"bad!")
    dry = run("rollback", "room", "@v1", "--dry-run", "--json").json
    assert (dry["dry_run"], dry["pages_changed"], dry["ranges"]) == (True, 1, [[0, 1]])
    assert "1 page would change" in run("rollback", "room", "@v1", "--dry-run").text
    done = run("rollback", "room", "@v1", "--json").json
    assert (done["from_lvc"], done["to_lvc"], done["lvc"], done["snapshot"]) == (2, 1, 3, 1)
    assert run("read", "room", "--length", 4).out == b"good"
    undone = run("rollback", "room", "--lvc", 2).text
    assert undone.splitlines() == [
        "room rolled back to version:2",
        f"undo it: lastgood rollback room --to snapshot:{done['left_snapshot'] + 1}",
    ]
    assert run("read", "room", "--length", 4).out == b"bad!"
    outside = run("rollback", "room", "--lvc", 99, "--json")
    assert (outside.code, outside.json["error"]["newest_lvc"]) == (1, 4)
    records = run("wal", "room", "--json").lines
    assert [base64.b64decode(one["before"]) for one in records] == [b"", b"good"]
    assert len(run("wal", "room", "--limit", 1).text.splitlines()) == 2


def test_status_watch_and_transfers_print_what_the_cluster_reports(run: Run, cluster: FakeCluster) -> None:
    assert run("status", "--json").json["leader"] == "n1"
    assert run("status").text.startswith("Healthy: ") and "quorum" not in run("status").text
    cluster.down = {0}
    assert "0 of 1 nodes can be reached, no quorum" in run("status").text
    cluster.events = [
        {"seq": 1, "index": 5, "type": "snapshot.created", "space": "a", "at": "2026-01-01T00:00:00.5Z", "snapshot": 7},
        {"seq": 2, "index": 6, "type": "rollback.confirmed", "space": "a", "at": "2026-01-01T00:00:00.5Z", "to_lvc": 3},
    ]
    seen = run("watch", "--after", 0, "--count", 2, "--json").lines
    assert seen == cluster.events
    only = run("watch", "--after", 0, "--count", 1, "--types", "rollback.confirmed").text
    assert "rollback.confirmed" in only and "to_lvc=3" in only
    assert run("transfers", "--json").json == []


def test_bench_prints_results_and_deletes_its_spaces(run: Run, cluster: FakeCluster) -> None:
    text = run("bench", "--seconds", 0.2, "--pages", 32).text
    assert "\nwrites of 256 B, 64 in flight " in text and "rollback of 5 changed pages of 32 " in text
    names = [one["name"] for one in run("bench", "--seconds", 0.2, "--pages", 32, "--json").lines]
    for in_flight in (1, 16, 64, 256):
        assert f"writes_256B_{in_flight}_in_flight_per_s" in names
    assert "snapshots_1_page_64_in_flight_per_s" in names
    assert "rollback_32_pages_15pct_p99" in names
    assert cluster.spaces == {}
    figures = run("bench", "--seconds", 0.2, "--only", "reads", "--json").lines
    assert all(set(one) == {"name", "value", "unit"} for one in figures)
    assert run("bench", "--only", "nothing").code == 2


def test_sizes_are_formatted_in_binary_units() -> None:
    assert [size_text(n) for n in (0, 1023, 4096, 3 << 30, None)] == ["0 B", "1023 B", "4.0 KiB", "3.0 GiB", None]


def test_updates_can_be_opened_confirmed_aborted_and_listed(run: Run, cluster: FakeCluster) -> None:
    for name in ("room", "other"):
        run("space", "create", name)
        run("write", name, "--offset", 0, "-", input=b"good")
    opened = run("update", "open", "room", "--label", "v2", "--deadline-s", 30, "--json").json
    assert (opened["state"], opened["space"], opened["snapshot"]) == ("open", "room", 1)
    assert run("update", "open", "room", "--label", "v3", "--deadline", 30).code == 1
    assert run("update", "confirm", "room").text == "update 1 (v2) confirmed for room\n"
    assert run("update", "confirm", "room", opened["id"], "--json").json["state"] == "confirmed", (
        "a second time is fine"
    )
    nothing_open = run("update", "confirm", "room", "--json")
    assert (nothing_open.code, nothing_open.json["error"]["code"]) == (1, "not_found")
    assert "the last one, 1 (v2), was confirmed" in nothing_open.json["error"]["detail"]
    too_late = run("update", "abort", opened["id"])
    assert too_late.code == 1 and "`lastgood rollback --update 1` rolls it back" in too_late.err

    group = run("update", "open", "--all", "--label", "v3", "--deadline-s", 30, "--json").json
    assert [part["space"] for part in group["spaces"]] == ["other", "room"]
    run("write", "other", "--offset", 0, "-", input=b"bad!")
    assert "v3" in run("update", "show", "v3").text
    assert "aborted; 2 spaces rolled back" in run("update", "abort", "v3", "--reason", "red").text
    shown = run("update", "show", "v3").text
    assert "reason    red" in shown and "LEFT SNAPSHOT" in shown
    assert cluster.spaces["other"].content == b"good"

    cluster.op_openUpdate("other", epoch=cluster.spaces["other"].epoch, label="v4", deadline_s=1)
    cluster.expire(3)
    late = run("update", "confirm", 3)
    assert late.code == 1 and "expired" in late.err
    assert "the last one, 3 (v4), is expired, its spaces rolled back" in run("update", "confirm", "other").err
    assert "`lastgood rollback other " in late.err
    assert [(one["id"], one["state"]) for one in run("update", "list", "--json").json] == [
        (3, "expired"),
        (2, "aborted"),
        (1, "confirmed"),
    ]
    assert [one["id"] for one in run("update", "list", "room", "--limit", 1, "--json").json] == [2]
    table = run("update", "list").text.splitlines()
    assert table[0].split()[:4] == ["ID", "LABEL", "STATE", "SPACES"] and len(table) == 4


def test_update_can_be_selected_by_a_space_created_during_it(
    run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    run("space", "create", "room-1")
    run("update", "open", "--prefix", "room-", "--label", "v2", "--deadline", "10m")
    cluster.updates[0]["prefix"] = "room-"
    run("space", "create", "room-2")
    for name in ("room-2", "room-3"):  # one is outside the update's share of the prefix, the other does not exist
        assert "no update is open" in run("update", "abort", name).err
    shown = cluster.spaces["room-2"].shown() | {"state": "updating"}
    monkeypatch.setattr(cluster.spaces["room-2"], "shown", lambda: shown)
    assert run("update", "abort", "room-2", "--json").json["state"] == "aborted"


def test_label_shared_by_two_open_updates_is_rejected_as_ambiguous(run: Run, cluster: FakeCluster) -> None:
    for name in ("room", "other"):
        run("space", "create", name)
        run("update", "open", name, "--label", "v2", "--deadline", "10m")
    assert "specify one by ID" in run("update", "confirm", "v2").err
    assert run("update", "confirm", "other").code == 0
    assert run("update", "confirm", "v2", "--json").json["space"] == "room"


@pytest.mark.parametrize(
    ("written", "seconds"),
    [("30", 30), ("0.5", 0.5), ("500ms", 0.5), ("10m", 600), ("1.5h", 5400), ("2 d", 172_800), ("1D", 86_400)],
)
def test_durations_accept_common_units(written: str, seconds: float) -> None:
    assert Duration().convert(written, None, None) == seconds


@pytest.mark.parametrize("written", ["", "soon", "5x", "-1", "nan", "inf", "1e300"])
def test_invalid_duration_is_rejected(written: str) -> None:
    with pytest.raises(click.BadParameter, match=r"not a valid duration|not between"):
        Duration().convert(written, None, None)


def test_status_shows_history_retention(run: Run, cluster: FakeCluster) -> None:
    assert "is retained" not in run("status").text
    cluster.facts = {"archive_changes_s": 0, "archive_changes_space": "world", "archive_s": 7200}
    cluster.facts["archive_minutes_s"] = 7 * 86_400
    cluster.facts["identity"] = "1 0 1 games"
    assert [line for line in run("status").text.splitlines() if line.startswith("Every ")] == [
        "Every change is retained for 0 s; limited by world.",
        "Every second is retained for 2 h.",
        "Every minute is retained for 7 d.",
    ]


def test_status_check_fails_unless_the_cluster_is_healthy(run: Run, cluster: FakeCluster) -> None:
    checked = run("status", "--check")
    assert (checked.code, checked.text) == (0, run("status").text)
    cluster.node_facts["n1"] = {"history": {"state": "complete", "stalled": "OSError: no such device"}}
    warning = "n1: the archive has stopped advancing: OSError: no such device"
    assert warning in run("status").text
    checked = run("status", "--check")
    assert checked.code == 1 and warning in checked.err
    cluster.node_facts["n1"] = {"state": "repairing"}
    assert run("status", "--check", "--json").code == 1
    assert run("status").code == 0


def test_status_warns_about_disk_space_and_clock_skew(run: Run, cluster: FakeCluster) -> None:
    full = {"path": "/data", "free_bytes": 1 << 20, "total_bytes": 1 << 30, "needed_bytes": 1 << 26, "full": True}
    cluster.node_facts["n1"] = {"disk": full, "clock_ahead_s": 3600.0, "safe_to_restart": False}
    text = run("status").text
    assert "disk full" in text and "1.0 MiB" in text
    assert "n1: the disk is full: /data has 1.0 MiB free, and writes need 64.0 MiB" in text
    assert "n1: the clock is 1 h ahead of the others" in text
    cluster.node_facts["n1"] = {"disk": full | {"full": False, "full_in_s": 7200.0}, "safe_to_restart": True}
    text = run("status").text
    assert "n1: the disk will be full in 2 h at the current rate" in text and "clock" not in text


def test_space_list_sorts_by_descending_size_or_writes(run: Run, tmp_path: Path) -> None:
    for name, size, writes in (("busy", 10, 3), ("large", 100_000, 1), ("quiet", 10, 2)):
        run("space", "create", name)
        (tmp_path / name).write_bytes(bytes([1]) * size)
        for _ in range(writes):
            run("write", name, "--offset", 0, tmp_path / name)
    assert run("space", "list", "--sort", "size", "--json").json[0]["name"] == "large"
    assert [one["name"] for one in run("space", "list", "--sort", "writes", "--json").json] == [
        "busy",
        "quiet",
        "large",
    ]


def test_certs_warns_if_validity_exceeds_the_apple_limit(run: Run, tmp_path: Path) -> None:
    assert "macOS and iOS reject" in run("certs", str(tmp_path / "long"), "--days", "825").err
    assert "macOS and iOS reject" not in run("certs", str(tmp_path / "right"), "--days", "824").err


@pytest.mark.parametrize(("text", "read"), [("10m", "10m ago"), ("5m ago", "5m ago"), ("14:05", "14:05")])
def test_bare_duration_is_parsed_as_a_relative_time(text, read):
    assert TIME.convert(text, None, None) == read
    with pytest.raises(click.BadParameter):
        TIME.convert("soon", None, None)
