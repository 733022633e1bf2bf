"""The arena files, hosted rooms, backups and archives of each release are read. See record_files.py."""

import hashlib
from pathlib import Path

import pytest

import lastgood
from lastgood import hotswap, testing
from lastgood.arena import Arena
from lastgood_server.tools.local import LocalCluster
from tests import tars
from tests.compat.record_files import ARENA_BYTES, BACKED_UP_TURNS, HOST_CASES, MIGRATE, RULES
from tests.compat.releases import RECORDS, releases_since
from tests.compat.stored import node_command_at, read_facts, unpacked
from tests.system.backed_up_game import Game
from tests.system.contract_client import get
from tests.system.users import User
from tests.tiers import slow_except, slow_except_ends

FILE = "files.tar.xz"


@pytest.mark.parametrize("release", releases_since("0.5.0"))
def test_arena_file_is_recovered(release: str, tmp_path: Path) -> None:
    tars.unpack(RECORDS[release] / FILE, tmp_path)
    for value in (5, 6):
        with Arena(None, ARENA_BYTES, path=str(tmp_path / "arena"), ring=2) as arena:
            assert arena.recovered is not None and arena.memory[0] == value
            arena.memory[0] += 1
            arena.snapshot()


@pytest.mark.cluster
@pytest.mark.parametrize("release", slow_except_ends(releases_since("0.2.0")))
def test_host_continues_and_migrates_a_room(
    release: str, lastgood_cluster: testing.TestCluster, tmp_path: Path
) -> None:
    tars.unpack(RECORDS[release] / FILE, tmp_path)
    with lastgood.sync.connect(lastgood_cluster.endpoints) as store:
        for typed, length in HOST_CASES:
            for version, gold in ((1, 19), (2, 1801)):
                room = store.space(f"hosted-{release}-{typed}-{length}-{version}", create=True)
                room.write(0, (tmp_path / "hosts" / f"{typed}-{length}").read_bytes())
                rules = tmp_path / f"rules_{typed}_{length}_{version}.py"
                rules.write_text(RULES.format(version=version, typed=typed, length=length) + MIGRATE * (version > 1))
                with hotswap.ThreadHost(hotswap.load(rules), room=room) as host:
                    host.tick()
                assert room.load() == {"gold": gold, "chat": "x" * length}, room.name


@pytest.mark.cluster
@pytest.mark.parametrize("release", slow_except(["0.6.0"], releases_since("0.2.0")))
def test_backup_repository_is_restored_and_continued(release: str, tmp_path: Path) -> None:
    tars.unpack(RECORDS[release] / FILE, tmp_path)
    (tmp_path / "backups").rename(tmp_path / "repo")
    rooms = range(len(BACKED_UP_TURNS))
    with LocalCluster.create(tmp_path / "new", nodes=1).up() as cluster:
        game = Game(User(cluster, tmp_path))
        game.prefix = "room-"
        game.backup("verify")
        game.backup("restore", "--all")
        assert game.turns(rooms) == BACKED_UP_TURNS

        game.play(4, rooms)
        game.back_up("--keep-last", 2)
        game.play(5, rooms)
        game.backup("verify")
        game.backup("restore", "--all", "--replace")
        assert game.turns(rooms) == [4] * len(rooms)


@pytest.mark.cluster
@pytest.mark.parametrize("release", slow_except(["0.6.0"], releases_since("0.6.0")))
def test_every_archived_version_is_read(release: str, tmp_path: Path) -> None:
    facts = read_facts(RECORDS[release], FILE)
    command = node_command_at(facts["stopped_at"] + 3_600)
    with unpacked(RECORDS[release] / FILE, tmp_path, command=command) as cluster, cluster.up():
        for name, versions in facts["versions"].items():
            for lvc, digest in versions.items():
                status, content = get(f"{cluster.endpoints[0]}/v1/spaces/{name}/data?at=lvc:{lvc}")
                assert (status, hashlib.sha256(content).hexdigest()) == (200, digest), (name, lvc)
