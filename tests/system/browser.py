"""A real browser, driven over its debugging protocol: just enough to open a page, wait for it and click."""

import asyncio
import itertools
import json
import os
import shutil
import signal
import subprocess
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path

import aiohttp

from tests.waiting import until

NAMES = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")
# Without these a browser looks up hosts of its maker at every start.
QUIET = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--remote-debugging-port=0",
)
# Pages that it would load ahead for each tab, at three times the cost of the tab.
LEAN = "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,SpareRendererForSitePerProcess"
WAIT_S = 60
# Returns the middle of an element, and swallows clicks on others until `end` tells whether the element was missed.
AIM = """(selector) => {
  const one = document.querySelector(selector);
  if (!one || one.disabled) return null;
  let missed = true;
  const judge = (event) => {
    if (event.target.closest(selector)) missed = false;
    else if (missed) event.preventDefault(), event.stopPropagation();
  };
  addEventListener("click", judge, true);
  window.aimed = { end: () => (removeEventListener("click", judge, true), missed) };
  one.scrollIntoView();
  const box = one.getBoundingClientRect();
  return [box.x + box.width / 2, box.y + box.height / 2];
}"""


def find():
    """Path of a browser, None where there is none."""
    return next(filter(None, map(shutil.which, NAMES)), None)


@contextmanager
def running(path, folder: Path):
    """Starts a browser with an empty profile in `folder`, and yields its address for `tab`."""
    command = [path, *QUIET, LEAN, f"--user-data-dir={folder}"]
    if os.geteuid() == 0:
        command.append("--no-sandbox")  # its sandbox does not start as root
    with open(folder.with_suffix(".log"), "wb") as log:
        child = subprocess.Popen([*command, "about:blank"], stdout=log, stderr=log, start_new_session=True)
    try:
        told = folder / "DevToolsActivePort"
        until(lambda: told.exists() and len(told.read_text().split()) == 2, "no browser", timeout_s=WAIT_S)
        yield "ws://127.0.0.1:{}{}".format(*told.read_text().split())
    finally:
        os.killpg(child.pid, signal.SIGKILL)  # its helpers too: it was made the leader of a group
        child.wait()


@asynccontextmanager
async def tab(address):
    """Yields a `Page` that shares no storage or cache with earlier ones."""
    async with aiohttp.ClientSession() as http, _connected(http, address) as whole:
        context = await whole.call("Target.createBrowserContext", disposeOnDetach=True)
        target = await whole.call("Target.createTarget", url="about:blank", **context)
        async with _connected(http, f"{address.partition('/browser/')[0]}/page/{target['targetId']}") as page:
            yield page


@asynccontextmanager
async def browser(path, folder: Path):
    """Yields the `Page` of a browser of its own."""
    with ExitStack() as stack:
        address = await asyncio.to_thread(stack.enter_context, running(path, folder))
        async with tab(address) as page:
            yield page


@asynccontextmanager
async def _connected(http, address):
    async with http.ws_connect(address, max_msg_size=64 << 20) as socket:
        page = Page(socket)
        try:
            yield page
        finally:
            await page.close()


class Page:
    """One tab. `problems`: exceptions and errors that the page's scripts had."""

    def __init__(self, socket) -> None:
        self._socket = socket
        self._numbers = itertools.count(1)
        self._waiting = {}
        self.problems = []
        self._reader = asyncio.create_task(self._read())

    async def _read(self):
        async for message in self._socket:
            said = json.loads(message.data)
            if "id" in said:
                self._waiting.pop(said["id"]).set_result(said)
            elif said["method"] == "Runtime.exceptionThrown":
                self.problems.append(said["params"]["exceptionDetails"])
            elif said["method"] == "Log.entryAdded" and said["params"]["entry"]["level"] == "error":
                self.problems.append(said["params"]["entry"])

    async def call(self, method, **params):
        number = next(self._numbers)
        answer = self._waiting[number] = asyncio.get_running_loop().create_future()
        await self._socket.send_json({"id": number, "method": method, "params": params})
        async with asyncio.timeout(WAIT_S):
            said = await answer
        assert "error" not in said, said
        return said["result"]

    async def open(self, url):
        for domain in ("Runtime", "Page", "Log"):
            await self.call(f"{domain}.enable")
        await self.call("Page.navigate", url=url)
        # It answers when the page begins to arrive: elements further down may not be there yet.
        await self.until("location.href !== 'about:blank' && document.readyState === 'complete'")

    async def value(self, expression):
        """What a JavaScript expression gives; promises are waited for."""
        found = await self.call("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in found, found["exceptionDetails"]
        return found["result"].get("value")

    async def until(self, expression):
        """Waits until the expression is truthy in the page; gives its value. It may use elements that come later."""
        tried = f"try {{ {expression} }} catch (error) {{ if (!(error instanceof TypeError)) throw error; null }}"
        try:
            async with asyncio.timeout(WAIT_S):
                while not (found := await self.value(tried)):
                    await asyncio.sleep(0.05)
        except TimeoutError:
            shown = await self.value("`${location.href}\n${document.body.innerText}`")
            raise TimeoutError(f"not in {WAIT_S} s: {expression}\non the page {shown}") from None
        return found

    async def click(self, selector):
        """A click of the mouse in the middle of the first element that fits."""
        async with asyncio.timeout(2 * WAIT_S):
            while True:  # the page may move between aiming and clicking
                x, y = await self.until(f"({AIM})({selector!r})")
                for kind in ("mousePressed", "mouseReleased"):
                    await self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)
                if not await self.value("window.aimed?.end()"):
                    return

    async def click_in_row(self, text, label):
        """Presses the button with that label in the first table row that contains the text."""
        matches = (
            f"button.innerText === {json.dumps(label)} && button.closest('tr').innerText.includes({json.dumps(text)})"
        )
        await self.until(f"[...document.querySelectorAll('tr button')].find(button => {matches}).click() ?? true")

    async def type(self, selector, text):
        """Into the first field that fits, as with a keyboard."""
        await self.click(selector)
        await self.call("Input.insertText", text=text)

    async def press(self, key, code):
        """A key without a text, such as ArrowUp with its code 38, for whatever has the focus."""
        for kind in ("rawKeyDown", "keyUp"):
            await self.call("Input.dispatchKeyEvent", type=kind, key=key, code=key, windowsVirtualKeyCode=code)

    async def screenshot(self):
        """A PNG of the page, as base64."""
        return (await self.call("Page.captureScreenshot", format="png"))["data"]

    async def close(self):
        self._reader.cancel()
        await asyncio.gather(self._reader, return_exceptions=True)
