"""`get`, `put`, `list`, `delete`, `diff` and the other short commands, against a real node."""

import json
import re
import shlex

import pytest
from click.testing import _NamedTextIOWrapper

from lastgood_server.tools.cli.output import Output
from tests.system.users import User

pytestmark = pytest.mark.cluster


@pytest.fixture
def space(request: pytest.FixtureRequest) -> str:
    return re.sub(r"\W", "-", request.node.name)[:100]


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Output, "terminal", property(lambda out: not out.as_json, lambda *_: None), raising=False)


def test_example_in_the_help_leaves_a_readable_state(user: User) -> None:
    example = user.run("--help").partition("Example:\n")[2].partition("\n\n")[0]
    for line in example.splitlines():
        user.run(*shlex.split(line)[1:])
    assert user.json("get", "cave") == {"gold": 17}


def test_put_creates_its_space_and_reads_an_argument_a_file_or_stdin(user: User, space: str) -> None:
    assert user.run("put", space, '{"gold": 1}') == f"saved {space}: version 1\n"
    assert json.loads(user.run("get", space)) == {"gold": 1}
    (user.folder / "17").write_text('{"gold": 2}')
    for arguments, stdin, expected in [
        (["./17"], None, {"gold": 2}),
        (["17"], None, 17),  # JSON takes precedence, so the result does not depend on the working directory
        (["-"], '{"gold": 3}', {"gold": 3}),
        ([], '{"gold": 4}', {"gold": 4}),
    ]:
        user.run("put", space, *arguments, given=stdin)
        assert json.loads(user.run("get", space)) == expected
    user.run("put", space, "{}", "--if-version", 4, code=1)
    assert user.run("put", space, "{}", "--if-version", 5) == f"saved {space}: version 6\n"


@pytest.mark.parametrize(
    ("source", "stdin", "code", "message"),
    [
        ("{gold: 1}", None, 2, "is not valid JSON"),
        ("hello", None, 2, "needs double quotes"),
        ("missing.json", None, 2, "neither JSON nor an existing file"),
        pytest.param(f"@{__file__}", None, 2, "Did you mean:\n  lastgood put", id="@file"),
        (".", None, 2, "Is a directory"),
        ("-", "", 1, "empty"),
        ("-", "{gold", 1, "JSON"),
    ],
)
def test_put_of_invalid_input_creates_nothing(
    user: User, space: str, source: str, stdin: str | None, code: int, message: str
) -> None:
    assert message in user.run("put", space, source, given=stdin, code=code)
    assert space not in user.names()


def test_list_takes_a_prefix_and_a_path(user: User) -> None:
    for name, gold in (("listed-1", 1), ("listed-2", 2), ("unlisted", 3)):
        user.run("put", name, json.dumps({"gold": gold}))
    expected = user.run("state", "list", "--prefix", "listed-", "gold")
    assert [line.split()[-1] for line in expected.splitlines()] == ["1", "2"]
    for arguments in ("listed- gold", "listed-* gold", "--prefix listed- gold"):
        assert user.run("list", *arguments.split()) == expected
    assert user.run("list") == user.run("state", "list")
    user.run("list", "--prefix", "listed-", "gold", "gems", code=2)


@pytest.mark.parametrize(
    ("guess", "code", "suggestion"),
    [
        ("get nodes", 1, "lastgood members list"),
        ("get snapshots hall", 1, "lastgood snapshot list hall"),
        ("list spaces", 0, "lastgood space list"),
        ("list gold", 0, "lastgood list --prefix '' gold"),
        ("snapshot create hall good", 1, "lastgood snapshot create hall --label good"),
        ("snapshot restore hall", 2, "snapshot restore hall snapshot:2"),
        ("diff hall", 2, "diff hall good"),
        ("backup create backups", 2, "lastgood backup create backups --prefix ''"),
    ],
)
def test_guess_that_finds_nothing_prints_the_intended_command(
    user: User, guess: str, code: int, suggestion: str
) -> None:
    user.run("put", "hall", "{}")
    assert suggestion in user.run(*guess.split(), code=code)


def test_changed_covers_the_last_hour_by_default(user: User, space: str) -> None:
    user.run("put", space, "{}")
    explicit_output = user.run("changed", "--prefix", space, "--since", "1h ago")
    heading, _, report = user.run("changed", "--prefix", space).partition("\n")
    assert "last hour" in heading and report == explicit_output and " in 1 of 1 spaces" in report
    assert "--until needs --since" in user.run("changed", "--until", "2h ago", code=2)


def test_snapshot_restore_rolls_back_one_space(user: User, space: str) -> None:
    user.run("put", space, '{"gold": 17}')
    user.run("snapshot", "create", space, "--label", "good")
    user.run("put", space, '{"gold": -1}')
    assert "gold: -1 → 17" in user.run("snapshot", "restore", space, "good", "--dry-run")
    assert user.run("diff", space, "good") == "gold: 17 → -1\n"
    user.run("snapshot", "restore", space, "good")
    assert user.json("get", space) == {"gold": 17}


def test_json_file_names_in_byte_commands_get_a_warning(user: User, space: str, terminal: None) -> None:
    user.run("put", space, "{}")
    assert f"lastgood get {space}" in user.run("export", space, "exported.json")
    assert "lastgood get" not in user.run("export", space, "exported.bin")
    (user.folder / "plain.json").write_text("{}")
    assert "lastgood put" in user.run("import", f"{space}-raw", "plain.json")
    assert "lastgood get" not in user.run("export", f"{space}-raw", "exported.json")


def test_terminal_prints_moments_that_commands_accept(user: User, space: str, terminal: None) -> None:
    user.run("put", space, '{"gold": 17}')
    (user.folder / "bad.json").write_text('{"gold": -1}')
    assert user.run("state", "set", space, "bad.json") == f"saved {space}: version 2\n"
    assert re.findall(r"(?:version|lvc):\d+", user.run("log", space))[:2] == ["version:2", "version:1"]
    report = user.run("rollback", space, "--to", "version:1")
    assert "version:1" in report and user.json("get", space) == {"gold": 17}
    undo_command = f"lastgood rollback {space} --to snapshot:1"
    for output in (report, user.run("history")):
        assert undo_command in re.sub(r"\\\n +", "", output)  # the long name makes it continue on a second line
    user.run(*undo_command.split()[1:])
    assert user.json("get", space) == {"gold": -1}
    assert user.run("diff", space, "version:1", "snapshot:1") == "gold: 17 → -1\n"


@pytest.mark.parametrize("is_terminal", [True, False])
def test_details_and_errors_say_version(
    user: User, space: str, monkeypatch: pytest.MonkeyPatch, is_terminal: bool
) -> None:
    monkeypatch.setattr(_NamedTextIOWrapper, "isatty", lambda _: is_terminal)
    user.run("put", space, '{"gold": 17}')
    user.run("snapshot", "create", space)
    for command in (("space", "show", space), ("snapshot", "show", space, "1")):
        assert re.search(r"version\S* +1\n", user.run(*command))
    error = user.run("rollback", space, "--to", "version:1", "--if-lvc", "7", "--dry-run", code=1)
    assert "is at version 1, not 7" in error.lower()


@pytest.mark.parametrize("is_terminal", [True, False])
def test_bisect_and_selective_rollback_say_version(
    user: User, space: str, monkeypatch: pytest.MonkeyPatch, is_terminal: bool
) -> None:
    monkeypatch.setattr(_NamedTextIOWrapper, "isatty", lambda _: is_terminal)
    user.run("put", space, '{"gold": 17}')
    assert "the state of version:1 passes" in user.run("bisect", space, "--check", "true", code=1)
    assert "none differs from version:1" in user.run("rollback", space, "--to", "version:1", "--only", "gold")


def test_duration_that_is_not_a_label_suggests_a_relative_time(user: User, space: str) -> None:
    user.run("put", space, '{"gold": 17}')
    for selection in ([space], ["--prefix", space], [space, "--only", "gold"]):
        assert "Did you mean '1m ago'?" in user.run("rollback", *selection, "--to", "1m", code=1)
    assert "Did you mean" not in user.run("rollback", space, "--to", "good", code=1)
    assert "Did you mean" not in user.run("snapshot", "show", space, "1m", code=1)
    user.run("snapshot", "create", space, "--label", "1m")
    user.run("rollback", space, "--to", "1m")


def test_pipe_prints_the_spellings_of_the_manual(user: User, space: str) -> None:
    user.run("put", space, '{"gold": 17}')
    (user.folder / "bad.json").write_text('{"gold": -1}')
    assert user.run("state", "set", space, "bad.json") == f"saved {space}: version 2\n"
    assert re.findall(r"(?:version|lvc):\d+", user.run("log", space))[:2] == ["version:2", "version:1"]
    assert f"undo it: lastgood rollback {space} --to snapshot:1\n" in user.run("rollback", space, "--to", "version:1")


def test_byte_commands_accept_a_version(user: User, space: str) -> None:
    user.run("put", space, '{"gold": 17}')
    content = user.invoke("read", space).stdout_bytes
    user.run("put", space, '{"gold": -1}')
    assert user.invoke("read", space, "--at", "version:1").stdout_bytes == content
    assert user.invoke("export", f"{space}@version:1", "-").stdout_bytes == content
