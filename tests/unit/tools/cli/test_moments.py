"""The spellings of a moment in arguments, and `rollback --to`."""

import shlex

import pytest


@pytest.fixture
def cave(run):
    """Creates a space whose snapshot 1, labelled `good`, is version 2. The current version is 3."""
    run("space", "create", "cave")
    for content in (b"1st", b"2nd"):
        run("write", "cave", "--offset", 0, "-", input=content)
    run("snapshot", "create", "cave", "--label", "good")
    run("write", "cave", "--offset", 0, "-", input=b"3rd")


@pytest.mark.parametrize("arguments", ["cave --to good", "--to @good cave", "cave --to snapshot:1", "cave good"])
def test_rollback_accepts_each_spelling_of_its_target(run, cave, arguments):
    assert run("rollback", *arguments.split()).code == 0
    assert run("read", "cave").text == "2nd"


@pytest.mark.parametrize("command", ["snapshot show cave", "snapshot diff cave", "read cave --at"])
def test_label_needs_no_at_sign(run, cave, command):
    result = run(*command.split(), "good")
    assert (result.code, result.out) == (0, run(*command.split(), "@good").out)


@pytest.mark.parametrize("moment", ["lvc:x", "25:61", "5 mins ago", "2026-13-01", ""])
def test_mistyped_moment_is_not_read_as_a_label(run, moment):
    result = run("rollback", "cave", "--to", moment)
    assert result.code == 2 and f"{moment!r} is not a valid moment" in result.err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--to good", "--to requires a space, --prefix or --names"),
        ("--to @good --only gold", "--to requires a space, --prefix or --names"),
        ("--to good --where 'gold < 0'", "--to requires a space, --prefix or --names"),
        ("'' --to good", "neither a space name nor a moment"),
        ("@good --to bad", "only one moment"),
        ("cave good --to bad", "only one moment"),
        ("cave@good --to bad", "only one moment"),
        ("cave --to good --to bad", "only once"),
        ("cave --to good --lvc 1", "specify one moment"),
        ("cave --prefix c --to good", "either a space"),
        ("good", "lastgood rollback good --to"),
    ],
)
def test_ambiguous_rollback_is_refused(run, cave, arguments, message):
    result = run("rollback", *shlex.split(arguments))
    assert result.code == 2 and message in result.err
    assert run("read", "cave").text == "3rd"


@pytest.mark.parametrize(
    ("arguments", "prefix", "names"),
    [("--prefix c", "c", None), ("--prefix c --only gold", "c", None), ("--names -", None, ["cave", "hall"])],
)
def test_to_applies_to_the_selected_spaces(run, monkeypatch, arguments, prefix, names):
    calls = []
    for function in ("_roll_back_many", "_roll_back_selected"):
        monkeypatch.setattr(
            f"lastgood_server.tools.cli.rollbacks.rollback.{function}",
            lambda client, prefix, reason, **options: calls.append((prefix, options.get("names"), options["to"])),
        )
    assert run("rollback", "--to", "good", *arguments.split(), input=b"cave\nhall\n").code == 0
    assert calls == [(prefix, names, "@good")]


@pytest.mark.parametrize(
    "command",
    [
        "read cave@{}",
        "read cave --at {}",
        "export cave@{} -",
        "rollback cave {} --dry-run --json",
        "rollback cave --to {} --dry-run --json",
    ],
)
def test_bare_number_is_refused_with_both_of_its_meanings(run, cave, command):
    refusal = run(*command.format("1").split())
    assert refusal.code == 2 and "'version:1'" in refusal.err and "'snapshot:1'" in refusal.err
    result = run(*command.format("snapshot:1").split())
    assert (result.code, result.out) == (0, run(*command.format("good").split()).out)


def test_number_is_accepted_where_only_a_snapshot_can_be_meant(run, cave):
    assert (
        run("read", "cave", "--snapshot", 1).text == run("read", "cave", "--snapshot", 1, "--length", 3).text == "2nd"
    )
    assert run("snapshot", "restore", "cave", 1).code == 0
    assert run("read", "cave").text == "2nd"


@pytest.mark.parametrize("command", ["snapshot show cave {}", "snapshot show cave@{}", "snapshot diff cave {}"])
def test_snapshot_commands_accept_a_numbered_snapshot_but_no_version(run, cave, command):
    result = run(*command.format("snapshot:1").split())
    assert (result.code, result.out) == (0, run(*command.format("1").split()).out)
    assert run(*command.format("version:1").split()).code != 0


def test_label_takes_precedence_over_a_numbered_moment(run, cave):
    run("snapshot", "create", "cave", "--label", "version:1")
    assert run("read", "cave@version:1").text == "3rd"
    assert run("snapshot", "show", "cave@version:1", "--json").json["id"] == 2
