"""Versions are loaded side by side with separate modules, and a failed import leaves no modules behind."""

import gc
import os
import re
import sys
import textwrap
import weakref
from pathlib import Path

import pytest

from lastgood.hotswap import load
from tests.unit.sdk.hotswap import plugins


@pytest.fixture(autouse=True)
def nothing_stays():
    before = set(sys.modules)
    yield
    assert [name for name in set(sys.modules) - before if name.startswith("_lastgood_")] == []


def package(folder: Path, number: int) -> Path:
    """A package whose modules find each other in every way there is."""
    root = folder / f"v{number}" / "game"
    files = {
        "__init__.py": f"from . import rules\nfrom game.rules import damage\nVERSION = 'v{number}'\n",
        "rules.py": "import game.deep.numbers as numbers\ndef damage():\n    from game.deep import numbers as later\n"
        "    import game\n    return numbers.N, later.N, game.VERSION, game.rules.numbers.N\n",
        "deep/__init__.py": "",
        "deep/numbers.py": f"from ..deep import numbers as me\nN = {number}\n",
    }
    for name, source in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source)
    return root


def test_versions_of_a_package_do_not_mix(tmp_path: Path) -> None:
    one, two = load(package(tmp_path, 1)), load(package(tmp_path, 2))
    assert one.module.damage() == (1, 1, "v1", 1)
    assert two.module.damage() == (2, 2, "v2", 2)
    assert (one.name, one.version, two.version) == ("game", "v1", "v2")
    assert "game" not in sys.modules
    two.unload()
    assert one.module.damage() == (1, 1, "v1", 1)
    one.unload()
    one.unload()


def test_loading_does_not_replace_a_module_of_the_same_name(tmp_path: Path) -> None:
    """Whoever imported the public name before still has that one."""
    path = plugins.write(tmp_path, "json.py", "import json\nVERSION = 'v1'\nmine = json\n")
    code = load(path)
    import json

    assert code.module.mine is code.module and json is not code.module and json.loads("1") == 1
    code.unload()


def test_source_is_read_every_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two saves within a second with the same length: a cached file would be taken for the new one."""
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    path = tmp_path / "rules.py"
    loaded = []
    for number in (1, 2, 3):
        path.write_text(f"VERSION = 'v{number}'\n")
        os.utime(path, (1e9, 1e9))
        loaded.append(load(path))
    assert [code.version for code in loaded] == ["v1", "v2", "v3"]
    assert not (tmp_path / "__pycache__").exists()
    for code in loaded:
        code.unload()


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("import nothing_of_that_name", ModuleNotFoundError),
        ("def tick(:", SyntaxError),
        ("1 / 0", ZeroDivisionError),
        ("raise SystemExit(3)", SystemExit),
        ("from rules import later\nlater = 1", ImportError),
        ("\0", SyntaxError),
    ],
)
def test_load_raises_the_error_of_the_import(tmp_path: Path, source: str, error: type[BaseException]) -> None:
    path = tmp_path / "rules.py"
    path.write_text(source)
    with pytest.raises(error):
        load(path)


def test_circular_import_raises(tmp_path: Path) -> None:
    for name, other in (("a", "b"), ("b", "a")):
        path = tmp_path / "game" / f"{name}.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"from game.{other} import {other}\n{name} = 1\n")
    (tmp_path / "game" / "__init__.py").write_text("from . import a\n")
    with pytest.raises(ImportError, match="circular import"):
        load(tmp_path / "game")


def test_failed_package_import_leaves_no_modules(tmp_path: Path) -> None:
    root = package(tmp_path, 1)
    (root / "__init__.py").write_text("from . import rules\n1 / 0\n")
    with pytest.raises(ZeroDivisionError):
        load(root)


@pytest.mark.parametrize("name", ["nothing.py", "empty", "rules.txt"])
def test_path_that_is_not_a_module_is_rejected(tmp_path: Path, name: str) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "rules.txt").write_text("")
    with pytest.raises(FileNotFoundError, match=r"neither a .py file nor a directory"):
        load(tmp_path / name)


def test_classes_work_as_in_any_module(tmp_path: Path) -> None:
    source = """
        from __future__ import annotations
        import dataclasses, typing
        import lastgood

        @dataclasses.dataclass
        class Game:
            turn: int = 0
            more: typing.Optional[Game] = None

        CODEC = lastgood.StructCodec(Game, version=1)
    """
    path = tmp_path / "rules.py"
    path.write_text(textwrap.dedent(source))
    code = load(path)
    game = code.module.Game(3, code.module.Game())
    assert code.module.CODEC.unpack(code.module.CODEC.pack(game)) == game
    code.unload()


def test_an_unloaded_version_is_freed(tmp_path: Path) -> None:
    code = load(package(tmp_path, 1))
    seen = [weakref.ref(code.module), weakref.ref(code.module.rules), weakref.ref(code.module.damage)]
    code.unload()
    del code
    gc.collect()
    assert [one() for one in seen] == [None, None, None]


def test_version_and_name_can_be_given(tmp_path: Path) -> None:
    path = plugins.good(tmp_path)
    code = load(path, name="rules", version="7.1")
    assert (code.name, code.version, repr(code)) == ("rules", "7.1", "<lastgood.hotswap.Code rules 7.1>")
    code.unload()


@pytest.mark.parametrize(("head", "version"), [("", r"v\d+"), ("VERSION = 2", "v2"), ("VERSION = '2.1'", r"2\.1")])
def test_numeric_version_gets_a_prefix(tmp_path: Path, head: str, version: str) -> None:
    """The cluster refuses labels of digits alone, so a guard could never be opened for them."""
    code = load(plugins.write(tmp_path, "rules.py", head))
    assert re.fullmatch(version, code.version)
    code.unload()
