"""The SDK of release 0.13.0 refuses a codec's state that has named zones, and reads it again once they are removed."""

import os
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import lastgood.sync
from lastgood import testing
from tests.compat.releases import LAST, environ_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
RULES = """
import dataclasses, datetime, lastgood
@dataclasses.dataclass
class Farm:
    gold: int = 0
    harvest: datetime.datetime | None = None
CODEC = lastgood.%s(Farm, version=2)
def new_state(): return Farm()
def tick(state): pass
"""
RELEASED_PROGRAM = """
import sys, lastgood.sync
from lastgood import hotswap
code = hotswap.load(sys.argv[3])
codec, default = code.module.CODEC, code.module.Farm()
def host():
    with hotswap.ThreadHost(code, room=room) as host:
        return host.state.gold
with lastgood.sync.connect(sys.argv[1]) as store:
    room = store.space(sys.argv[2])
    for read in (
        lambda: room.load(codec, default=default).gold,
        lambda: room.change(lambda farm: None, codec, default=default).gold,
        lambda: room.change(lambda farm: None, default={"gold": 0})["gold"],
        host,
    ):
        try:
            print(read())
        except lastgood.MementoError:
            print("refused")
"""


@dataclass
class Farm:
    gold: int = 0
    harvest: datetime | None = None


@pytest.mark.parametrize("codec_class", [lastgood.StructCodec, lastgood.JsonCodec])
def test_release_refuses_zones_until_they_are_converted(
    lastgood_cluster: testing.TestCluster, tmp_path: Path, codec_class: Any
) -> None:
    endpoint, name = lastgood_cluster.endpoints[0], f"zones-{codec_class.__name__.lower()}"
    rules = tmp_path / "rules.py"
    rules.write_text(RULES % codec_class.__name__)

    def read_with_release() -> list[str]:
        command = [sys.executable, "-P", "-c", RELEASED_PROGRAM, endpoint, name, str(rules)]
        return subprocess.check_output(command, env=os.environ | environ_of(LAST), text=True).split()

    def to_utc(farm: Any) -> None:
        farm.harvest = farm.harvest.astimezone(UTC)

    codec = codec_class(Farm, version=2)
    with lastgood.sync.connect(endpoint) as store:
        room = store.space(name, create=True)
        room.save(codec.pack(Farm(5, datetime(2027, 3, 27, tzinfo=ZoneInfo("Europe/Berlin")))))
        assert read_with_release() == ["refused"] * 4
        room.change(to_utc, codec)
        assert read_with_release() == ["5"] * 4
