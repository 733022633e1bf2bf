"""The current client repairs states on released nodes. In 0.5.0, the log of a state cannot end at a version.

No released node can reduce the steps to some fields, so the client falls back to whole steps.
"""

from pathlib import Path

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import environ_of, releases_since
from tests.tiers import slow_except_ends


@pytest.mark.cluster
@pytest.mark.parametrize("release", slow_except_ends(releases_since("0.5.0")))
def test_repair_with_steps_and_its_undo_work_on_released_nodes(release: str, tmp_path: Path) -> None:
    made = LocalCluster.create(tmp_path / "c", nodes=1, env=environ_of(release))
    with made.up() as old, lastgood.sync.connect(old.endpoints) as store:
        room = store.space("room", create=True)
        for gold in (1, 2, 3, 3, 4, 5):
            room.save({"gold": gold})

        def mend(case):
            return case["now"] | {"seen": [[step["state"]["gold"], step["saves"]] for step in case["steps"]]}

        store.repair("old", mend, names=[room], since="lvc:2", until="lvc:5", steps=True, step_fields="gold")
        assert room.load() == {"gold": 5, "seen": [[3, 1], [4, 2]]}
        store.undo_repair("old")
        assert room.load() == {"gold": 5}

        def overtaken(case):  # often enough for a pause, which these nodes do not support
            if case["now"]["gold"] < 11:
                room.save({"gold": case["now"]["gold"] + 1})
            return {"gold": -case["now"]["gold"]}

        assert store.repair("busy", overtaken, names=[room], since="lvc:2").left == {}
        assert room.load() == {"gold": -11}
