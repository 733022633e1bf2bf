"""Tests the parsing of desired-state files, and the errors for invalid ones."""

import json
import os
from pathlib import Path

import msgspec
import pytest
from msgspec import UNSET

from lastgood_server.tools import desired
from lastgood_server.tools.desired import (
    DesiredRoute,
    DesiredState,
    InvalidDesiredState,
    find_desired_files,
    read_desired,
)


def read(folder: Path, text: str | bytes, name: str = "games.yaml") -> DesiredState:
    path = folder / name
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return read_desired([path])


ORDINARY = """\
# what the games team needs
spaces:
  no:                # YAML 1.1 would read false
  007:
    page_size: 8KiB
    policy: &small {ring: 3, undo_bytes: 1GiB, interval_s: 5m, ttl_s: ~}
  on:
    policy:
      <<: *small
      ttl_s: 36h
      dirty_ratio: .5
backups:
  nightly:
    to: s3://bucket/backups
    prefix: ""
    every: 1d
    keep_last: 7
"""


@pytest.mark.parametrize(
    "raw",
    [
        ORDINARY.encode(),
        b"\xef\xbb\xbf" + ORDINARY.replace("\n", "\r\n").encode(),
        ORDINARY.encode("utf-16"),
        ORDINARY.rstrip("\n").encode(),
        b"---\n" + ORDINARY.encode() + b"---\n---\nspaces:\n...\n",
    ],
    ids=["plain", "windows", "utf-16", "no last newline", "several documents"],
)
def test_typical_files_are_parsed(tmp_path: Path, raw: bytes) -> None:
    found = read(tmp_path, raw)
    assert list(found.spaces) == ["no", "007", "on"]
    small, on = found.spaces["007"].policy, found.spaces["on"].policy
    assert found.spaces["no"].policy is None and small is not None and on is not None
    assert (found.spaces["007"].page_size, small.undo_bytes, small.interval_s, small.ttl_s) == (
        8192,
        1 << 30,
        300,
        None,
    )
    assert (on.ring, on.ttl_s, on.dirty_ratio, on.lvc_delta) == (3, 129_600, 0.5, None)
    assert (found.backups["nightly"].prefix, found.backups["nightly"].keep_last) == ("", 7)


def test_route_encoding_omits_unset_fields() -> None:
    assert msgspec.json.encode(DesiredRoute(default="v1")) == b'{"default":"v1"}'


def test_empty_file_defines_nothing(tmp_path: Path) -> None:
    assert read(tmp_path, "") == read(tmp_path, "# later\n") == read(tmp_path, "spaces:\n") == DesiredState({}, {}, {})


def test_json_is_accepted(tmp_path: Path) -> None:
    policy = read(tmp_path, '{"spaces": {"a": {"policy": {"ring": 4, "ttl_s": null}}}}', "a.json").spaces["a"].policy
    assert policy is not None and (policy.ring, policy.ttl_s, policy.labelled) == (4, None, None)
    left_out = read(tmp_path, "spaces: {a: {policy: {ring: 4}}}").spaces["a"].policy
    assert left_out is not None and left_out.ttl_s is UNSET


@pytest.mark.parametrize(
    ("text", "line", "words"),
    [
        ("spaces:\n  a:\n    policy:\n      ring: 0\n", 4, "spaces.a.policy.ring: Expected `int` >= 1, found '0'"),
        ("spaces:\n  a:\n    policy:\n      rng: 3\n", 4, "spaces.a.policy.rng: unknown key"),
        ("spaces:\n  a:\n    policy:\n      ring: yes\n", 4, "spaces.a.policy.ring"),
        ("spaces:\n  a:\n    page_size: 5000\n", 3, "spaces.a.page_size: Invalid enum value 5000, expected 4096"),
        ("spaces:\n  a:\n    policy: {interval_s: soon}\n", 3, "as 500ms, 20s or 5m, found 'soon'"),
        ("spaces:\n  a:\n    polcy: {}\n", 3, "spaces.a.polcy: unknown key"),
        ("spaces:\n  - a\n", 1, "spaces: expected a mapping"),
        ("spaces:\n  a b:\n", 2, "spaces.a b: invalid name"),
        ("spaces:\n  a:\n  a:\n", 3, "spaces.a: is defined twice"),
        ("spaces:\n  a:\n---\nspaces:\n  a:\n", 5, "is already defined in {path}:2"),
        ("spaecs:\n  a:\n", 1, "spaecs: unknown key; valid keys are spaces, routes, backups"),
        ("spaces:\n\ta:\n", 2, "found character '\\t'"),
        ("spaces:\n  a: {policy: {ring: 3\n", 3, "expected ',' or '}'"),
        (
            "spaces:\n  a: !!python/name:os.system\n",
            2,
            "the tag tag:yaml.org,2002:python/name:os.system is not supported",
        ),
        ("spaces:\n  a: *b\n", 2, "found undefined alias"),
        ("spaces: &a\n  a: *a\n", 1, ""),
        ("backups:\n  b:\n    to: /srv\n", 2, "backups.b: Object missing required field `every`"),
        ("backups:\n  b:\n    to: /srv\n    every: 1h\n", 2, "backups.b: specify spaces or a prefix"),
        ("backups:\n  b: {to: /srv, every: often, prefix: a}\n", 2, "backups.b.every: Expected a duration"),
        ("backups:\n  b: {to: srv, every: 1h,\n    prefix: a}\n", 2, "backups.b.to: expected /an/absolute/path"),
        ("backups:\n  b:\n    to: /srv\n    spaces:\n      - a\n      - a b\n", 6, "backups.b.spaces.1: "),
        (
            "routes:\n  shop:\n    default: v1\n    weights:\n      - {name: a, percent: 101, target: v2}\n",
            5,
            "weights",
        ),
        ("routes:\n  shop:\n    defualt: v1\n", 3, "routes.shop.defualt: unknown key"),
        ("42\n", 1, "the document: expected a mapping"),
    ],
)
def test_errors_name_file_line_and_field(tmp_path: Path, text: str, line: int, words: str) -> None:
    with pytest.raises(InvalidDesiredState) as raised:
        read(tmp_path, text)
    path = tmp_path / "games.yaml"
    assert str(raised.value).startswith(f"{path}:{line}: " if words else str(path)), str(raised.value)
    assert words.replace("{path}", str(path)) in str(raised.value)


def test_alias_expansion_is_limited(tmp_path: Path) -> None:
    rows = ["a0: &a0 [x, x, x, x, x, x, x, x, x, x]"]
    rows += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 9)]
    with pytest.raises(InvalidDesiredState, match="more than 100000 values"):
        read(tmp_path, "\n".join(rows))


def test_hidden_directories_are_skipped_even_without_sibling_files(tmp_path: Path) -> None:
    for name in ("prod/a.yaml", ".github/workflows/ci.yml", "old/.trash/b.yaml"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text("")
    assert find_desired_files(tmp_path) == [tmp_path / "prod/a.yaml"]


def test_linked_directories_are_read_once(tmp_path: Path) -> None:
    """`--prune` would delete the spaces of files that were passed over."""
    for name in ("conf/a.yaml", "shared/b.yaml"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text("")
    for link, target in (("conf/team", "../shared"), ("conf/team2", "../shared"), ("shared/loop", "../conf")):
        (tmp_path / link).symlink_to(target)
    assert find_desired_files(tmp_path / "conf") == [tmp_path / "conf/a.yaml", tmp_path / "conf/team/b.yaml"]


def test_a_pipe_is_read_like_a_file(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "w") as pipe:
            pipe.write(ORDINARY)
        assert read_desired(find_desired_files(Path(f"/dev/fd/{reading}"))) == read(tmp_path, ORDINARY)


def test_directory_yields_all_visible_configuration_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InvalidDesiredState, match="has no file"):
        find_desired_files(tmp_path)
    for name in ("b.yml", "a.yaml", "deep/c.yaml", ".git/d.yaml", ".hidden.yaml", "notes.md"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("")
    assert [str(path.relative_to(tmp_path)) for path in find_desired_files(tmp_path)] == [
        "a.yaml",
        "b.yml",
        "deep/c.yaml",
    ]
    monkeypatch.setattr(desired, "FILE_BYTES_MAX", 3)
    with pytest.raises(InvalidDesiredState, match="more than 3 bytes"):
        read(tmp_path, "spaces:")


@pytest.mark.parametrize("name", ["games.json", "stdin"])
@pytest.mark.parametrize("escapes", [True, False])
def test_any_valid_json_is_read_exactly(tmp_path: Path, name: str, escapes: bool) -> None:
    location = '/backups/\U0001f600 \x85 \u2028 \x7f \\ud83d "[a]": b'
    schedule = {"to": location, "spaces": ["null"], "prefix": None, "every": "1d", "keep_last": 7}
    text = json.dumps({"backups": {"nightly": schedule}}, indent="\t", ensure_ascii=escapes).replace(
        'y": {', 'y"\r\n: {'
    )
    nightly = read(tmp_path, text, name).backups["nightly"]
    assert (nightly.to, list(nightly.spaces), nightly.prefix, nightly.keep_last) == (location, ["null"], None, 7)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{\n\t"spaces": {\n\t\t"a": {} "b": {}\n}}', "games.json:3: Expecting ',' delimiter"),
        ('{\n\t"spaces": {\n\t\t"a": {},\n\t\t"a": {}\n}}', "games.json:4: spaces.a: is defined twice"),
    ],
)
def test_error_in_json_names_its_line(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(InvalidDesiredState, match=message):
        read(tmp_path, text, "games.json")
