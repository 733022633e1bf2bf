"""Every public name of the SDK has a docstring example. The examples run in sequence on one real cluster.

They use doctest syntax and may `await` at the top level. Each can use `store` and `room` (a new space), `sync_store`
and `sync_room` (the same space), `game` (an originator), `plugins` (a directory of versions) and `path` (a file).
"""

import ast
import asyncio
import dataclasses
import doctest
import inspect
import io
import itertools
import re
import sys
import threading
import traceback
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, redirect_stdout
from pathlib import Path
from types import CodeType
from typing import Any

import numpy
import pytest

import lastgood
from lastgood import hotswap, memento, testing
from tests.unit.sdk.hotswap import plugins as versions

pytestmark = pytest.mark.cluster
MODULES = [lastgood, lastgood.sync, memento, hotswap, testing]
EXTRAS = {"ProtobufCodec": "google.protobuf"}
NUMBERS = itertools.count(1)
CHECKER = doctest.OutputChecker()
FLAGS = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
# Parts of the library that use each other, not for programs.
NOT_CALLED = {
    "TestCluster": {"start", "stop", "kill"},  # tests/system/embedding/test_embedding.py
    "Listing": {"asend", "athrow"},  # `async for` and `aclose` call them
    "Space": {"digest_rows", "read_pages", "adopt"},
    "Store": {
        "stream",
        "door",
        "ask",
        "fleet",
        "home",
        "idempotency_key",
        "tell_transfer",
    },  # the last one is for `lastgood send` and its like
    "SyncStore": {"tell_transfer"},
    "Routes": {"draft"},
}


def public() -> Iterator[tuple[str, Any]]:
    """Every public class and function, once."""
    seen = set()
    for module in MODULES:
        names = getattr(module, "__all__", None) or [
            name for name, kind in vars(module).items() if getattr(kind, "__module__", "") == module.__name__
        ]
        for name in names:
            thing = getattr(module, name)
            if name.startswith("_") or inspect.ismodule(thing) or id(thing) in seen:
                continue
            if (inspect.isclass(thing) or inspect.isfunction(thing)) and getattr(thing, "__module__", "").startswith(
                "lastgood"
            ):
                seen.add(id(thing))
                yield f"{module.__name__}.{name}", thing


PUBLIC = dict(public())


def examples(thing: Any) -> list[doctest.Example]:
    return doctest.DocTestParser().get_examples(inspect.getdoc(thing) or "") if thing.__doc__ else []


class Game:
    """An originator for the examples."""

    codec = lastgood.JsonCodec(dict[str, int], name="game", version=1)

    def __init__(self) -> None:
        self.score = 17

    def save(self) -> lastgood.Memento:
        return self.codec.pack({"score": self.score})

    def restore(self, saved: lastgood.Memento) -> None:
        self.score = self.codec.unpack(saved)["score"]


RULES = """
VERSION = "v1"

def tick(state):
    state["turn"] += 1
    return f"turn {state['turn']}" + ("" if VERSION == "v1" else f" of {VERSION}")
"""


@asynccontextmanager
async def surroundings(cluster: testing.TestCluster, store: lastgood.sync.Store, folder: Path) -> AsyncIterator[Any]:
    """The names that an example finds."""
    name = f"example-{next(NUMBERS)}"
    folder.mkdir()
    versions.write(folder, "rules.py", RULES, "v2")
    (folder / "rules_v2.py").write_text(RULES.replace('"v1"', '"v2"', 1))
    (folder / "broken.py").write_text("1 / 0\n")
    (folder / "room.bin").write_bytes(b"0123456789")
    rules = hotswap.load(folder / "rules.py")
    async with lastgood.connect(cluster.endpoints) as connected:
        room = await connected.space(name, create=True)
        codec = lastgood.JsonCodec(dict[str, Any], name="rules", version=1)
        async with hotswap.Host(rules, {"turn": 1}, codec=codec) as host:
            modules = (lastgood, asyncio, dataclasses, threading, numpy)
            yield {module.__name__: module for module in modules} | {
                "ThreadPoolExecutor": ThreadPoolExecutor,
                "lastgood_cluster": cluster,
                "endpoints": cluster.endpoints,
                "store": connected,
                "room": room,
                "sync_store": store,
                "sync_room": store.space(name),
                "game": Game(),
                "path": folder / "room.bin",
                "plugins": folder,
                "rules": rules,
                "codec": codec,
                "host": host,
            }


async def run(source: str, names: dict[str, Any]) -> str:
    """What an interactive Python would show for it."""
    shown = io.StringIO()
    code = compile(source, "<example>", "single", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    before = sys.displayhook
    sys.displayhook = lambda value: None if value is None else print(repr(value), file=shown)
    try:
        with redirect_stdout(shown):
            made = evaluate(code, names)
            if code.co_flags & inspect.CO_COROUTINE:
                await made
    except Exception as error:
        return shown.getvalue() + traceback.format_exception_only(error)[0]
    finally:
        sys.displayhook = before
    return shown.getvalue()


def evaluate(code: CodeType, names: dict[str, Any]) -> Any:
    return eval(code, names)


def plain(text: str) -> str:
    """An exception's line without the module of its class."""
    return re.sub(r"^(?:\w+\.)+(\w+)(:|$)", r"\1\2", text.strip(), flags=re.M) + "\n"


async def outcome(example: doctest.Example, names: dict[str, Any]) -> str | None:
    """What is wrong with one example, None if nothing."""
    got = await run(example.source, names)
    wanted = example.exc_msg if example.exc_msg is not None else example.want
    if example.exc_msg is not None:
        got, wanted = plain(got), plain(example.exc_msg)
    if CHECKER.check_output(wanted, got, FLAGS):
        return None
    return f">>> {example.source}expected: {wanted}found:    {got}"


@pytest.mark.parametrize("name", PUBLIC)
async def test_docstring_example_runs(
    name: str, lastgood_cluster: testing.TestCluster, lastgood_store: lastgood.sync.Store, tmp_path: Path
) -> None:
    found = examples(PUBLIC[name])
    assert found, f"{name} has no example in its docstring"
    if name.rpartition(".")[2] in EXTRAS:
        pytest.importorskip(EXTRAS[name.rpartition(".")[2]], reason="an extra of the SDK")
    async with surroundings(lastgood_cluster, lastgood_store, tmp_path / "plugins") as names:
        for example in found:
            wrong = await outcome(example, names)
            assert wrong is None, f"{name}:\n{wrong}"


def test_every_method_is_in_an_example() -> None:
    """A method may appear in the example of its own class or in any other example."""
    shown = "\n".join(example.source for thing in PUBLIC.values() for example in examples(thing))
    missing = []
    for name, kind in PUBLIC.items():
        if not inspect.isclass(kind) or issubclass(kind, Exception | tuple) or getattr(kind, "_is_protocol", False):
            continue
        skipped = NOT_CALLED.get(kind.__name__, set())
        for method, value in vars(kind).items():
            known = inspect.isfunction(value) or isinstance(value, property | classmethod)
            if known and not method.startswith("_") and method not in skipped and f".{method}" not in shown:
                missing.append(f"{name}.{method}")
    assert missing == []


async def test_harness_detects_failing_examples() -> None:
    def example(source: str, want: str) -> doctest.Example:
        return doctest.DocTestParser().get_examples(f">>> {source}\n{want}\n")[0]

    names: dict[str, Any] = {"lastgood": lastgood, "asyncio": asyncio}
    error = "Traceback (most recent call last):\nlastgood.errors.NotFound: not_found: x"
    assert await outcome(example("1 + 1", "2"), names) is None
    assert await outcome(example("await asyncio.sleep(0, 3)", "3"), names) is None
    assert await outcome(example("raise lastgood.NotFound('x')", error), names) is None
    for source, want in [
        ("1 + 1", "3"),
        ("1 / 0", "3"),
        ("raise lastgood.Pinned('x')", error),
        ("4", ""),
        ("None", "4"),
    ]:
        assert await outcome(example(source, want), names) is not None
