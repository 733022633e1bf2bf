"""Failed versions leave no changes, even if the game or the leader is killed during or outside a probation."""

import multiprocessing
import random
from collections.abc import Callable
from pathlib import Path

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.system import host_child

pytestmark = pytest.mark.cluster
NODES = 3
CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload([host_child.__name__])
MOMENTS = [("probation", 90), ("live", 100), ("probation", 90), ("switching", 1), ("confirming", 1), ("probation", 90)]
"""In which phase, and at most after how many ticks of it."""


class Game:
    """One game after the other in a space, each killed in its time."""

    def __init__(self, cluster: LocalCluster, space: str, folder: Path, *, arena: bool) -> None:
        self.arguments = (cluster.endpoints, space, folder, arena)
        self.saved = self.last = 0
        """Turns that a good version has played: in the cluster for sure, and told of."""
        host_child.write(folder, arena=arena)

    def run(self, phase: str, ticks: int, then: Callable[[], bool] = lambda: True) -> None:
        """Plays until `ticks` ticks of `phase` were made and `then()` holds, is killed, and looks at what is left."""
        listen, told = CONTEXT.Pipe(duplex=False)
        child = CONTEXT.Process(target=host_child.serve, args=(*self.arguments, told))
        child.start()
        told.close()
        _, began = listen.recv()
        assert began["bad"] == 0 and self.saved <= began["turn"] <= self.last + 1, (began, self.saved, self.last)
        self.last, killed = began["turn"], False
        try:
            while True:
                now, state = listen.recv()
                self.last = self.last if state["bad"] else state["turn"]
                ticks -= now == phase
                if ticks <= 0 and not killed and then():
                    child.kill()
                    killed = True
        except EOFError:
            assert killed, "the child ended by itself"
        child.join()


@pytest.mark.slow
@pytest.mark.parametrize("arena", [False, True], ids=["room", "arena"])
def test_failed_versions_leave_no_changes_after_random_kills(
    running: LocalCluster, tmp_path: Path, arena: bool
) -> None:
    chance = random.Random(3)
    with lastgood.sync.connect(running.endpoints) as store:
        name = f"killed-{arena}"
        game = Game(running, name, tmp_path, arena=arena)

        def look() -> dict[str, int]:
            space = store.space(name)  # waits for the end of an update whose process has died
            return host_child.shown(space.read() if arena else space.load())

        def judge() -> None:
            opened = {one.id for one in store.updates()}  # one more may be on its way, in which nothing is written
            state = look()
            assert state["bad"] == 0 and game.saved <= state["turn"] <= game.last + 1, (state, game.saved, game.last)
            still = {one.id for one in store.updates() if one.state == "open"}
            assert not opened & still, "what is loaded does not go back later"
            game.saved = state["turn"]

        for phase, ticks_max in MOMENTS:
            game.run(phase, chance.randint((ticks_max + 1) // 2, ticks_max))
            judge()
        assert game.saved > 0

        killed: list[tuple[str, int]] = []

        def leader_dies() -> bool:
            """True once the game has saved under the next leader what it has played since."""
            if not killed:
                killed.append((running.leader() or running.ids[0], game.last))
                running.kill(killed[0][0])
            return look()["turn"] > killed[0][1]

        game.run("probation", 20, leader_dies)
        judge()
        running.restart(killed[0][0])
        running.wait_ready()
