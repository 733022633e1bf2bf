"""The pictures of the web console in docs/images, made anew: a game whose update goes wrong, on a cluster of its own.

python -m tests.system.console_pictures [FOLDER]
"""

from __future__ import annotations

import asyncio
import base64
import io
import random
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from PIL import Image

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.system import browser

FOLDER = Path(__file__).resolve().parents[2] / "docs" / "images"
COLOURS = 256  # enough for a page without photos, in a third of the bytes
WIDE, PHONE = (1440, 800), (390, 760)


def play(endpoint):
    """Some twenty seconds of a game; gives the id of the last good snapshot."""
    chance = random.Random(7)
    state = {"season": "winter", "players": {name: {"gold": 120, "level": 3} for name in ("ann", "ben", "cleo", "dan")}}
    state["tiles"] = [chance.randrange(1 << 16) for _ in range(40_000)]  # pages that stay clean

    @contextmanager
    def deployed(version):
        with lastgood.sync.connect(endpoint, program=f"game {version}") as store:
            yield store.space("world", create=True)

    def rounds(world, many, least=1, most=5):
        now = world.load(default=state)
        for _ in range(many):
            now["players"][chance.choice(list(now["players"]))]["gold"] += chance.randint(least, most)
            world.save(now)
            time.sleep(0.25 * chance.random())

    with deployed("2.3.0") as world:
        rounds(world, 30)
        world.snapshot("v2.3.0")
        rounds(world, 30)
    with deployed("2.4.0") as world, suppress(PermissionError), world.guard("v2.4.0", deadline_s=60):
        rounds(world, 20)
        raise PermissionError("nobody can log in")
    with deployed("2.4.1") as world:
        rounds(world, 20)
        good = world.snapshot("v2.4.1")
    with deployed("2.5.0") as world:
        rounds(world, 25, -90, -50)
    return good.id


async def take(page, url, file, size, scheme):
    await page.call(
        "Emulation.setDeviceMetricsOverride", width=size[0], height=size[1], deviceScaleFactor=1, mobile=size == PHONE
    )
    await page.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
    await page.open(url)
    await page.until("document.querySelector('.changes td') && document.querySelector('.tree .leaf') && true")
    await page.until("document.querySelector('.live:not(.off)') && true")
    picture = Image.open(io.BytesIO(base64.b64decode(await page.screenshot()))).convert("RGB")
    picture.quantize(COLOURS, dither=Image.Dither.NONE).save(file, optimize=True)
    print(file, file.stat().st_size, "bytes")


async def main(folder):
    with tempfile.TemporaryDirectory() as scratch:
        cluster = LocalCluster.create(Path(scratch) / "cluster")
        cluster.start()
        try:
            cluster.wait_ready(timeout_s=60)
            url = f"{cluster.endpoints[0]}/ui/#/spaces/world?at={play(cluster.endpoints[0])}"
            for name, size, scheme in (("console", WIDE, "light"), ("console-phone", PHONE, "dark")):
                (profile := Path(scratch) / name).mkdir()
                async with browser.browser(browser.find(), profile) as page:
                    await take(page, url, folder / f"{name}.png", size, scheme)
        finally:
            cluster.stop()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]) if len(sys.argv) > 1 else FOLDER))
