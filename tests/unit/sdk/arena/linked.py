"""An arena that is linked to a space."""

from pathlib import Path
from typing import Any

from lastgood.arena import Arena
from tests.unit.sdk.fake_cluster import PAGE

PAGES = 64


def made(opened: Any, folder: Path | None = None, **settings: Any) -> Arena:
    path = None if folder is None else str(folder / "arena")
    return Arena(opened, PAGES * PAGE, path=path, tracking="compare", **settings)
