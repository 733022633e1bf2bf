"""The counts behind the console's chart of changes."""

import json
from collections.abc import Callable
from urllib.request import urlopen

import lastgood
from lastgood_server.tools.local import LocalCluster


def test_changes_right_after_a_restart_are_counted_but_replayed_ones_are_not(
    started: Callable[[], LocalCluster],
) -> None:
    def write(count: int) -> None:
        with lastgood.sync.connect(cluster.endpoints) as store:
            cave = store.space("cave", create=True)
            for number in range(count):
                cave.write(0, bytes([number + 1]))

    cluster = started()
    write(5)
    cluster.kill("n1")
    cluster.start()
    cluster.wait_ready()
    write(3)
    with urlopen(f"{cluster.endpoints[0]}/v1/samples") as response:
        assert sum(sample["changes"] for sample in json.load(response)["samples"]) == 3
