"""Regenerates the screenshots in docs/images by playing an incident on a temporary cluster.

python -m tests.system.console_pictures [FOLDER]
"""

from __future__ import annotations

import asyncio
import base64
import io
import sys
import tempfile
from pathlib import Path

from PIL import Image

from lastgood_server.tools.local import LocalCluster
from tests.system import bad_deploy, browser

FOLDER = Path(__file__).resolve().parents[2] / "docs" / "images"
COLOURS = 256  # enough for a page without photos, in a third of the bytes
WIDE, PHONE = (1440, 884), (390, 760)
PAUSE_S = 1.3  # between batches of saves, so that the incident fills most of the start page's ten minutes


async def take(page, url, file, size, scheme):
    await page.call(
        "Emulation.setDeviceMetricsOverride", width=size[0], height=size[1], deviceScaleFactor=1, mobile=size == PHONE
    )
    await page.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
    await page.call("Emulation.setScrollbarsHidden", hidden=True)
    await page.open(url)
    await page.click_in_row(bad_deploy.FAULTY, "Find unusual changes")
    await page.until("!!document.querySelector('#unusual td')")
    await asyncio.sleep(1)  # for scrolling
    await page.until("document.querySelector('.live:not(.off)') && true")
    picture = Image.open(io.BytesIO(base64.b64decode(await page.screenshot()))).convert("RGB")
    picture.quantize(COLOURS, Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE).save(file, optimize=True)
    print(file, file.stat().st_size, "bytes")


async def main(folder):
    with tempfile.TemporaryDirectory() as scratch:
        cluster = LocalCluster.create(Path(scratch) / "cluster")
        cluster.start()
        try:
            cluster.wait_ready(timeout_s=60)
            await bad_deploy.play(cluster.endpoints[0], good_turns=16, pause_s=PAUSE_S)
            url = f"{cluster.endpoints[0]}/ui/"
            for name, size, scheme in (("console", WIDE, "light"), ("console-phone", PHONE, "dark")):
                (profile := Path(scratch) / name).mkdir()
                async with browser.browser(browser.find(), profile) as page:
                    await take(page, url, folder / f"{name}.png", size, scheme)
        finally:
            cluster.stop()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]) if len(sys.argv) > 1 else FOLDER))
