"""Schedules the events of a game day while the clients play.

The events are the node faults of `incidents.py` and two bad deploys per round. Each deploy is later followed by its
*remedy*: a rollback if it corrupted `hp`, or a repair if it corrupted `xp`.
"""

from __future__ import annotations

import asyncio
import random
import re
import shlex
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from lastgood_server.chaos.clients.http_client import JudgeClient
from lastgood_server.chaos.drill import RECOVERY_S_MAX, ArenaDrill, NobodyLeads
from lastgood_server.chaos.game_day import replay, rules
from lastgood_server.chaos.game_day.backups import RUNS_KEPT, BackupRunner
from lastgood_server.chaos.game_day.incidents import Incidents
from lastgood_server.chaos.game_day.operator import EventFailed, Operator
from lastgood_server.chaos.game_day.record import Deploy, GameRecord, ObservedState
from lastgood_server.chaos.game_day.traffic import BUSY_ROOMS, PREFIX, REQUEST_TIMEOUT_S, TOURNAMENT_ROOMS, Traffic
from lastgood_server.chaos.timeline import SERVICE
from lastgood_server.chaos.verdict.findings import Finding
from lastgood_server.chaos.verdict.judge import patiently
from lastgood_server.chaos.verdict.replicas import ComparisonFailed, Replicas
from lastgood_server.tools.local import LocalClusterError
from lastgood_server.tools.local_secrets import TOKENS

Event = tuple[str, Callable[[], Awaitable[None]]]  # a name, and the function that performs the event
ROUND_S: Final = 300.0  # a longer run repeats all events
DEPLOY_S: Final = 10.0
BACKUP_PAUSE_S: Final = 15.0
VERSIONS_PER_NODE: Final = 400
EVENTS_PER_ROUND: Final = {"partition": 1, "leader kill": 2, "kill of all": 1, "bad deploy": 2}
# For each check: the number of samples that it must examine, and what those samples are.
SAMPLES_MIN: Final = {
    replay.EXACTLY_ONCE_CHECK: (1_000, "acknowledged saves"),
    replay.TRADES_CHECK: (50, "trades"),
    replay.REMEDY_CHECKS["hp"]: (len(TOURNAMENT_ROOMS) + 10, "rooms rolled back"),
    replay.REMEDY_CHECKS["xp"]: (10, "rooms repaired"),
    replay.HISTORY_CHECK: (3 * VERSIONS_PER_NODE, "versions with their authors"),
    replay.BACKUPS_CHECK: (RUNS_KEPT + 1, "runs restored"),
}


async def game_day(drill: ArenaDrill) -> None:
    """Creates limited tokens for the game and the operator, and runs the scenario."""
    operator, directory = Operator(drill), drill.cluster.folder
    scopes_by_token = {
        "game": ["--spaces", PREFIX],
        "operator": ["--spaces", f"{PREFIX},repair.game-", "--keys", "rollbacks/"],
    }
    for name, scope_options in scopes_by_token.items():
        options = "--role", "write", "--name", name, *scope_options, "--out", str(directory / f"{name}.token")
        output = await operator.run("token", "new", *options)
        with open(directory / TOKENS, "a", encoding="utf-8") as tokens_file:
            tokens_file.writelines(re.findall(r"^write .*\n", output, re.MULTILINE))
    await asyncio.sleep(2.0)  # the nodes reload their tokens within a second
    trust = replace(drill.cluster.trust(), token=(directory / "game.token").read_text(encoding="utf-8").strip())
    async with JudgeClient(operator.urls, timeout_s=REQUEST_TIMEOUT_S, trust=trust) as http:
        record = GameRecord()
        await GameDay(drill, operator, record, Traffic(drill, record, http, trust), http).run()


class GameDay:
    """Runs the traffic, the backups and the scheduled events concurrently, and then starts the final checks."""

    def __init__(
        self, drill: ArenaDrill, operator: Operator, record: GameRecord, traffic: Traffic, http: JudgeClient
    ) -> None:
        self._drill, self._operator, self._record, self._traffic, self._http = drill, operator, record, traffic, http
        self._incidents = Incidents(drill, operator, self._update_endpoints)
        self._backups = BackupRunner(drill, operator, record)
        self._completed_events: Counter[str] = Counter()
        self._deploy_lock, self._remedy_lock = asyncio.Lock(), asyncio.Lock()

    async def run(self) -> None:
        drill, rounds = self._drill, max(1, round(self._drill.seconds / ROUND_S))
        await self._traffic.prepare()
        try:
            async with self._traffic.connections, asyncio.TaskGroup() as group:
                group.create_task(self._traffic.run())
                events_task = group.create_task(self._run_rounds(rounds))
                while not events_task.done() or len(self._record.backups) <= RUNS_KEPT:
                    await self._backups.back_up()
                    await asyncio.wait([events_task], timeout=BACKUP_PAUSE_S)
                    await asyncio.sleep(1.0)  # `restore --at` can distinguish only runs of different seconds
                self._traffic.is_stopping = True
            drill.say("clients stopped; checking the result")
            await self._read_final_states()
            await self._backups.restore_retained()
            await self._sample_old_versions()
            drill.findings.append(await self._compare_nodes())
        except* (EventFailed, NobodyLeads, LocalClusterError) as failures:
            failure: BaseException = failures
            while isinstance(failure, BaseExceptionGroup):
                failure = failure.exceptions[0]
            drill.fail(str(failure))
        else:
            self._judge(rounds)

    # ------------------------------------------------------------------ events

    async def _run_rounds(self, rounds: int) -> None:
        """Runs the events of a round in four concurrent sequences, whose order and times come from the seed."""
        incidents, rng, round_s = self._incidents, self._drill.rng, self._drill.seconds / rounds

        async def run_in_turn(schedule: list[tuple[float, Event]]) -> None:
            for due, (name, perform) in schedule:
                await asyncio.sleep(due - time.monotonic())
                await perform()
                self._completed_events[name] += 1

        for number in range(rounds):
            started_at = time.monotonic()
            maintenance: list[Event] = [("partition", incidents.partition)]
            maintenance += [
                ("replacement", partial(incidents.replace, node_id, reuse_id=rng.random() < 0.3))
                for node_id in self._drill.ids
            ]
            kills: list[Event] = [("leader kill", partial(incidents.kill, all_nodes=False))] * 2
            kills.append(("kill of all", partial(incidents.kill, all_nodes=True)))
            sequences = [(maintenance, 0.6), (kills, 0.9)]
            for patch, field in enumerate(rules.FIELDS, 1):
                deploy = Deploy(f"game 2.{number}.{patch}", field)
                due = started_at + rng.uniform(0.4, 0.8) * round_s
                sequences.append(([("bad deploy", partial(self._deploy_and_remedy, deploy, due))], 0.3))
            schedules = []
            for events, latest in sequences:
                times = sorted(started_at + rng.uniform(0.03, latest) * round_s for _ in events)
                schedules.append(list(zip(times, rng.sample(events, len(events)), strict=True)))
            async with asyncio.TaskGroup() as group:
                for schedule in schedules:
                    group.create_task(run_in_turn(schedule))
                await asyncio.sleep(round_s)

    async def _deploy_and_remedy(self, deploy: Deploy, remedy_due: float) -> None:
        """Runs a faulty version for a while, and corrects its damage after at least two incidents have completed."""
        drill, incidents_before = self._drill, self._incident_count()
        async with self._deploy_lock:
            drill.say(f"deploying {deploy.program}, which corrupts {deploy.field}")
            self._record.deploys[deploy.program], self._traffic.faulty_program = deploy, deploy.program
            drill.timeline.begin("bad deploy", [SERVICE], deploy.program)
            if deploy.field == "hp":
                await self._traffic.corrupt_tournament(deploy.program)
            moves_before = len(self._record.moves)
            await asyncio.sleep(DEPLOY_S)
            while len(self._record.moves) < moves_before + 500:  # an outage may have stopped the game
                await asyncio.sleep(1.0)
            self._traffic.faulty_program = None
            drill.timeline.end("bad deploy")
        await asyncio.sleep(max(DEPLOY_S, remedy_due - time.monotonic()))
        while self._incident_count() < incidents_before + 2 or self._traffic.is_running(deploy.program):
            await asyncio.sleep(0.2)
        remedy = "rollback" if deploy.field == "hp" else "repair"
        async with self._remedy_lock:
            drill.timeline.begin(remedy, [SERVICE], deploy.program)
            deploy.remedy_started_at = time.monotonic()
            await (self._roll_back() if deploy.field == "hp" else self._repair(deploy))
            deploy.remedy_ended_at = time.monotonic()
            drill.timeline.end(remedy)
        drill.say(f"the {remedy} after {deploy.program} took {deploy.remedy_ended_at - deploy.remedy_started_at:.1f} s")

    async def _roll_back(self) -> None:
        async with self._traffic.tournament():
            await self._run_as_operator("rollback", "--where", "players/*/hp < 0", "--only", "players/*/hp")

    async def _repair(self, deploy: Deploy) -> None:
        """Finds out when the faulty version ran, and subtracts the `xp` that it overpaid in that period."""
        changes = await self._run_as_operator("changed", "--since", "1h ago", "--by", deploy.program)
        if (period_match := re.search(r"--since '.*' --until '.*'", changes)) is None:
            raise EventFailed(f"`lastgood changed` did not report when {deploy.program} ran:\n{changes}")
        script_path = Path(__file__).with_name("repair_script.py")
        script = shlex.join([sys.executable, "-P", str(script_path), deploy.program, str(rules.OVERPAYMENT)])
        options = "--steps", "--ignore-deleted", "--rolled-back-too", "--merge", "--add", "players/*/xp"
        name = deploy.program.replace(" ", "-")
        await self._run_as_operator("repair", name, *shlex.split(period_match[0]), "--run", script, *options)

    async def _run_as_operator(self, *arguments: str) -> str:
        token_file = self._drill.cluster.folder / "operator.token"
        return await self._operator.run(*arguments, "--prefix", PREFIX, token_file=token_file)

    def _incident_count(self) -> int:
        return self._completed_events.total() - self._completed_events["bad deploy"]

    def _update_endpoints(self) -> None:
        self._http.urls = self._operator.urls
        self._drill.door.urls = {node.id: node.http for node in self._drill.cluster.nodes}

    # ------------------------------------------------------------------ verdict

    async def _read_final_states(self) -> None:
        for name, room in self._traffic.open_rooms.items():
            started_at = time.monotonic()
            response = await self._traffic.request("GET", f"/v1/spaces/{name}/state")
            if response.outcome == "ok" and response.body["id"] == room.id:
                room.final_state = ObservedState.from_state(
                    response.body, started_at, lvc=response.header_int("X-Lastgood-LVC")
                )

    async def _sample_old_versions(self) -> None:
        """Reads with `consistency=stale`, so that each node must use its own history."""
        await self._incidents.wait_for_history()
        rng, rooms = random.Random(self._drill.rng.random()), self._traffic.open_rooms
        lvcs = {name: room.final_state.lvc for name, room in rooms.items() if room.final_state and room.final_state.lvc}
        for node_id in self._drill.ids:
            for name in rng.choices([*lvcs, *BUSY_ROOMS * 20], k=VERSIONS_PER_NODE):
                lvc = rng.randint(1, lvcs.get(name, 1))
                get = partial(self._http.get, node_id, params={"at": f"lvc:{lvc}", "consistency": "stale"})
                responses = [await patiently(partial(get, f"/v1/spaces/{name}/{part}")) for part in ("state", "moment")]
                for response in responses:
                    if response.outcome != "ok":
                        raise EventFailed(
                            f"{node_id} cannot read {name} at lvc:{lvc}: {response.body or response.code}"
                        )
                observation, moment = ObservedState.from_state(responses[0].body, 0.0, node_id, lvc), responses[1].body
                observation.author = moment["program"], moment["by"]
                self._record.old_versions.append(observation)

    async def _compare_nodes(self) -> Finding:
        replicas = Replicas(self._drill.door, RECOVERY_S_MAX)
        try:
            compared_bytes = sum([await replicas.compare(name) for name in await replicas.space_names()])
            for node_id in self._drill.ids:
                await replicas.require_no_divergence(node_id)
        except ComparisonFailed as error:
            return Finding("nodes are equal", False, str(error))
        return Finding("nodes are equal", True, f"{compared_bytes:,} bytes")

    def _judge(self, rounds: int) -> None:
        drill, result = self._drill, replay.Replay(self._record)
        ops = drill.workload.history.ops
        succeeded = Counter(f"{op.kind} ({op.node})" for op in ops if op.outcome == "ok")
        per_round = EVENTS_PER_ROUND | {"replacement": len(drill.ids)}
        is_complete = self._completed_events == {name: count * rounds for name, count in per_round.items()}
        is_complete &= len(succeeded) == 7 and min(succeeded.values()) >= 20  # each kind of operation and client
        drill.findings.append(
            Finding("every event happened", is_complete, _format_counts(self._completed_events + succeeded))
        )
        for name, (samples_min, unit) in SAMPLES_MIN.items():
            problems, samples = result.problems[name], result.samples[name]
            detail = f"{samples:,} {unit}" + (f", at least {samples_min:,} required" if samples < samples_min else "")
            if problems:
                detail = f"{len(problems)} violations in {detail}: {'; '.join(problems[:3])}"
            drill.findings.append(Finding(name, not problems and samples >= samples_min, detail))
        drill.notes["refused with"] = _format_counts(Counter(op.result["code"] for op in ops if op.outcome == "fail"))
        drill.notes["unknown outcomes"] = str(sum(op.outcome == "info" for op in ops))


def _format_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in sorted(counts.items()))
