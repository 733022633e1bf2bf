"""The rate limit and the logging of the background scrub."""

import asyncio
import errno
import io
import json
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from lastgood_server.cluster.integrity.scrubber import Scrubber
from lastgood_server.cluster.telemetry import logs as log
from lastgood_server.node.checkpoint.scrub import ScrubReport, ScrubStep, Steps, journal_steps
from lastgood_server.wal.disk import RealDisk
from lastgood_server.wal.journal import JournalConfig, RaftJournal
from tests.waiting import eventually


async def test_clean_passes_are_logged_daily_and_damage_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    now, rotten, written = [0.0], [0], io.StringIO()
    monkeypatch.setattr(log._sink, "stream", written)

    def plan_pass(report: ScrubReport) -> list[Steps]:
        report.pages_rotten = rotten[0]
        return []

    with ThreadPoolExecutor(1) as pool:
        scrubber = Scrubber(
            plan_pass=plan_pass,
            pool=pool,
            post=lambda call: call(),
            now=lambda: now[0],
            bytes_per_s=0,
            pause_s=0,
            on_pass=lambda report: None,
        )
        for at, found in ((0, 0), (60, 0), (120, 2), (180, 0), (86_400, 0), (86_530, 0)):
            now[0], rotten[0] = at, found
            await scrubber.scrub(0)
    lines = [json.loads(line) for line in written.getvalue().splitlines()]
    assert [(line["passes"], line["pages_rotten"]) for line in lines] == [(1, 0), (3, 2), (6, 0)]


HOURS = 24


async def test_requested_pass_lifts_the_rate_limit_of_the_running_pass():
    read = []

    def plan_pass(report):
        def finish(_):
            report.row_bytes += 1
            read.append(report)

        return [iter([ScrubStep(lambda: None, finish)] * HOURS)]

    with ThreadPoolExecutor(1) as pool:
        loop = asyncio.get_running_loop()
        scrubber = Scrubber(
            plan_pass=plan_pass,
            pool=pool,
            post=loop.call_soon_threadsafe,
            now=loop.time,
            bytes_per_s=0,
            pause_s=0,
            on_pass=lambda report: None,
        )
        slow = asyncio.create_task(scrubber.scrub(1 / 3600))  # a byte an hour
        while not read:
            await asyncio.sleep(0)
        report = await scrubber.scrub(0)
        assert slow.done() and (report.nbytes, len(read)) == (HOURS, 2 * HOURS)


@pytest.mark.parametrize(
    ("counts", "seconds"),
    [({"page_bytes": 1 << 20}, 1), ({"rows": 640, "row_bytes": 1 << 20}, 11), ({"undo_records": 64}, 1)],
)
async def test_rate_limit_counts_each_small_read(monkeypatch, counts, seconds):
    waited = []

    async def wait_for(hurry, timeout):
        hurry.close()
        waited.append(timeout)

    monkeypatch.setattr(asyncio, "wait_for", wait_for)
    with ThreadPoolExecutor(1) as pool:
        scrubber = Scrubber(
            plan_pass=lambda report: [iter([ScrubStep(lambda: counts, vars(report).update)])],
            pool=pool,
            post=asyncio.get_running_loop().call_soon_threadsafe,
            now=lambda: 0.0,
            bytes_per_s=0,
            pause_s=0,
            on_pass=lambda report: None,
        )
        await scrubber.scrub(1 << 20)
    assert waited == [seconds]


@pytest.mark.parametrize(("code", "is_corrupt"), [(errno.EIO, True), (errno.ENOMEM, False), (errno.ETIMEDOUT, False)])
async def test_only_a_media_error_makes_a_journal_segment_corrupt(tmp_path, monkeypatch, code, is_corrupt):
    journal = RaftJournal.open(RealDisk(), str(tmp_path), JournalConfig(segment_bytes=64 << 10))
    for index in range(1, 20):
        journal.append(bytes(8_000), index, 1)
        journal.sync_now()
    file = journal.segments[0].file
    errors = [OSError(code, "a failed read")]

    def pread(nbytes, offset, original=file.pread):
        if errors:
            raise errors.pop()
        return original(nbytes, offset)

    monkeypatch.setattr(file, "pread", pread)
    on_corrupt = Mock()
    with ThreadPoolExecutor(1) as pool:
        loop = asyncio.get_running_loop()
        scrubber = Scrubber(
            plan_pass=lambda report: [journal_steps(journal, report, on_corrupt)],
            pool=pool,
            post=loop.call_soon_threadsafe,
            now=loop.time,
            bytes_per_s=1 << 40,
            pause_s=0,
            on_pass=lambda report: None,
        )
        task = loop.create_task(scrubber.run())
        await eventually(lambda: scrubber.counts.passes or task.done())
        assert task.cancel(), "the scrub has ended"
        await asyncio.wait([task])
    journal.close()
    assert not errors and on_corrupt.called == is_corrupt
