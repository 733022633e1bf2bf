"""Keeps devices as their twins say: `python twins.py ENDPOINTS FOLDER`

The space `twin-ID` holds the configuration that a device is to have. Here a device is a file in the folder.
"""

import asyncio
import json
import sys
from pathlib import Path

import lastgood


async def configure(device: Path, configuration: object) -> None:
    """In place of a message to the device."""
    device.with_suffix(".new").write_text(json.dumps(configuration))
    device.with_suffix(".new").rename(device)


async def wanted(store: lastgood.Store, twin: str) -> object:
    """The newest configuration, None where there is none."""
    while True:
        try:
            return await (await store.space(twin)).load(default=None)
        except lastgood.NotFound:
            return None
        except lastgood.LastgoodError:  # no node answers
            await asyncio.sleep(0.5)


async def main(endpoints: str, folder: str) -> None:
    async with lastgood.connect(endpoints) as store:
        async for twin in store.watch("twin-"):  # yields every existing space, then each change or rollback
            await configure(Path(folder, twin.name.removeprefix("twin-")), await wanted(store, twin.name))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
