"""A full archive retains every change around a deploy, within a limited share of its capacity."""

from functools import partial

import pytest

from lastgood.api.operation import Author
from lastgood_server.cluster.answer import rfc3339
from lastgood_server.node.archive import deploys
from lastgood_server.node.archive.deploys import Program, deploy_periods
from lastgood_server.node.archive.retention_tiers import DAY_MS, DEFAULT_DETAIL_RETENTION_MS, MINUTE_MS
from lastgood_server.node.log.commands import Tx
from tests.unit.cluster.archive import members as members_module
from tests.unit.cluster.archive.members import COMPLETE, DAY_S, ROOMS, WORLD

CAPACITY_BYTES = 4 << 20
FILLER = {"filler": 100_000}


class Service:
    """A program that saves to a cluster with small archives."""

    def __init__(self, cluster_of, monkeypatch, sizes=ROOMS, **options):
        self._monkeypatch = monkeypatch
        self.sizes = sizes
        self.deploy("game 1.0")
        self.members = cluster_of(sizes | FILLER, **{"count": 1, "changes_ms": DEFAULT_DETAIL_RETENTION_MS} | options)
        self.member = self.members.all[0]
        for member in self.members.all:
            member.archivist._bytes_max = CAPACITY_BYTES

    def deploy(self, program):
        self._monkeypatch.setattr(members_module, "AUTHORS", [Author(None, program, "::1")])

    async def play(self, minutes, nbytes=40):
        """Saves each space three times within a second every five minutes. Returns the times of the middle saves."""
        times_ms = []
        for _ in range(minutes // 5):
            for _ in range(3):
                for name, size in self.sizes.items():
                    self.members.change(Tx(name, [(0, self.members.rng.randbytes(min(size, nbytes)))]))
                for member in self.members.all:
                    member.rig.now_ms += 100
            times_ms.append(self.members.wall_ms - 150)
            await self.members.wait(0)
            await self.members.wait(299)
        return times_ms

    async def play_deploy(self, program, nbytes=40):
        """Returns times within the protected period, which only individual changes can answer."""
        times_ms = await self.play(10, nbytes)
        self.deploy(program)
        return times_ms + await self.play(30, nbytes)

    async def overflow(self):
        """Writes more than the archive can hold."""
        for _ in range(50):
            self.members.change(Tx("filler", [(0, self.members.rng.randbytes(100_000))]))
            await self.members.wait(20)
        await self.members.wait(60)

    async def retained(self, times_ms, member=None):
        return {await (member or self.member).has(name, at_ms) for name in self.sizes for at_ms in times_ms}

    def listed(self, member=None):
        return [period.programs for period in (member or self.member).archivist.status().deploys]


@pytest.fixture
def service_of(cluster_of, monkeypatch):
    return partial(Service, cluster_of, monkeypatch)


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["chess 1.0", "chess 1.1", "shop 1.0"], ["chess 1.1"]),
        (["chess", "chess/2.3 (linux)", "chess abcdef"], ["chess/2.3 (linux)", "chess abcdef"]),
        (["match server 1", "match maker 1", "match maker v2"], ["match maker v2"]),
        (["worker-1", "worker-2", "s3sync", "s3copy"], []),
        (["lastgood", "lastgood 0.9.0", "web console", "web 1.0", "Mozilla/5.0 A", "Mozilla/5.0 B", ""], []),
    ],
)
async def test_only_a_new_version_of_a_known_program_is_a_deploy(service_of, names, expected):
    service = service_of({})
    for name in names:
        service.deploy(name)
        service.members.change(Tx("filler", [(0, b"x")]))
        await service.members.wait(3_600)
    assert service.listed() == [[name] for name in reversed(expected)]


def test_overlapping_periods_are_merged():
    minutes = [0, 100, 140, 181]
    programs = [Program(f"game {minute}", minute * MINUTE_MS, DAY_MS) for minute in minutes]
    periods = deploy_periods(programs)
    assert [(period.since_ms / MINUTE_MS, period.until_ms / MINUTE_MS) for period in periods] == [(90, 170), (171, 211)]


@pytest.mark.slow
async def test_changes_around_a_deploy_are_thinned_only_when_they_expire(service_of):
    service = service_of()
    before_ms = await service.play(20)
    during_ms = await service.play_deploy("game 1.1")
    after_ms = (await service.play(15))[1:]
    await service.overflow()
    await service.member.stop()
    service.member.open()
    service.member.archivist._bytes_max = CAPACITY_BYTES
    await service.members.wait(6 * DAY_S)
    await service.overflow()
    assert await service.retained(during_ms) == {True}
    assert await service.retained(before_ms + after_ms) == {False}
    assert service.listed() == [["game 1.1"]]
    assert await service.member.archivist.passes.verify() == []
    await service.members.wait(DAY_S)
    assert await service.retained(during_ms) == {False}
    assert (service.listed(), service.member.archive.changes.opened.protected_bytes) == ([], 0)


async def test_changes_of_a_large_space_outlive_its_samples_of_each_minute(service_of):
    service = service_of(WORLD, changes_ms=14 * DAY_MS)
    service.member.archivist._bytes_max = 5 << 20
    await service.play(5)
    during_ms = await service.play_deploy("game 1.1")
    await service.play(90)
    await service.members.wait(8 * DAY_S)
    await service.overflow()
    assert service.member.archive.changes.opened.protected_bytes > 0
    assert await service.retained(during_ms) == {True}


@pytest.mark.slow
async def test_newest_deploys_share_a_quarter_of_the_archive(service_of):
    service = service_of({"room": 30_000})
    await service.play(5)
    times_ms = []
    for version in (1, 2, 3):  # the changes of each period occupy about 18% of the archive
        times_ms.append(await service.play_deploy(f"game 1.{version}", nbytes=28_000))
        await service.members.wait(7_200)
    await service.members.wait(2 * DAY_S)
    await service.overflow()
    assert CAPACITY_BYTES / 6 < service.member.archive.changes.opened.protected_bytes <= CAPACITY_BYTES / 4
    oldest_ms, middle_ms, newest_ms = times_ms
    assert (await service.retained(oldest_ms), await service.retained(newest_ms)) == ({False}, {True})
    assert ["game 1.1"] not in service.listed()
    listed_since = service.member.archivist.status().deploys[-1].since
    listed_ms = [at_ms for at_ms in middle_ms + newest_ms if rfc3339(at_ms) >= listed_since]
    assert await service.retained(listed_ms) == {True}


async def protected_deploy(service):
    await service.play(5)
    during_ms = await service.play_deploy("game 1.1")
    await service.play(15)
    await service.members.wait(2 * DAY_S)
    await service.overflow()
    return during_ms


async def test_deploy_yields_to_a_short_disk(service_of):
    service = service_of(total_bytes=100 << 20)
    during_ms = await protected_deploy(service)
    assert await service.retained(during_ms) == {True}
    service.member.disk.free_bytes = 1 << 20
    await service.members.wait(1)
    assert (await service.retained(during_ms), service.listed()) == ({False}, [])


async def test_deploy_yields_to_the_maximum_age(service_of):
    service = service_of(age_ms_max=3 * DAY_MS)
    during_ms = await protected_deploy(service)
    assert await service.retained(during_ms) == {True}
    await service.members.wait(DAY_S + 3_600)
    assert (await service.retained(during_ms), service.listed()) == ({False}, [])
    assert service.member.archive.changes.opened.protected_bytes == 0


@pytest.mark.slow
async def test_new_member_receives_a_deploy_from_the_member_that_still_has_it(service_of):
    service = service_of(count=3, total_bytes=100 << 20)
    during_ms = await protected_deploy(service)
    short, _, new = service.members.all
    short.disk.free_bytes = 1 << 20
    await service.members.wait(1)
    short.disk.free_bytes = 100 << 20
    await new.replace()
    new.archivist._bytes_max = 2 * CAPACITY_BYTES
    assert await service.members.fill() == COMPLETE
    new.archivist._bytes_max = CAPACITY_BYTES
    await service.overflow()
    assert await service.retained(during_ms, new) == {True}
    assert [service.listed(member) for member in (short, new)] == [[], [["game 1.1"]]]


async def test_least_recently_active_programs_are_forgotten(service_of, monkeypatch):
    monkeypatch.setattr(deploys, "PROGRAMS_MAX", 3)
    service = service_of({})
    for version in range(5):
        service.deploy(f"shop {version}")
        service.members.change(Tx("filler", [(0, b"x")]))
        await service.members.wait(60)
    stored_names = service.member.archive.changes.opened.execute("SELECT name FROM program").fetchall()
    assert stored_names == [("shop 2",), ("shop 3",), ("shop 4",)]
