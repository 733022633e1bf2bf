"""What the `cloud` scenario adds to the game day: a distant client, and checks that slow is never taken for dead."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from subprocess import PIPE, STDOUT
from typing import Any, Final, cast

import lastgood
from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.game_day import distant_client
from lastgood_server.chaos.game_day.distant_client import MAPS, NEW_FORMAT, UPLOAD_BYTES, UPLOAD_SPACE
from lastgood_server.chaos.game_day.healthy_deploy import TIMING
from lastgood_server.chaos.machines.cloud import LAUNCH_MARKER, CloudMachines
from lastgood_server.chaos.verdict.findings import Finding

BUSY_S: Final = 5.0  # longer than a distant holder may be silent
SENT_RATIO_MAX: Final = 1.2  # allows for headers
CLIENT_S_MAX: Final = 300.0  # only detects a hang
# With these events, a node gives up data that it has stored, or work for lack of memory.
SET_ASIDE_EVENTS: Final = frozenset(
    {"node.state_damaged", "state.void", "archive.damaged", "archive.history_lost", "sandbox.memory_limit"}
)


class Cloud:
    """Runs the distant client, and adds the findings of the scenario to the drill."""

    def __init__(self, drill: FaultDrill) -> None:
        self._drill = drill
        self._machines = cast("CloudMachines", drill.machines)

    async def slow_down(self) -> None:
        await asyncio.to_thread(self._machines.slow_down)
        self._drill.say("the nodes are now far apart, and their syncs are slow")

    async def end_conditions(self) -> None:
        """Ends the delays and the memory limit before the final checks.

        Those send thousands of sequential requests. They also take a snapshot of every idle room, which loads its
        pending snapshots and almost doubles the memory of a node.
        """
        await asyncio.to_thread(self._machines.end_live_faults)

    async def run_distant_client(self) -> None:
        """No node may be killed during the call."""
        drill = self._drill
        trust = drill.cluster.trust()
        async with lastgood.connect(
            drill.cluster.endpoints, token=trust.token, cafile=trust.cafile, timing=TIMING
        ) as store:
            for check in (self._check_guard, self._check_upload):
                finding = await check(store)
                drill.findings.append(finding)
                drill.say(f"{'' if finding.holds else 'FAILED: '}{finding.name}: {finding.detail}")

    async def _check_guard(self, store: lastgood.Store) -> Finding:
        async def count_migrated() -> int:
            """A load waits for proof that the holder of the guard is alive."""
            spaces = await asyncio.gather(*map(store.space, MAPS))
            states = await asyncio.gather(*(space.load() for space in spaces))
            return sum(state["format"] == NEW_FORMAT for state in states)

        await asyncio.gather(*(store.put(name, {"format": NEW_FORMAT - 1}) for name in MAPS))
        async with self._start_client("migrate") as client:
            first_line = await cast("asyncio.StreamReader", client.stdout).readline()
            await asyncio.sleep(BUSY_S)
            count_during_guard = await count_migrated()
            output, _ = await client.communicate(b"\n")
        kept_count = min(count_during_guard, await count_migrated())
        detail = f"{kept_count} of {len(MAPS)} saves kept{_describe_failure(client, first_line + output)}"
        return Finding("a distant guard stays open", client.returncode == 0 and kept_count == len(MAPS), detail)

    async def _check_upload(self, store: lastgood.Store) -> Finding:
        count_sent_bytes = self._machines.fabric.client_sent_bytes
        bytes_before = await asyncio.to_thread(count_sent_bytes)
        async with self._start_client("upload") as client:
            output, _ = await client.communicate()
        sent_bytes = await asyncio.to_thread(count_sent_bytes) - bytes_before
        is_stored = client.returncode == 0 and len(await (await store.space(UPLOAD_SPACE)).load()) == UPLOAD_BYTES
        is_sent_once = UPLOAD_BYTES < sent_bytes < SENT_RATIO_MAX * UPLOAD_BYTES
        detail = f"{sent_bytes:,} bytes sent for a save of {UPLOAD_BYTES:,}{_describe_failure(client, output)}"
        return Finding("a slow upload is sent once", is_stored and is_sent_once, detail)

    @asynccontextmanager
    async def _start_client(self, action: str) -> AsyncIterator[asyncio.subprocess.Process]:
        """Starts the distant client with the name of a follower, and kills it at the end of the block."""
        cluster = self._drill.cluster
        follower = cluster.node((await self._drill.followers())[0])
        trust = cluster.trust()
        arguments = action, self._machines.fabric.address_of(follower).http, str(trust.cafile), str(trust.token_file)
        command, environ = self._machines.launch_client([sys.executable, "-Pm", distant_client.__name__, *arguments])
        client = await asyncio.create_subprocess_exec(*command, env=environ, stdin=PIPE, stdout=PIPE, stderr=STDOUT)
        try:
            async with asyncio.timeout(CLIENT_S_MAX):
                yield client
        finally:
            with suppress(ProcessLookupError):
                client.kill()

    def check_logs(self) -> None:
        """Reports what the nodes did to healthy leaders, guards and data so far."""
        cluster = self._drill.cluster
        runs = [
            (node_id, _parse_log(run))
            for node_id in cluster.ids
            for run in (cluster.folder / node_id / "node.log").read_bytes().split(LAUNCH_MARKER.encode())
        ]

        def find(*events: str) -> list[str]:
            return [
                f"{node_id} logged {line['event']} at {line['at']}"
                for node_id, lines in runs
                for line in lines
                if line["event"] in events
            ]

        oom_kill_count = self._machines.oom_kill_count()
        problems_by_check = {
            "no guard is rolled back": find("update.holder_lost"),
            "no leader is deposed": [f"{node_id} at {at}" for node_id, lines in runs for at in find_depositions(lines)],
            "nothing is set aside": find(*SET_ASIDE_EVENTS),
            "memory stays in its limit": [f"the kernel killed {oom_kill_count} processes"] if oom_kill_count else [],
        }
        for name, problems in problems_by_check.items():
            self._drill.findings.append(Finding(name, not problems, "; ".join(problems[:5]) or "on every node"))


def find_depositions(lines: list[dict[str, Any]]) -> list[str]:
    """Returns the times in one run of a node at which it lost its leadership, although it had disk space."""
    times = []
    is_healthy_leader = False
    for line in lines:
        if line["event"] == "raft.role":
            if is_healthy_leader and line["role"] != "leader":
                times.append(line["at"])
            is_healthy_leader = line["role"] == "leader"
        elif line["event"] == "disk.full":
            is_healthy_leader = False
    return times


def _parse_log(log: bytes) -> list[dict[str, Any]]:
    lines = []
    for text in log.splitlines():
        with suppress(ValueError):  # a kill can truncate a line
            lines.append(json.loads(text))
    return lines


def _describe_failure(client: asyncio.subprocess.Process, output: bytes) -> str:
    _, _, last_line = output.decode().strip().rpartition("\n")
    return f"; the client failed: {last_line}" if client.returncode else ""
