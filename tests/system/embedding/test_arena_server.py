"""The example arena server on a real cluster: hot updates during play, a kill, and its web page."""

import asyncio

import aiohttp
import pytest

from examples.arena_server.__main__ import UPDATES, Swarm, run_room, run_updates
from tests.system import browser

pytestmark = pytest.mark.cluster
PLAYERS = 12


async def test_server_keeps_players_during_updates_and_its_version_after_a_kill(running, tmp_path):
    with run_room(running.endpoints, tmp_path) as (url, process):
        felt, lost = await run_updates(url, PLAYERS)
        assert lost == 0
        assert {one.version: one.report["live"] for one in felt[1:]} == UPDATES
        async with aiohttp.ClientSession() as http:
            for path, status in (("/update/v9", 404), ("/ws/no", 404), ("/ws/0", 404)):
                async with http.post(url + path) if "update" in path else http.get(url + path) as answer:
                    assert answer.status == status
            async with http.get(url, headers={"Origin": "http://evil.example"}) as answer:
                assert answer.status == 403
            async with http.ws_connect(f"{url}/ws/99") as ws:
                await ws.send_str("[2,0]")
                while (message := await ws.receive()).type is aiohttp.WSMsgType.BINARY:
                    pass
                assert (message.type, ws.close_code) == (aiohttp.WSMsgType.CLOSE, 1008)
        process.kill()
    with run_room(running.endpoints, tmp_path) as (url, _):
        async with aiohttp.ClientSession() as http, http.get(f"{url}/status") as answer:
            assert (await answer.json())["version"] == "v2"


@pytest.mark.slow
async def test_web_page_shows_players_and_triggers_updates(running, tmp_path):
    path = browser.find()
    if path is None:
        pytest.skip("there is no browser here (Debian: apt-get install chromium)")
    (tmp_path / "profile").mkdir()
    with run_room(running.endpoints, tmp_path / "room") as (url, _):
        async with aiohttp.ClientSession() as http, browser.browser(path, tmp_path / "profile") as page:
            swarm = Swarm(url, PLAYERS)
            playing = [asyncio.create_task(swarm.play(http, number)) for number in range(PLAYERS)]
            await page.open(f"{url}/")
            await page.until(f"document.querySelector('#players').textContent === '{PLAYERS}'")
            pixels = "document.querySelector('#field').getContext('2d').getImageData(0, 0, 1000, 1000).data.buffer"
            await page.until(f"new Set(new Uint32Array({pixels})).size > 1")
            await page.click("#v6")
            await page.until("document.querySelector('#events').textContent.includes('v6 failed')")
            await page.click("#v2")
            await page.until("document.querySelector('#version').textContent === 'v2'")
            await page.click("#undo")
            await page.until("document.querySelector('#version').textContent === 'v1'")
            for task in playing:
                task.cancel()
            refused = "409 (Conflict)"  # how v6 ended, as a browser puts it
            assert [one for one in page.problems if refused not in one.get("text", "")] == []
