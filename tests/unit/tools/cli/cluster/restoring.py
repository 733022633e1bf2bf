"""Builds cluster saves without a running cluster, and restores them."""

import asyncio
import random
from contextlib import closing
from dataclasses import replace

from click.testing import CliRunner

from lastgood_server.cluster import identity as identities
from lastgood_server.cluster.storage.directory_lock import DirectoryLock
from lastgood_server.cluster.storage.save_marker import ArchiveLimits, SaveMarker, write_marker
from lastgood_server.cluster.system import real_system, wall_ms
from lastgood_server.node.archive.retention_tiers import DEFAULT_DETAIL_RETENTION_MS
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import THIS_BUILD
from lastgood_server.node.log.members import Configuration, MemberRecord
from lastgood_server.tools.cli.cluster.offline_node import OfflineNode
from lastgood_server.tools.cli.main import cli

ARCHIVE = ArchiveLimits(capacity_bytes=16 << 20, changes_ms=DEFAULT_DETAIL_RETENTION_MS)
STEP_MS = 5_000
SIZES = {"small": 300, "large": 600_000}


def make_save(directory, *last_operations, age_ms=3_600_000, archive=ARCHIVE):
    """Saves a cluster whose last writes are not archived. Returns the (space, time, content) of each write."""
    clock_ms = [wall_ms() - age_ms]
    system = replace(real_system(), wall_ms=lambda: clock_ms[0])
    identity = identities.load_or_create(system.disk, str(directory), cluster_id="games", node_id="n2")
    members = tuple(
        MemberRecord(name, name * 4, f"{name}:1", f"{name}:2", f"http://{name}", since=1) for name in ("n1", "n2")
    )
    rng = random.Random(1)
    history = []

    def write_all(node):
        for name, size in SIZES.items():
            clock_ms[0] += STEP_MS
            node.apply([ops.Tx(name, [(rng.randrange(size - 40), rng.randbytes(40))], size=size)])
            history.append((name, clock_ms[0], bytes(node.machine.read(name, 0, None).data)))

    async def build():
        with closing(OfflineNode(system, str(directory), identity)) as node:
            node.apply([ops.InitCluster("games", {"n1": "n1" * 4}), ops.RaiseLevel(THIS_BUILD)])
            node.apply([ops.Configure(Configuration(1, members))])
            node.apply([ops.CreateSpaceOp(name) for name in SIZES])
            write_all(node)
            node.apply([ops.TakeSnapshotsOp(prefix="", label="good")])
            if archive.capacity_bytes:
                await node.archive_changes()
            write_all(node)
            write_all(node)
            clock_ms[0] += STEP_MS
            node.apply(last_operations)
            await node.checkpoint()
            return node.machine.registry.cluster_key, node.machine.applied_index

    key, index = asyncio.run(build())
    DirectoryLock.take(directory).release()
    marker = SaveMarker(cluster_key=key, archive=archive, completed_index=index, completed_ms=clock_ms[0])
    write_marker(system.disk, str(directory), marker)
    return history


def restore(save, target, *options, name="games-2", code=0):
    result = CliRunner().invoke(cli, ["cluster", "restore", str(save), "--data", str(target), "--as", name, *options])
    assert result.exit_code == code, (result.output, result.exception)
    return result


def files_of(directory):
    return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in directory.rglob("*")}
