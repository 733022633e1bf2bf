"""The comparison of the manual with real output accepts other times, IDs and leaders, but no other result."""

import re
from pathlib import Path

import pytest

from tests.system.shell import render
from tests.system.transcripts import (
    CONSOLE_BLOCK,
    Step,
    first_difference,
    parse_steps,
    with_outputs,
    without_incidental_lines,
)

ROOT = Path(__file__).resolve().parents[3]
TRANSCRIPT = r"""$ lastgood status
Healthy: all 3 nodes are ready.
NODE  ROLE      STATE  FREE      LAG  VERSION  HISTORY
n1    follower  ready  49.8 GiB    0  0.14.0   complete
n2    follower  ready  49.8 GiB    0  0.14.0   complete
n3    leader    ready  49.8 GiB    0  0.14.0   complete
$ save
{"lvc":1,"epoch":30,"etag":"\"30-30-1\"","tx_id":"45-0"}
$ retry
{"lvc":1,"epoch":30,"tx_id":"45-0"}
$ lastgood rollback --prefix guild- \
    --where 'gold < 0'
guild-1  version:1  05:13:42.689  gold: -1 → 17
writes were paused for 0.01 s
undo it: lastgood rollback before-rollback-13
$ load
{"gold":17,"epoch":31}
$ lastgood transfers
05:10:01  done  n3 ← n2, 32.2 MiB, resumed once, at most 1.0 MiB resent
$ lastgood cluster restore
Restored 45 spaces as cluster games-2
$ sleep 1
"""


def differs(*replacements: tuple[str, str]) -> bool:
    actual = TRANSCRIPT
    for old, new in replacements:
        assert old in actual
        actual = actual.replace(old, new)
    return first_difference(parse_steps(TRANSCRIPT), parse_steps(actual)) is not None


@pytest.mark.parametrize(
    "replacements",
    [
        [("05:13:42.689", "2031-12-31 23:59:59.000")],
        [("n1    follower", "n1    leader"), ("n3    leader  ", "n3    follower")],
        [("49.8 GiB", "900.0 MiB")],
        [("0.01 s", "1.5 s")],
        [('"epoch":30', '"epoch":7'), ("30-30-1", "7-7-1"), ("45-0", "102-0")],
        [("n3 ← n2", "n3 ← n1"), ("1.0 MiB resent", "768.0 KiB resent")],
        [("undo it: lastgood rollback before", "undo it:\n  lastgood rollback \\\n    before")],
    ],
)
def test_varying_values_are_accepted(replacements: list[tuple[str, str]]) -> None:
    assert not differs(*replacements)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("-1 → 17", "-1 → 18"),
        ("-1 → 17", "1 → 17"),
        ("version:1", "version:2"),
        ("05:13:42.689", "-"),
        ("n1    follower", "n1    leader"),
        ("n3    leader", "n3    follower"),
        ("n2    follower  ready", "n2    follower  not ready"),
        ("30-30-1", "30-30-2"),
        ('"epoch":30,"tx_id":"45-0"', '"epoch":30,"tx_id":"46-0"'),  # the retry was applied again
        ('"epoch":31', '"epoch":30'),  # the rollback kept the epoch
        ("n3 ← n2", "n3 ← n3"),
        ("resumed once", "resumed 2 times"),
        ("1.0 MiB resent", "11.0 MiB resent"),
        ("1.0 MiB resent", "2.0 MiB resent"),
        (", at most 1.0 MiB resent", ""),
        ("Restored 45", "Restored 0"),
        ("writes were paused for 0.01 s\n", ""),
        ("$ sleep 1\n", "$ sleep 1\nwarning: disk full\n"),
        ('{"gold":17,', "{…"),
    ],
)
def test_wrong_results_are_rejected(old: str, new: str) -> None:
    assert differs((old, new))


@pytest.mark.parametrize("name", ["README.md", "docs/tutorial.md", "docs/rollback.md", "docs/http.md"])
def test_changing_any_documented_version_count_or_kind_is_detected(name: str) -> None:
    transcript = "".join(CONSOLE_BLOCK.findall((ROOT / name).read_text(encoding="utf-8")))
    steps = parse_steps(transcript)
    result = re.compile(
        r'(?:version[ :]|snapshot[ :]|gold"?[:=] ?-?|lvc":|pages":|→ )\d+|\d+(?= page| change| space)|incremental'
    )
    mutated_pages = [
        [*steps[:index], Step(command, f"{output[: match.end()]}0{output[match.end() :]}"), *steps[index + 1 :]]
        for index, (command, output) in enumerate(steps)
        for match in result.finditer(output)
    ]
    assert len(mutated_pages) >= 5
    assert [page for page in mutated_pages if first_difference(steps, page) is None] == []


def test_recording_replaces_only_the_output() -> None:
    page = "Text\n\n```console\n$ a \\\n  b\nold\n$ c\nold\n```\n\n```sh\n$ d\n```\n"
    steps = [Step("a \\\n  b", "1\n\n2"), Step("c", "")]
    recorded = with_outputs(page, steps)
    assert recorded == "Text\n\n```console\n$ a \\\n  b\n1\n\n2\n$ c\n```\n\n```sh\n$ d\n```\n"
    assert parse_steps(CONSOLE_BLOCK.findall(recorded)[0]) == steps


def test_progress_disappears_but_warnings_remain() -> None:
    stream = (
        "waiting for a response …\r\n\x1b[?25lsaving 50%\r\n\x1b[?25h\r\x1b[1A\x1b[2K\x1b[1mwarning\x1b[0m: gap \r\n"
    )
    assert without_incidental_lines(render(stream)) == "warning: gap"
