"""JSON states keep their exact values when they are read, rolled back, repaired or copied."""

import json
import shlex
import sys
from decimal import Decimal
from itertools import count
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

import lastgood.sync
from tests.system.contract_client import Client
from tests.system.users import User

pytestmark = pytest.mark.cluster
NODES = 3

POT = "1234567890123456.78"
NAMES = (f"json-{number}" for number in count())
SPACES = st.sampled_from(["", "", " ", "\r\n\t"])
NUMBERS = st.from_regex(r"-?(0|[1-9][0-9]{0,40})(\.[0-9]{1,40})?([eE](\+?[0-9]{1,2}|-[0-9]{1,3}))?", fullmatch=True)
TEXTS = st.builds(json.dumps, st.text(max_size=8), ensure_ascii=st.booleans())


def joined(brackets: str, parts: list[str], space: str) -> str:
    return brackets[0] + space + f"{space},{space}".join(parts) + brackets[1]


def nested(inner: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    members = st.lists(st.tuples(TEXTS, inner), max_size=4, unique_by=lambda pair: json.loads(pair[0]))
    maps = st.builds(joined, st.just("{}"), members.map(lambda pairs: [*map(" :".join, pairs)]), SPACES)
    return maps | st.builds(joined, st.just("[]"), st.lists(inner, max_size=4), SPACES)


VALUES = st.recursive(st.one_of(NUMBERS, NUMBERS, TEXTS, st.sampled_from(["null", "true"])), nested, max_leaves=12)


def value_of(text: str | bytes) -> Any:
    """Parses JSON so that 1, 1.0 and true differ, and no number is rounded."""
    return json.loads(text, parse_float=lambda one: (Decimal(one),), parse_int=lambda one: {int(one)})


def save(api: Client, name: str, text: str) -> None:
    api.good("PUT", f"/v1/spaces/{name}/state", text.encode(), Content_Type="application/json")


def read(api: Client, name: str, rest: str = "") -> Any:
    reply = api.ask("GET", f"/v1/spaces/{name}/state{rest}")
    assert reply.status == 200, reply
    return value_of(reply.content)


@pytest.mark.slow
@settings(max_examples=20, deadline=None, suppress_health_check=list(HealthCheck))
@given(kept=VALUES, part=VALUES, length=st.sampled_from([0, 0, 3_900, 20_000]))
@example(kept=f"[{POT},1e-400,{10**30}]", part=POT, length=0)
@example(kept=POT, part=f"[{10**30},19.90]", length=1_100_000)
def test_random_json_round_trips_exactly(api: Client, user: User, kept: str, part: str, length: int) -> None:
    name = next(NAMES)
    good, bad = (f'{{"kept": {kept}, "chat": "{"x" * length}", "part": {one}}}' for one in (part, '"not so good"'))
    api.good("PUT", f"/v1/spaces/{name}", {})
    save(api, name, f'{{"part": {part}}}')
    save(api, name, bad)
    assert read(api, name) == value_of(bad)
    assert read(api, name, "?path=/kept") == value_of(kept)
    told = {one["path"]: one for one in read(api, name, "/diff?from=lvc:1")["changes"]}
    assert (told["/kept"]["after"], told["/part"]["before"]) == (value_of(kept), value_of(part))
    user.run("rollback", name, "lvc:1", "--only", "part")
    assert read(api, name) == value_of(good)
    page = read(api, name, "/log?path=/part")
    values = page["values"]
    while page["next"]:  # a page has what the node had time for
        page = read(api, name, f"/log?path=/part&from=lvc:{min(page['next'])}")
        values += page["values"]
    log = [one["value"] for one in values if "value" in one]
    assert log == [value_of(part), "not so good", value_of(part)]
    user.run("backup", "run", "backups", name)
    user.run("backup", "restore", "backups", name, "--space", f"{name}-copy")
    assert read(api, f"{name}-copy") == value_of(good)
    with lastgood.sync.connect(user.endpoints) as store:
        assert repr(store.space(name).load()) == repr(json.loads(good))


def test_commands_show_and_compare_all_digits(api: Client, user: User) -> None:
    name, more = next(NAMES), f"{POT[:-1]}9"
    api.good("PUT", f"/v1/spaces/{name}", {})
    for pot, wei in ((POT, 10**30), (f"{POT}0", 10**30), (more, 1)):
        save(api, name, f'{{"pot": {pot}, "wei": {wei}}}')
    assert f"pot: {POT} → {more}" in user.run("state", "diff", name, "lvc:1")
    logged = user.run("log", name, "pot", "--json").splitlines()
    assert [value_of(line).get("value") for line in logged][:2] == [value_of(more), value_of(POT)]
    assert f"pot: {POT}0 → {more}" in user.run("bisect", name, "--check", f"grep -q {POT}")
    (mended,) = user.json("rollback", name, "--where", f"pot > {POT}")["spaces"]
    assert [(one["before"], one["after"]) for one in mended["changes"]] == [(more, f"{POT}0"), (1, str(10**30))]
    user.environ["VISUAL"] = f"sed -i s/{POT}/{more}/"
    user.run("state", "edit", name)
    assert f'"pot": {more}0' in user.run("state", "show", name)
    with lastgood.sync.connect(user.endpoints) as store:
        room = store.space(name)
        assert room.load(dict[str, Decimal]) == {"pot": Decimal(more), "wei": 10**30}
        assert {type(one.value) for one in room.log("pot", limit=3)} == {float}


def test_repair_and_its_undo_round_nothing(api: Client, user: User) -> None:
    name, share = next(NAMES), "33.333333333333333333333333333"
    api.good("PUT", f"/v1/spaces/{name}", {})
    for pot in (POT, "0.00"):
        save(api, name, f'{{"pot": {pot}, "share": {share}}}')
    (user.folder / "fix.py").write_text(
        "import json, sys\n"
        "for room in map(json.loads, sys.stdin):\n"
        "    room['now']['pot'] = room['before']['pot']\n"
        "    print(json.dumps(room), flush=True)\n"
    )
    (user.folder / "names").write_text(name)
    said = user.run(
        "repair", name, "--names", "names", "--since", "lvc:1", "--run", f"{shlex.quote(sys.executable)} fix.py"
    )
    assert f"pot: 0.00 → {POT}" in said
    assert read(api, name) == value_of(f'{{"pot": {POT}, "share": {share}}}')
    save(api, name, f'{{"pot": {POT[:-1]}9, "share": {share}1}}')
    user.run("repair", name, "--undo", "--add", "pot")
    assert read(api, name) == value_of(f'{{"pot": 0.01, "share": {share}1}}')
