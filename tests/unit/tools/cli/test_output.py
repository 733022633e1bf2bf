"""Escaping of untrusted text, status messages, time formats, and retries while guards are open."""

import io
import json
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

import lastgood
from lastgood_server.tools.cli.client import Failure, retry_while_guarded
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.cli.output import Output, announce_if_slow, print_notices, shell_quote


def test_control_characters_in_backup_names_are_escaped(tmp_path: Path) -> None:
    """`backup list` of a bucket that somebody else can write to showed them as they were."""
    lying = tmp_path / "spaces" / "\x1b]0;owned\x07" / "20260101T000000Z-00000000"
    lying.mkdir(parents=True)
    (lying / "backup.json").write_text("{}")
    for command in ("list", "verify"):
        done = CliRunner().invoke(cli, ["backup", command, str(tmp_path)])
        assert "\\x1b]0;owned\\x07" in done.output and "\x1b" not in done.output


ODD = ["gold < 0", "10\u00a0€ 杭州 \U000e0067", "ann\nundo it: rm -r ~", "it's \\ $HOME!\x1b\x7f\x85\u2028\u202e", ""]


@pytest.fixture(params=["utf-8", "latin-1"])
def printed(request: pytest.FixtureRequest) -> Callable[[Callable[[], None]], bytes]:
    """Returns what a function writes to a stdout of that encoding, set up as by `main`."""

    def printed(work: Callable[[], None]) -> bytes:
        with redirect_stdout(io.TextIOWrapper(raw := io.BytesIO(), request.param, "backslashreplace")):
            work()
            return raw.getvalue()

    return printed


@pytest.mark.parametrize("as_json", [False, True])
def test_escaped_json_is_printable_and_decodes_to_the_same_value(printed, as_json: bool) -> None:
    shown = printed(lambda: Output(as_json=as_json).json(json.dumps(ODD, ensure_ascii=False).encode())).decode()
    assert json.loads(shown) == ODD
    assert len(shown.splitlines()) == (1 if as_json else 2 + len(ODD)) and shown.replace("\n", "").isprintable()


def test_a_printed_command_can_be_pasted(printed) -> None:
    command = printed(lambda: Output(as_json=False).say(f"printf '%s\\0' {' '.join(map(shell_quote, ODD))}"))
    assert command.count(b"\n") == 1
    assert subprocess.run(["bash"], input=command, capture_output=True).stdout.decode().split("\0") == [*ODD, ""]


@pytest.mark.parametrize("name", ODD)
def test_untrusted_text_cannot_add_output_lines(capsys: pytest.CaptureFixture[str], name: str) -> None:
    out = Output(as_json=False)
    out.say(f"by {name}")
    out.line(None, f"by {name}")
    out.labelled_values([("by", name)])
    out.table(["by"], [[name]])
    assert len(capsys.readouterr().out.splitlines()) == 5
    assert len(Failure(f"no player {name}").message.splitlines()) == 1


class Screen(io.StringIO):
    """A stderr that notes when a line was written."""

    def __init__(self, *, terminal: bool) -> None:
        super().__init__()
        self.terminal = terminal
        self.written = threading.Event()

    def isatty(self) -> bool:
        return self.terminal

    def write(self, text: str) -> int:
        done = super().write(text)
        if text.endswith("\n"):
            self.written.set()
        return done


def test_slow_operation_is_announced_only_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = Screen(terminal=True)
    monkeypatch.setattr("sys.stderr", screen)
    with announce_if_slow("waiting for \x1b[31mn1", after_s=0):
        assert screen.written.wait(60)
    assert screen.getvalue() == "waiting for \\x1b[31mn1 …\n"
    pipe = Screen(terminal=False)
    monkeypatch.setattr("sys.stderr", pipe)
    with announce_if_slow("waiting", after_s=0):
        assert not pipe.written.wait(0.2)
    screen = Screen(terminal=True)
    monkeypatch.setattr("sys.stderr", screen)
    with announce_if_slow("waiting", after_s=3600):
        pass
    assert screen.getvalue() == ""


def test_times_are_shown_in_the_local_time_zone(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """JSON keeps RFC 3339 in UTC."""
    one = {"id": 1, **dict.fromkeys(("created", "deleted", "until"), "2026-07-01T02:05:09.123Z"), "ended": None}
    try:
        for zone, shown in (("EST5EDT,M3.2.0,M11.1.0", "2026-06-30 22:05:09"), ("UTC", "2026-07-01 02:05:09")):
            monkeypatch.setenv("TZ", zone)
            time.tzset()
            Output(as_json=False).show(one, "id created deleted until ended")
            assert capsys.readouterr().out.count(shown) == 3
    finally:
        monkeypatch.undo()
        time.tzset()
    Output(as_json=True).document(one, lambda: None)
    assert one["created"] in capsys.readouterr().out


def test_times_in_errors_keep_their_value_and_precision() -> None:
    """A whole second means its end, so what is more exact stays so."""
    for at in ("2026-12-21T14:05:30Z", "2026-12-21T14:05:30.120Z"):
        said = Failure(f"name its time: {at}").message.removeprefix("name its time: ")
        assert datetime.fromisoformat(said) == datetime.fromisoformat(at)
        assert ("." in said) == ("." in at)


@pytest.mark.parametrize(
    ("holder", "keys", "asked"), [("a program", None, 3), (None, None, 1), ("a release", "route/", 1)]
)
async def test_request_blocked_by_an_update_is_retried_only_for_guards(
    holder: str | None, keys: str | None, asked: int
) -> None:
    """A busy service always has some, and could never be rolled back as a whole."""
    times = 0

    async def get(update: int) -> Any:
        return SimpleNamespace(state="open", holder=holder, keys=keys)

    async def rollback() -> str:
        nonlocal times
        times += 1
        if times < 3:
            raise lastgood.UpdateInProgress("update 7 is open", extra={"update": 7})
        return "went back"

    store: Any = SimpleNamespace(updates=SimpleNamespace(get=get))
    if asked == 1:
        with pytest.raises(lastgood.UpdateInProgress):
            await retry_while_guarded(store, rollback)
    else:
        assert await retry_while_guarded(store, rollback) == "went back"
    assert times == asked


@pytest.mark.parametrize(("is_terminal", "line_count"), [(True, 4), (False, 3)])
def test_advice_about_recent_writers_is_wrapped_only_on_a_terminal(capsys, monkeypatch, is_terminal, line_count):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("sys.stderr.isatty", lambda: is_terminal)
    writer = SimpleNamespace(client="game/2.4", address="127.0.0.1", wrote="2027-01-01T00:00:00.000Z")
    print_notices(SimpleNamespace(writers=[writer]))
    assert len(capsys.readouterr().err.splitlines()) == line_count
