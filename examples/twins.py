"""Keeps devices in sync with their digital twins: `python twins.py ENDPOINTS DIRECTORY`

The space `twin-ID` holds the desired configuration of a device. Here, each device is a file in the directory.
"""

import asyncio
import json
import sys
from pathlib import Path

import lastgood


async def configure(device: Path, configuration: object) -> None:
    """Writes the device's file. A real gateway would send a message to the device."""
    device.with_suffix(".new").write_text(json.dumps(configuration))
    device.with_suffix(".new").rename(device)


async def load_configuration(store: lastgood.Store, twin: str) -> object:
    """Returns the latest configuration, or None if there is none."""
    while True:
        try:
            space = await store.space(twin)
            return await space.load(default=None)
        except lastgood.NotFound:
            return None
        except lastgood.LastgoodError:  # the cluster is unavailable
            await asyncio.sleep(0.5)


async def main(endpoints: str, directory: str) -> None:
    async with lastgood.connect(endpoints) as store:
        async for twin in store.watch("twin-"):  # yields every existing space, then each change or rollback
            configuration = await load_configuration(store, twin.name)
            await configure(Path(directory, twin.name.removeprefix("twin-")), configuration)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
