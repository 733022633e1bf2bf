"""Runs the Python and shell examples of the manual verbatim on a real cluster.

The pages run in reading order on one cluster, so each page sees the spaces that earlier pages created.

A `python` or `yaml` block that begins with a file name defines that file, and one that begins with a path quotes a file
in the repository. The comment after a `print` call must begin with its output. A `console` block is a transcript: lines
that begin with `$ ` are run on a terminal, and the other lines are their complete output. Commands in `sh` blocks and
inline code are only parsed, to check that the command and its options exist.

With RECORD_MANUAL=1, a page whose transcripts differ from the real output is rewritten instead of failing.
"""

import ast
import asyncio
import codeop
import inspect
import io
import json
import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import click
import pytest

import lastgood
from lastgood import testing
from lastgood.testing import TestCluster
from lastgood_server.cluster.config import load_config
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.cli.reference import OMITTED_METHODS
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.localfiles import record_last_cluster
from tests.system.shell import Shell
from tests.system.transcripts import Step, first_difference, parse_steps, with_outputs, without_incidental_lines
from tests.tiers import slow_after

pytestmark = pytest.mark.cluster
ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / name for name in ("README.md", "CONTRIBUTING.md", "SECURITY.md", "CHANGELOG.md", "sdk/README.md")]
PAGES += sorted((ROOT / "docs").rglob("*.md"))
PAGES += [ROOT / "deploy/kubernetes/policy/README.md", ROOT / "examples/repairs/README.md"]
FIRST_PAGES = [ROOT / name for name in ("README.md", "docs/tutorial.md", "docs/http.md")]
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.M | re.S)
FILE = re.compile(r"# (\w+\.(?:py|yaml))\n")
QUOTED = re.compile(r"# (\w+/[\w/]+\.py)\n")
SHOWN = re.compile(r"^ *print\(.*\)  # (.*)$", re.M)
ENDPOINTS = re.compile(r"http://127\.0\.0\.1:780\d(?:,http://127\.0\.0\.1:780\d)*")
NAMED = re.compile(r"`((?:lastgood (?!v?\d)|make )[^`\n]+)`")  # not the contexts of digests
PLACEHOLDER = re.compile(r"…|\.\.\.")
IS_RECORDING = os.environ.get("RECORD_MANUAL") == "1"
DOCUMENTED_HOME = "/home/annette"  # as long as the real one, so that lines wrap in the same places


def blocks(page: Path, language: str) -> list[str]:
    return [text for kind, text in BLOCK.findall(page.read_text(encoding="utf-8")) if kind == language]


def having(language: str) -> list[Any]:
    return [pytest.param(page, id=str(page.relative_to(ROOT))) for page in PAGES if blocks(page, language)]


# ------------------------------------------------------------ Python
def pasted_statements(source: str) -> Iterator[str]:
    """Splits an example into statements as `python -m asyncio` does before Python 3.13, or raises SyntaxError.

    At that prompt, an empty line ends a compound statement, and is required before the next statement.
    """
    compile_input = codeop.CommandCompiler()
    compile_input.compiler.flags |= ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    pending_lines: list[str] = []
    for line in [*source.splitlines(), ""]:
        pending_lines.append(line)
        statement = "\n".join(pending_lines)
        if compile_input(statement, "<prompt>", "single") is not None:
            yield statement
            pending_lines.clear()
    if pending_lines:
        raise SyntaxError(f"incomplete statement: {pending_lines[0]}")


@pytest.mark.parametrize("page", having("python"))
def test_python_examples_can_be_pasted(page: Path) -> None:
    for block in blocks(page, "python"):
        if not FILE.match(block) and not QUOTED.match(block):
            assert list(pasted_statements(block))


@pytest.mark.parametrize("source", ["if True:\n    a = 1\n\n    b = 2\n", "if True:\n    a = 1\nb = 2\n", "a = (\n"])
def test_examples_that_fail_at_the_prompt_are_detected(source: str) -> None:
    with pytest.raises(SyntaxError):
        list(pasted_statements(source))


async def run(source: str, names: dict[str, Any]) -> str:
    """Runs an example as if it were pasted into the prompt, and returns its output without echoed values."""
    shown = io.StringIO()
    with redirect_stdout(shown):
        for statement in pasted_statements(source):
            code = compile(statement, "<prompt>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
            result = eval(code, names)
            if inspect.iscoroutine(result):
                await asyncio.create_task(result)  # the prompt runs each statement in a separate task
    return shown.getvalue()


def as_said(source: str, shown: str) -> bool:
    """Whether each printed line is what the comment behind its `print` begins with."""
    said, lines = SHOWN.findall(source), shown.splitlines()
    return len(said) == len(lines) and all(one.startswith(line) for one, line in zip(said, lines, strict=True))


async def run_python(block: str, names: dict[str, Any], cluster: TestCluster, directory: Path) -> None:
    source = ENDPOINTS.sub(",".join(cluster.endpoints), block).replace("/var/tmp/", f"{directory}/")
    source = source.replace("lastgood://127.0.0.1:7801", cluster.endpoints[0].replace("http", "lastgood"))
    if name := FILE.match(block):
        (directory / name[1]).write_text(source)
    elif path := QUOTED.match(block):
        assert block.partition("\n")[2] in (ROOT / path[1]).read_text(encoding="utf-8")
    else:
        shown = await run(source, names)
        assert as_said(source, shown), f"{source}\nprinted:\n{shown}"


def test_wrong_output_comment_is_detected() -> None:
    source = "print(1 + 1)  # 2: a sum\nprint(5)  # 5\n"
    assert as_said(source, "2\n5\n")
    assert not as_said(source, "2\n")
    assert not as_said(source, "2\n6\n")


# ------------------------------------------------------------ sessions in a shell
def open_shell(cluster: TestCluster, home: Path) -> Shell:
    """Opens a shell in which `cluster` is the cluster of `lastgood up`."""
    (home / ".local/state").mkdir(parents=True)
    (home / ".local/state/lastgood").symlink_to(cluster.folder)
    with patch.dict(os.environ, XDG_STATE_HOME=str(home / ".local/state")):
        record_last_cluster(home / ".local/state/lastgood")
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("LASTGOOD_", "XDG_"))}
    environ |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(home), "TZ": "UTC"}
    return Shell(home, environ)


def run_transcript(
    block: str, shell: Shell, cluster: TestCluster, home: Path, *, needs_line_ends: bool = False
) -> list[Step]:
    """Returns the steps with their real output, in which the addresses and paths are those of the manual."""
    addresses = {f"127.0.0.1:780{n}": url.removeprefix("http://") for n, url in enumerate(cluster.endpoints, 1)}
    paths = {DOCUMENTED_HOME: str(home), f"{DOCUMENTED_HOME}/.local/state/lastgood": str(cluster.folder)}
    steps = []
    for step in parse_steps(block):
        command = step.command
        for documented, real in addresses.items():
            command = command.replace(documented, real)
        output, status = shell.run(command)
        assert status == 0, f"$ {command}\n{output}"
        assert shell.has_ended_line or not needs_line_ends, f"the output runs into the prompt: {command}"
        for documented, real in (addresses | paths).items():
            output = output.replace(real, documented)
        steps.append(Step(step.command, without_incidental_lines(output)))
    return steps


def check_transcripts(page: Path, actual_steps: list[Step]) -> None:
    documented_steps = parse_steps("".join(blocks(page, "console")))
    index = first_difference(documented_steps, actual_steps)
    if index is None:
        return
    if IS_RECORDING:
        page.write_text(with_outputs(page.read_text(encoding="utf-8"), actual_steps), encoding="utf-8")
        return
    command, documented_output = documented_steps[index]
    pytest.fail(f"{page}\n$ {command}\n{documented_output}\nbut the terminal showed:\n{actual_steps[index].output}")


def test_transcripts_hide_no_output() -> None:
    steps = [step for page in PAGES for step in parse_steps("".join(blocks(page, "console")))]
    assert [step.command for step in steps if re.search(r"> */dev/null", step.command)] == []


# ------------------------------------------------------------ one page after the other
@pytest.fixture(scope="module", autouse=True)
def default_ports_when_recording() -> Iterator[None]:
    """The width of an address affects the layout of tables and wrapped lines."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        if IS_RECORDING:
            monkeypatch.setattr(testing, "_free_port_options", list)
        yield


@pytest.fixture(scope="module", autouse=True)
def new_home() -> Iterator[Callable[[], Path]]:
    """Creates directories with short paths. As an automatic fixture, it outlives the nodes that are started in them."""
    with ExitStack() as stack:
        yield lambda: Path(stack.enter_context(TemporaryDirectory(prefix="", dir="/tmp")))


async def run_page(page: Path, cluster: TestCluster, home: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Runs the examples of a page in order, in one shell and one Python namespace. Returns that namespace."""
    if any("import django" in block for block in blocks(page, "python")):
        pytest.importorskip("django")
    monkeypatch.chdir(home)
    monkeypatch.syspath_prepend(home)
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")  # all blocks run on an event loop
    if "".join(blocks(page, "console")).startswith("$ lastgood up"):
        await asyncio.to_thread(LocalCluster(cluster.folder).stop)
    elif len(LocalCluster(cluster.folder).running()) < len(cluster.endpoints):
        await asyncio.to_thread(cluster.start)

    names: dict[str, Any] = {"__name__": "__main__"}
    steps: list[Step] = []
    with closing(open_shell(cluster, home)) as shell:
        for language, block in BLOCK.findall(page.read_text(encoding="utf-8")):
            if language == "python":
                await run_python(block, names, cluster, home)
            elif language == "console":
                steps += await asyncio.to_thread(
                    run_transcript, block, shell, cluster, home, needs_line_ends=page in FIRST_PAGES
                )
            elif language == "yaml" and (name := FILE.match(block)):
                (home / name[1]).write_text(block)
    check_transcripts(page, steps)
    return names


def reading_order() -> list[Path]:
    """Pages with examples: the README, those of the manual as its index lists them, then all others."""
    index = (ROOT / "docs/README.md").read_text(encoding="utf-8")
    listed = [(ROOT / "docs" / name).resolve() for name in re.findall(r"\]\(([^)#]+)", index)]
    pages = dict.fromkeys([ROOT / "README.md", *listed, *PAGES])
    return [page for page in pages if blocks(page, "python") or blocks(page, "console")]


@pytest.fixture(scope="module")
def unread() -> list[Path]:
    """Pages that have not run yet."""
    return reading_order()


@pytest.mark.parametrize("page", slow_after(1, reading_order()), ids=lambda page: str(page.relative_to(ROOT)))
async def test_examples_run_in_reading_order(
    page: Path, unread: list[Path], lastgood_cluster: TestCluster, new_home: Callable[[], Path]
) -> None:
    """If only one page is selected, the preceding pages run first."""
    while page in unread:
        current = unread.pop(0)
        with pytest.MonkeyPatch.context() as monkeypatch:
            names = await run_page(current, lastgood_cluster, new_home(), monkeypatch)
        if "test_my_room" in names:
            with lastgood.sync.connect(lastgood_cluster.endpoints) as store:
                space = store.space("test-my-room", create=True)
                names["test_my_room"](space)
            await names["test_my_service"](lastgood_cluster)


def test_repair_script_handles_a_room_created_during_the_incident() -> None:
    script, *_ = blocks(ROOT / "docs/bad-deploy.md", "python")
    record = {"space": "room-18", "before": None, "after": {"gold": 100, "quests": 1}, "now": {"gold": 95, "quests": 1}}
    output = subprocess.check_output([sys.executable, "-c", script], input=json.dumps(record), text=True)
    assert json.loads(output)["now"] == {"gold": 5, "quests": 1}


@pytest.mark.parametrize("kind", [lastgood.Store, lastgood.Space])
def test_reference_lists_all_methods_except_the_plumbing(kind: type) -> None:
    text = (ROOT / "docs/python-api.md").read_text(encoding="utf-8")
    everyday, others = (
        text.partition(f"## {title} methods of {kind.__name__}\n\n")[2].partition("\n\n")[0]
        for title in ("Everyday", "Other")
    )
    public = {name for name, _ in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")}
    listed = re.findall(r"^\| `(?:async )?(\w+)\(", f"{everyday}\n{others}", re.M)
    assert sorted(listed) == sorted(public - set(OMITTED_METHODS.split()))
    assert listed[0] in ("space", "load")


# ------------------------------------------------------------ what is only named
def unknown(line: str) -> str | None:
    """Why a command of ours can't be given so, None if it can. Values and files are not looked at."""
    words = shlex.split(
        PLACEHOLDER.sub("", line.partition(" | ")[0].partition(" > ")[0].partition(" >> ")[0]), comments=True
    )
    if words[0] == "make":
        rules = (ROOT / "Makefile").read_text()
        missing = [
            word for word in words[1:] if "=" not in word and not re.search(rf"^{re.escape(word)}:", rules, re.M)
        ]
        return f"no target {missing[0]}" if missing else None
    command: click.Command = cli
    context = click.Context(command, info_name="lastgood")
    words = words[1:]
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        if command.name == "certs" and words[0] not in command.commands:
            words = ["make", *words]
        found, name = command.get_command(context, words[0]), words[0]
        if found is None:
            return f"{command.name} has no command {name}"
        words = words[1:]
        command, context = found, click.Context(found, info_name=name, parent=context)
    known = {option for parameter in command.params for option in parameter.opts} | {"--help", "--json"}
    strange = [word for word in words if re.match(r"--?[a-z]", word) and word.partition("=")[0] not in known]
    return f"{command.name} has no option {strange[0]}" if strange else None


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_documented_commands_exist(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    lines = NAMED.findall(BLOCK.sub("", text))
    for block in blocks(page, "sh"):
        lines += re.findall(r"^(?:/\S+/)?((?:lastgood|make) .*)", re.sub(r"\\\n", "", block), re.M)
    wrong = {line: why for line in lines if (why := unknown(line))}
    assert not wrong


def test_unknown_commands_are_detected() -> None:
    assert unknown("lastgood snapshot create room-17 --label good") is None
    assert unknown("lastgood snapshot make room-17") is not None
    assert unknown("lastgood snapshot create --name x") is not None
    assert unknown("make tea") is not None


def test_guides_use_no_older_spellings() -> None:
    older_spelling = re.compile(
        r"lastgood (?:state (?:show|set|list|diff)|space delete|backup run)\b"
        r"|changed_by|rollback_dry_run|lvc:[1-9N]|(?<!\"to\":)[ =\"`]@(?!before-rollback-)\w"  # output is exempt
    )
    guides = [ROOT / "README.md", *(ROOT / "docs").glob("*.md"), *(ROOT / "examples").glob("*/README.md")]
    texts = {str(page.relative_to(ROOT)): page.read_text(encoding="utf-8") for page in guides}
    matches = {name: older_spelling.findall(text) for name, text in texts.items() if "Generated from" not in text}
    assert not {name: spellings for name, spellings in matches.items() if spellings}


@pytest.mark.parametrize("page", having("toml"))
def test_configurations_load(page: Path, tmp_path: Path) -> None:
    for block in blocks(page, "toml"):
        tomllib.loads(block)
        (tmp_path / "node.toml").write_text(block)
        load_config(str(tmp_path / "node.toml"), {})


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_and_anchors_resolve(page: Path) -> None:
    for target in re.findall(r"\]\((?!https?:)([^)]+)\)", page.read_text(encoding="utf-8")):
        name, _, anchor = target.partition("#")
        available = anchors(page.parent / name if name else page)
        assert not anchor or anchor in available, target


def test_index_lists_every_page() -> None:
    index = (ROOT / "docs/README.md").read_text(encoding="utf-8")
    pages = {str(page.relative_to(ROOT / "docs")) for page in (ROOT / "docs").rglob("*.md")}
    assert pages - set(re.findall(r"^- \[.*\]\((.*)\)$", index, re.M)) == {"README.md"}


def anchors(page: Path) -> set[str]:
    text = page.read_text(encoding="utf-8", errors="replace")  # a link can also lead to a picture
    titles = re.findall(r"^#+ (.*)$", text, re.M)
    explicit = re.findall(r'<a id="([\w-]+)">', text)
    return {re.sub(r"[^\w -]", "", title).lower().replace(" ", "-") for title in titles} | set(explicit)


# Alerts and messages of released versions refer to these sections.
RELEASED_ANCHORS = {
    "backup.md": ["run"],
    "concepts.md": ["how-far-back-a-space-can-go"],
    "history.md": ["retention"],
    "limits.md": ["disk-space", "limits-of-a-node-under-load"],
    "monitoring.md": ["auditing", "who-did-it"],
    "operations.md": ["certificates-and-tokens", "who-did-it"],
    "recovery.md": ["a-majority-is-lost", "two-clusters-run"],
    "troubleshooting.md": [
        "a-clock-is-wrong",
        "a-disk-is-full",
        "a-majority-is-lost",
        "a-node-is-lost",
        "a-node-is-not-ready",
        "files-are-damaged",
        "history-is-incomplete",
        "requests-fail",
        "writes-and-snapshots-are-slow",
    ],
}


@pytest.mark.parametrize("name", RELEASED_ANCHORS)
def test_links_in_released_versions_keep_working(name: str) -> None:
    assert set(RELEASED_ANCHORS[name]) <= anchors(ROOT / "docs" / name)
