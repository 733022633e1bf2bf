"""Regenerates the screenshots in docs/images by playing an incident and a chaos scenario on temporary clusters.

python -m tests.system.console_pictures [FOLDER]
"""

import asyncio
import base64
import io
import subprocess
import sys
import tempfile
from pathlib import Path

from PIL import Image

from lastgood_server.tools.local import LocalCluster
from tests.system import bad_deploy, browser

FOLDER = Path(__file__).resolve().parents[2] / "docs" / "images"
COLOURS = 256  # enough for a page without photos, in a third of the bytes
CONSOLE_SIZE = (1440, 910)
REPORT_SIZE = (1100, 1150)
PAUSE_S = 1.3  # between batches of saves, so that the incident fills most of the start page's ten minutes


async def open_page(page, url, size):
    await page.call(
        "Emulation.setDeviceMetricsOverride", width=size[0], height=size[1], deviceScaleFactor=1, mobile=False
    )
    await page.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": "light"}])
    await page.call("Emulation.setScrollbarsHidden", hidden=True)
    await page.open(url)


async def save_picture(page, file):
    picture = Image.open(io.BytesIO(base64.b64decode(await page.screenshot()))).convert("RGB")
    picture.quantize(COLOURS, Image.Quantize.MEDIANCUT, dither=Image.Dither.NONE).save(file, optimize=True)
    print(file, file.stat().st_size, "bytes")


async def take_console(page, scratch, file):
    with LocalCluster.create(scratch / "cluster").up() as cluster:
        await bad_deploy.play(cluster.endpoints[0], good_turns=16, pause_s=PAUSE_S)
        await open_page(page, f"{cluster.endpoints[0]}/ui/", CONSOLE_SIZE)
        await page.click_in_row(bad_deploy.FAULTY, "Find unusual changes")
        await page.until("!!document.querySelector('#unusual td')")
        await asyncio.sleep(1)  # for scrolling
        await page.until("document.querySelector('.live:not(.off)') && true")
        await save_picture(page, file)


async def take_chaos_report(page, scratch, file):
    result = scratch / "chaos"
    for arguments in (["run", "partition-leader", "--seed", "7", "--result", result], ["report", result]):
        command = [Path(sys.executable).with_name("lastgood"), "chaos", *arguments]
        await asyncio.to_thread(subprocess.run, command, check=True)
    await open_page(page, (result / "report.html").as_uri(), REPORT_SIZE)
    await save_picture(page, file)


async def main(folder):
    with tempfile.TemporaryDirectory() as scratch:
        for name, take in (("console", take_console), ("chaos-report", take_chaos_report)):
            (profile := Path(scratch) / name).mkdir()
            async with browser.browser(browser.find(), profile) as page:
                await take(page, Path(scratch), folder / f"{name}.png")


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]) if len(sys.argv) > 1 else FOLDER))
