"""A changed module is swapped together with the rules that import it, unless the program imports it too."""

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lastgood import hotswap
from lastgood.hotswap import Host
from tests.unit.sdk.hotswap import plugins
from tests.unit.sdk.hotswap.hosts import PATIENT, swap

NAMES = ("fighting", "weaponry", "counting", "little_game", "its_server", "_lastgood_")
needs_lazy_imports = pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports need Python 3.15")


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.syspath_prepend(tmp_path)
    before = set(sys.modules)
    yield tmp_path
    for name in set(sys.modules) - before:
        if name.startswith(NAMES):
            del sys.modules[name]


def write(folder: Path, **sources: str) -> None:
    for name, source in sources.items():
        path = folder / f"{name.replace('__', '/').replace('INIT', '__init__')}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source)
    importlib.invalidate_caches()


def made(path: Path) -> Host:
    return Host(hotswap.load(path), {}, codec=plugins.COUNTER, limits=PATIENT)


@pytest.mark.parametrize(
    ("rules", "changes"),
    [
        ("from fighting import HIT\ndef tick(state): return HIT", "fighting"),
        ("def tick(state):\n    import fighting\n    return fighting.HIT", "fighting"),
        ("import weaponry\ndef tick(state): return weaponry.HIT", "fighting"),
        ("import little_game.hits\ndef tick(state): return little_game.hits.HIT", "little_game__hits"),
        ("import little_game.hits as hits\ndef tick(state): return hits.HIT", "little_game__hits"),
        ("from little_game.hits import *\ndef tick(state): return HIT", "little_game__hits"),
        ("from little_game import arms\ndef tick(state): return arms.hits.HIT", "little_game__hits"),
        ("from little_game import hits\ndef tick(state): return hits.HIT", "little_game__hits"),
        ("from little_game import HIT, arms\ndef tick(state): return HIT", "little_game__INIT"),
    ],
)
async def test_changed_module_is_swapped_and_restored_with_the_rules(folder: Path, rules: str, changes: str) -> None:
    write(folder, weaponry="from fighting import HIT", little_game__INIT="", little_game__arms="from . import hits")
    write(folder, little_game__hits="", rules=rules)
    write(folder, **{changes: "HIT = 1"})
    if changes != "little_game__INIT":
        importlib.import_module(NAMES[3])  # the program may lie in that package
    async with made(folder / "rules.py") as host:
        assert await host.tick() == 1
        for source, bad, hit in [
            ("HIT = 2", "", 2),
            ("HIT = 3", "\ninvariant = bool", 2),
            ("(", "", 2),
            ("HIT = 1", "", 1),
        ]:
            write(folder, rules=rules + bad, **{changes: source})
            outcome, _ = await swap(host, folder / "rules.py")
            assert (outcome.live, outcome.warnings, await host.tick()) == (source == f"HIT = {hit}", (), hit)
    assert [name for name in sys.modules if name.startswith(("_lastgood_fighting", "_lastgood_little"))] == []


async def test_swap_does_not_affect_other_hosts_or_unchanged_modules(folder: Path) -> None:
    rules = "import counting, fighting\ndef tick(state): return fighting, counting"
    write(folder, fighting="HIT = 1", counting="", rules=rules)
    async with made(folder / "rules.py") as one, made(folder / "rules.py") as two:
        before = await one.tick()
        write(folder, fighting="HIT = 2")
        await swap(one, folder / "rules.py")
        after = await one.tick()
        assert after[0].HIT == 2 and after[1] is before[1] and await two.tick() == before
        for host in (one, two):
            await swap(host, folder / "rules.py")
            assert await host.tick() == after


@pytest.mark.parametrize("when", ["before", "after", "by the rules with importlib"])
async def test_module_shared_with_the_program_is_reported_instead_of_reloaded(folder: Path, when: str) -> None:
    asks = "import importlib\nimportlib.import_module('fighting')\n" * ("importlib" in when)
    write(folder, fighting="HIT = 1", its_server="from fighting import HIT", weaponry=asks)
    write(folder, rules="import fighting, weaponry\ndef tick(state): return fighting.HIT")
    if when == "before":
        importlib.import_module("its_server")
    async with made(folder / "rules.py") as host:
        if when == "after":
            importlib.import_module("its_server")
        assert (await swap(host, folder / "rules.py"))[0].warnings == ()
        write(folder, fighting="HIT = 2")
        outcome, _ = await swap(host, folder / "rules.py")
        assert outcome.live and await host.tick() == 1
        (warning,) = outcome.warnings
        assert warning.startswith(f"{folder / 'fighting.py'} has changed")


async def test_rules_in_another_directory_import_their_sibling_module(folder: Path) -> None:
    rules = "from fighting import HIT\ndef tick(state): return HIT"
    write(folder, fighting="HIT = 1", rules=rules, next__fighting="HIT = 2", next__rules=rules)
    async with made(folder / "rules.py") as host:
        await swap(host, folder / "next" / "rules.py")
        assert await host.tick() == 2


async def test_rules_package_gets_changed_modules(folder: Path) -> None:
    write(folder, fighting="HIT = 1", rules__INIT="from .ticks import tick")
    write(folder, rules__ticks="import fighting\ndef tick(state): return fighting.HIT")
    async with made(folder / "rules") as host:
        write(folder, fighting="HIT = 2")
        await swap(host, folder / "rules")
        assert await host.tick() == 2


async def test_a_migration_that_needs_a_restart_does_not_run_its_old_code_again(folder: Path) -> None:
    cents = "def migrate(old, version): return {'gold': old.get('gold', 17) * 100}"
    write(folder, counting=cents, its_server="import counting", rules="def tick(state): pass")
    importlib.import_module("its_server")
    async with made(folder / "rules.py") as host:
        write(folder, rules="from counting import migrate\ndef tick(state): pass")
        await swap(host, folder / "rules.py")
        write(folder, counting="def migrate(old, version): return old | {'mana': 5}")
        outcome, _ = await swap(host, folder / "rules.py")
        assert (len(outcome.warnings), host.state) == (1, {"gold": 1700})


def test_dangling_editor_lock_file_is_ignored(folder: Path) -> None:
    write(folder, rules__INIT="VERSION = 7")
    (folder / "rules" / ".#__init__.py").symlink_to("ann@laptop.4711")  # the lock of Emacs
    assert hotswap.load(folder / "rules").version == "v7"


async def test_package_with_a_changed_module_keeps_its_shared_attributes(folder: Path) -> None:
    rules = """
import importlib.resources, little_game.hits
def tick(state):
    little_game.turn += 1
    return little_game.hits.HIT, little_game.turn == little_game.told(), "told" in dir(little_game)
def invariant(state): return importlib.resources.files(little_game).joinpath("hits.py").is_file()
"""
    write(folder, little_game__INIT="turn = 0\ndef told(): return turn", little_game__hits="HIT = 1", rules=rules)
    async with made(folder / "rules.py") as host:
        write(folder, little_game__hits="HIT = 2")
        await swap(host, folder / "rules.py")
        assert await host.tick() == (2, True, True)


LATE_IMPORTS = {
    "a module of the package": ("little_game__INIT", "little_game__loot", "from .loot import REWARD"),
    "a subpackage": ("little_game__INIT", "little_game__loot__INIT", "from little_game.loot import REWARD"),
    "a directory without __init__": ("little_game__INIT", "little_game__data__loot", "from .data.loot import REWARD"),
    "a module beside the package": ("little_game__INIT", "counting", "from counting import REWARD"),
    "a module beside the file": ("little_game", "counting", "from counting import REWARD"),
    "a package beside the file": ("little_game", "counting__loot", "from counting.loot import REWARD"),
}


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("kind", LATE_IMPORTS)
async def test_a_late_import_gets_the_source_of_its_own_version(folder: Path, kind: str, is_deleted: bool) -> None:
    rules, module, statement = LATE_IMPORTS[kind]
    source = f"def reward(state):\n    {statement}\n    return REWARD\ndef tick(state): "
    path = folder / ("little_game" if "INIT" in rules else "little_game.py")
    write(folder, **{rules: source + "pass", module: "REWARD = 10"})
    code = hotswap.load(path)
    async with Host(code, plugins.start(), codec=plugins.COUNTER, limits=PATIENT) as host:
        write(folder, **{rules: source + "1 / 0", module: "REWARD = 10_000"})
        if is_deleted:
            (folder / f"{module.replace('__', '/').replace('INIT', '__init__')}.py").unlink()
        assert not (await swap(host, path))[0].live
        assert await host.call("reward") == 10
        write(folder, **{rules: source + "pass", module: "REWARD = 20"})
        assert (await swap(host, path))[0].live
        write(folder, **{module: "REWARD = 30"})
        assert await host.call("reward") == 20
    code.unload()


def test_a_module_that_a_later_deployment_adds_is_not_imported(folder: Path) -> None:
    write(folder, little_game__INIT="def tick(state):\n    from . import bonus")
    code = hotswap.load(folder / "little_game")
    write(folder, little_game__bonus="")
    with pytest.raises(ImportError, match="bonus"):
        code.module.tick({})


@needs_lazy_imports
@pytest.mark.parametrize("has_filter", [False, True])
@pytest.mark.parametrize(
    ("imports", "hit"),
    [
        ("lazy from fighting import HIT", "HIT"),
        ("lazy import fighting", "fighting.HIT"),
        ("__lazy_modules__ = ['fighting']\nfrom fighting import HIT", "HIT"),
        ("lazy from weaponry import HIT", "HIT"),
        ("lazy import little_game.hits\nlazy import little_game.arms", "little_game.hits.HIT"),
        ("lazy import little_game.hits as hits", "hits.HIT"),
        ("lazy import os, little_game.hits as hits, little_game.arms", "hits.HIT"),
        ("__lazy_modules__ = ['little_game.hits']\nimport little_game.hits as hits", "hits.HIT"),
        ("lazy import little_game.arms\nlazy import little_game.hits", "little_game.arms.HIT"),
        ("lazy from little_game import hits", "hits.HIT"),
        ("lazy from little_game.arms import HIT", "HIT"),
    ],
)
def test_lazy_import_gets_the_module_of_its_version(folder: Path, imports: str, hit: str, has_filter: bool) -> None:
    write(folder, rules=f"{imports}\ndef hit(): return {hit}", weaponry="lazy from fighting import HIT")
    write(folder, little_game__INIT="", little_game__arms="lazy from .hits import HIT")
    versions = []
    sys.set_lazy_imports_filter((lambda *arguments: False) if has_filter else None)
    try:
        for number in range(3):
            write(folder, fighting=f"HIT = {number}", little_game__hits=f"HIT = {number}")
            versions.append(hotswap.load(folder / "rules.py"))
            if number == 0:
                versions[0].module.hit()
        assert [code.module.hit() for code in versions] == [0, 1, 2]
    finally:
        sys.set_lazy_imports_filter(None)
        for code in versions:
            code.unload()


@needs_lazy_imports
def test_lazy_imports_may_be_circular_or_missing(folder: Path) -> None:
    write(folder, weaponry="lazy from fighting import BASE\ndef hit(): return BASE")
    rules = "lazy import absent\nlazy from little_game.ticks import tick\nfrom fighting import hit"
    write(folder, little_game__INIT=rules)
    for number in range(2):
        write(folder, fighting=f"from weaponry import hit\nBASE = {number}", little_game__ticks=f"tick = {number}")
        code = hotswap.load(folder / "little_game")
        assert (code.module.hit(), code.get("tick")) == (number, number)
        code.unload()


@needs_lazy_imports
@pytest.mark.parametrize(
    ("imports", "base"),
    [
        ("lazy import little_game.hits", "little_game.hits.BASE"),
        ("lazy import little_game.hits as hits", "hits.BASE"),
        ("__lazy_modules__ = ['little_game.hits']\nimport little_game.hits", "little_game.hits.BASE"),
        ("__lazy_modules__ = ['little_game.hits']\nimport little_game.hits as hits", "hits.BASE"),
        ("__lazy_modules__ = ['little_game.hits']\nfrom .hits import BASE", "BASE"),
    ],
)
def test_import_stays_lazy_in_a_later_version(folder: Path, imports: str, base: str) -> None:
    arms = f"lazy import little_game.debug as debug\n{imports}\nclass Sword: pass\ndef hit(): return {base}"
    write(folder, rules="from little_game.arms import hit", little_game__INIT="", little_game__arms=arms)
    write(folder, little_game__debug="import absent")
    for number in range(3):
        write(folder, little_game__hits=f"from little_game.arms import Sword\nBASE = {number}")
        code = hotswap.load(folder / "rules.py")
        assert code.module.hit() == number
        code.unload()


@needs_lazy_imports
def test_lazy_import_of_the_own_package_ignores_the_module_of_the_program(folder: Path) -> None:
    write(folder, little_game__INIT="lazy from little_game.ticks import tick", little_game__ticks="tick = 1")
    importlib.import_module(f"{NAMES[3]}.ticks")
    write(folder, little_game__ticks="tick = 2")
    code = hotswap.load(folder / "little_game")
    assert code.get("tick") == 2
    code.unload()
