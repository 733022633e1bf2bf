"""An archive written by released nodes stays readable after an upgrade, a downgrade, and another upgrade."""

import math
import os
import time
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

import pytest

import lastgood.sync
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import change, downgrades, environ_of, releases_since, today
from tests.system.contract_client import get_json, send
from tests.waiting import until

RELEASE: Final = "0.5.0"  # the last one that sampled all states
SIZES: Final = {"small": 1_000, "large": 40_000, "resting-small": 1_000, "resting-large": 40_000}
BUSY: Final = ("small", "large")  # the others are saved only before the first upgrade
EARLIER_S: Final = 2.0  # a time may mean a sample that had ended so long before
LATER_S: Final = 1.0  # and in 0.5.0 one that began so much later


class Save(NamedTuple):
    """A version. It was made between the two times, and was still current at `current_s`."""

    content: bytes
    sent_s: float
    answered_s: float
    current_s: float


class Moment(NamedTuple):
    """A version that a node is asked for, by its number or by a time at which it was current."""

    node: str
    space: str
    lvc: int
    by_time: bool


Answers = dict[Moment, int]  # the version that came back; refused moments are left out


class Game:
    """Saves states, and reads them back from each node's own archive."""

    def __init__(self, cluster: LocalCluster, store: lastgood.sync.Store) -> None:
        self._urls = {node.id: node.http for node in cluster.nodes}
        self._spaces = {name: store.space(name, create=True) for name in SIZES}
        self.saves: dict[str, dict[int, Save]] = {name: {} for name in SIZES}
        for name in SIZES:
            get_json(f"{self._urls['n1']}/v1/spaces/{name}", {"policy": {"undo_bytes": 1}}, "PATCH")

    def play(self, rounds: int, names: tuple[str, ...] = BUSY) -> None:
        for _ in range(rounds):
            for name in names:
                before = self.saves[name].get(len(self.saves[name]))
                piece, sent_s = os.urandom(64 if before else SIZES[name]), time.time()
                lvc = self._spaces[name].write(0, piece).lvc
                content, answered_s = piece + (before.content[64:] if before else b""), time.time()
                self.saves[name][lvc] = Save(content, sent_s, answered_s, answered_s + 0.05)
            time.sleep(0.25)

    def _get(self, node: str, space: str, at: str) -> bytes | None:
        reply = send("GET", f"{self._urls[node]}/v1/spaces/{space}/data?consistency=stale&at={at}", None, None, 60)
        assert reply.status == 200 or reply.code == "outside_window", (node, space, at, reply)
        return reply.content if reply.status == 200 else None

    def moments(self, node: str) -> list[Moment]:
        return [
            Moment(node, name, lvc, by_time) for name in SIZES for lvc in self.saves[name] for by_time in (False, True)
        ]

    def read(self, node: str, *, later_s: float) -> Answers:
        """Asks a node for all moments, and checks each answer. `later_s`: how much too late a state may be."""
        for name, saves in self.saves.items():
            last = saves[len(saves)].content
            until(lambda name=name, last=last: self._get(node, name, "live") == last, f"{node} lacks the last save")
        answers: Answers = {}
        for moment in self.moments(node):
            saves = self.saves[moment.space]
            at_s = saves[moment.lvc].current_s
            at = f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%dT%H:%M:%S.%f}"[:-3] + "Z"
            content = self._get(node, moment.space, at if moment.by_time else f"lvc:{moment.lvc}")
            if content is None:
                continue
            lvc = next((lvc for lvc, save in saves.items() if save.content == content), None if content else 0)
            assert lvc is not None, f"{moment}: a state that was never saved"
            assert moment.by_time or lvc == moment.lvc, f"{moment}: version {lvc}"
            began_s = saves[lvc].sent_s if lvc else 0
            ended_s = saves[lvc + 1].answered_s if lvc + 1 in saves else math.inf
            assert began_s - later_s <= at_s <= ended_s + EARLIER_S, f"{moment}: version {lvc}"
            answers[moment] = lvc
        return answers

    def archived(self, answers: Answers) -> Answers:
        """Leaves out the last two versions. The undo window has them, and 0.5.0 may never sample them."""
        return {moment: lvc for moment, lvc in answers.items() if moment.lvc < len(self.saves[moment.space]) - 1}


def check_kept(game: Game, before: Answers, after: Answers) -> None:
    """Each moment is answered as before, or more exactly. One that was answered with a later state is now answered
    with the sample before it, unless that is too old."""
    for moment, lvc in before.items():
        saves = game.saves[moment.space]
        if lvc <= moment.lvc:
            assert lvc <= after.get(moment, -1) <= moment.lvc, f"{moment} was version {lvc}, is {after.get(moment)}"
            continue
        sampled = [one for one in range(1, moment.lvc + 1) if moment._replace(lvc=one, by_time=False) in before]
        if sampled and saves[lvc].answered_s - saves[sampled[-1]].sent_s <= EARLIER_S:
            assert sampled[-1] <= after.get(moment, -1), f"{moment} was version {lvc}, is {after.get(moment)}"
        assert after.get(moment, -1) <= moment.lvc, f"{moment} is still a later version"


def fill(game: Game, old: LocalCluster) -> dict[str, Answers] | None:
    """Adds saves and gaps to the archives of 0.5.0. Returns each node's answers once they have all kinds of moments:
    the clock decides what that release samples."""
    for node, rounds in (("n2", 4), ("n3", 8)):  # 0.5.0 answers the last second of a gap with a later state
        game.play(5, tuple(SIZES))
        old.pause(node)
        game.play(rounds, tuple(SIZES))
        old.resume(node)
    game.play(5, tuple(SIZES))
    found = {node: game.archived(game.read(node, later_s=LATER_S)) for node in old.ids}
    has_later = any(lvc > moment.lvc for answers in found.values() for moment, lvc in answers.items())
    fewest = min(
        sum((one.space, one.by_time) == (name, by_time) for one in found[node])
        for node, name, by_time in product(old.ids, SIZES, (False, True))
    )
    return found if has_later and fewest >= 3 else None


@pytest.mark.cluster
@pytest.mark.parametrize("release", releases_since("0.12.0"))
def test_every_change_survives_upgrade_and_downgrade(release: str, tmp_path: Path) -> None:
    """Since 0.6.0 the archive keeps every change, so both releases must return each version exactly."""
    settings = {"level_max": downgrades()[release][0]}
    created = LocalCluster.create(tmp_path / "c", nodes=1, settings=settings, env=environ_of(release))
    with created.up() as old, today(old) as new, lastgood.sync.connect(old.endpoints) as store:
        game = Game(old, store)
        game.play(3, tuple(SIZES))
        for cluster in (new, old, new):
            change(cluster, "n1")
            game.play(3)
            assert game.read("n1", later_s=0) == {moment: moment.lvc for moment in game.moments("n1")}
