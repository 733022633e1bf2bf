"""A lazy import gets the modules of its own version, and stays lazy."""

import sys
from pathlib import Path

import pytest

from lastgood import hotswap
from tests.unit.sdk.hotswap.test_imports import folder as folder
from tests.unit.sdk.hotswap.test_imports import write

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports need Python 3.15")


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
        ("lazy from little_game import hits", "hits.HIT"),
        ("lazy from little_game.arms import HIT", "HIT"),
    ],
)
def test_each_version_gets_its_own_module(folder: Path, imports: str, hit: str, has_filter: bool) -> None:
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


def test_imports_may_be_circular_or_missing(folder: Path) -> None:
    write(folder, weaponry="lazy from fighting import BASE\ndef hit(): return BASE")
    rules = "lazy import absent\nlazy from little_game.ticks import tick\nfrom fighting import hit"
    write(folder, little_game__INIT=rules)
    for number in range(2):
        write(folder, fighting=f"from weaponry import hit\nBASE = {number}", little_game__ticks=f"tick = {number}")
        code = hotswap.load(folder / "little_game")
        assert (code.module.hit(), code.get("tick")) == (number, number)
        code.unload()
