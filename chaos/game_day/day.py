"""Schedules the events of a game day while the clients play, and collects the verdict."""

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
from lastgood_server.chaos.game_day.backups import RUNS_KEPT, Backups
from lastgood_server.chaos.game_day.incidents import Incidents
from lastgood_server.chaos.game_day.operator import EventFailed, Operator
from lastgood_server.chaos.game_day.record import Deploy, Record, Sighting
from lastgood_server.chaos.game_day.traffic import BUSY, PREFIX, REQUEST_TIMEOUT_S, TOURNAMENT, Traffic
from lastgood_server.chaos.timeline import SERVICE
from lastgood_server.chaos.verdict.findings import Finding
from lastgood_server.chaos.verdict.judge import patiently
from lastgood_server.chaos.verdict.replicas import ComparisonFailed, Replicas
from lastgood_server.tools.local import LocalClusterError
from lastgood_server.tools.local_secrets import TOKENS

Event = tuple[str, Callable[[], Awaitable[None]]]
ROUND_S: Final = 300.0  # a longer run repeats all events
DEPLOY_S: Final = 10.0
BACKUP_PAUSE_S: Final = 15.0
VERSIONS_PER_NODE: Final = 400
EVENTS_PER_ROUND: Final = {"partition": 1, "leader kill": 2, "kill of all": 1, "bad deploy": 2}
SAMPLES_MIN: Final = {
    replay.ONCE: (1_000, "acknowledged saves"),
    replay.TRADES: (50, "trades"),
    replay.REMEDY["hp"]: (len(TOURNAMENT) + 10, "rooms rolled back"),
    replay.REMEDY["xp"]: (10, "rooms repaired"),
    replay.HISTORY: (3 * VERSIONS_PER_NODE, "versions with their authors"),
    replay.BACKUPS: (RUNS_KEPT + 1, "runs restored"),
}


async def game_day(arena: ArenaDrill) -> None:
    operator, directory = Operator(arena), arena.cluster.folder
    limits = {"game": ["--spaces", PREFIX], "operator": ["--spaces", f"{PREFIX},repair.game-", "--keys", "rollbacks/"]}
    for name, prefixes in limits.items():
        options = "--role", "write", "--name", name, *prefixes, "--out", str(directory / f"{name}.token")
        output = await operator.run("token", "new", *options)
        with open(directory / TOKENS, "a", encoding="utf-8") as tokens:
            tokens.writelines(re.findall(r"^write .*\n", output, re.MULTILINE))
    await asyncio.sleep(2.0)  # the nodes reload their tokens within a second
    trust = replace(arena.cluster.trust(), token=(directory / "game.token").read_text(encoding="utf-8").strip())
    async with JudgeClient(operator.urls, timeout_s=REQUEST_TIMEOUT_S, trust=trust) as http:
        record = Record()
        await GameDay(arena, operator, record, Traffic(arena, record, http, trust), http).run()


class GameDay:
    def __init__(
        self, arena: ArenaDrill, operator: Operator, record: Record, traffic: Traffic, http: JudgeClient
    ) -> None:
        self._arena, self._operator, self._record, self._traffic, self._http = arena, operator, record, traffic, http
        self._incidents = Incidents(arena, operator, self._update_endpoints)
        self._backups = Backups(arena, operator, record)
        self._completed: Counter[str] = Counter()
        self._deploying, self._remedying = asyncio.Lock(), asyncio.Lock()

    async def run(self) -> None:
        arena, rounds = self._arena, max(1, round(self._arena.seconds / ROUND_S))
        await self._traffic.prepare()
        try:
            async with self._traffic.connections, asyncio.TaskGroup() as group:
                group.create_task(self._traffic.run())
                events = group.create_task(self._run_rounds(rounds))
                while not events.done() or len(self._record.backups) <= RUNS_KEPT:
                    await self._backups.back_up()
                    await asyncio.wait([events], timeout=BACKUP_PAUSE_S)
                    await asyncio.sleep(1.0)  # `restore --at` can distinguish only runs of different seconds
                self._traffic.is_stopping = True
            arena.say("clients stopped; checking the result")
            await self._read_final_states()
            await self._backups.restore_retained()
            await self._sample_old_versions()
            arena.findings.append(await self._compare_nodes())
        except* (EventFailed, NobodyLeads, LocalClusterError) as failures:
            failure: BaseException = failures
            while isinstance(failure, BaseExceptionGroup):
                failure = failure.exceptions[0]
            arena.fail(str(failure))
        else:
            self._judge(rounds)

    # ------------------------------------------------------------------ events

    async def _run_rounds(self, rounds: int) -> None:
        """Runs the events of a round in four concurrent sequences, whose order and times come from the seed."""
        incidents, rng, round_s = self._incidents, self._arena.rng, self._arena.seconds / rounds

        async def run_in_turn(schedule: list[tuple[float, Event]]) -> None:
            for due, (name, perform) in schedule:
                await asyncio.sleep(due - time.monotonic())
                await perform()
                self._completed[name] += 1

        for number in range(rounds):
            began = time.monotonic()
            maintenance: list[Event] = [("partition", incidents.partition)]
            maintenance += [
                ("replacement", partial(incidents.replace, node_id, reuse_id=rng.random() < 0.3))
                for node_id in self._arena.ids
            ]
            kills: list[Event] = [("leader kill", partial(incidents.kill, everyone=False))] * 2
            kills.append(("kill of all", partial(incidents.kill, everyone=True)))
            sequences = [(maintenance, 0.6), (kills, 0.9)]
            for patch, field in enumerate(rules.FIELDS, 1):
                deploy = Deploy(f"game 2.{number}.{patch}", field)
                due = began + rng.uniform(0.4, 0.8) * round_s
                sequences.append(([("bad deploy", partial(self._bad_deploy, deploy, due))], 0.3))
            schedules = []
            for events, latest in sequences:
                times = sorted(began + rng.uniform(0.03, latest) * round_s for _ in events)
                schedules.append(list(zip(times, rng.sample(events, len(events)), strict=True)))
            async with asyncio.TaskGroup() as group:
                for schedule in schedules:
                    group.create_task(run_in_turn(schedule))
                await asyncio.sleep(round_s)

    async def _bad_deploy(self, deploy: Deploy, remedy_due: float) -> None:
        arena, incidents_before = self._arena, self._incident_count()
        async with self._deploying:
            arena.say(f"deploying {deploy.program}, which corrupts {deploy.field}")
            self._record.deploys[deploy.program], self._traffic.faulty_program = deploy, deploy.program
            arena.timeline.begin("bad deploy", [SERVICE], deploy.program)
            if deploy.field == "hp":
                await self._traffic.corrupt_tournament(deploy.program)
            first_move = len(self._record.moves)
            await asyncio.sleep(DEPLOY_S)
            while len(self._record.moves) < first_move + 500:  # an outage may have stopped the game
                await asyncio.sleep(1.0)
            self._traffic.faulty_program = None
            arena.timeline.end("bad deploy")
        await asyncio.sleep(max(DEPLOY_S, remedy_due - time.monotonic()))
        while self._incident_count() < incidents_before + 2 or self._traffic.is_running(deploy.program):
            await asyncio.sleep(0.2)
        remedy = "rollback" if deploy.field == "hp" else "repair"
        async with self._remedying:
            arena.timeline.begin(remedy, [SERVICE], deploy.program)
            deploy.remedy_began = time.monotonic()
            await (self._roll_back() if deploy.field == "hp" else self._repair(deploy))
            deploy.remedy_ended = time.monotonic()
            arena.timeline.end(remedy)
        arena.say(f"the {remedy} after {deploy.program} took {deploy.remedy_ended - deploy.remedy_began:.1f} s")

    async def _roll_back(self) -> None:
        async with self._traffic.tournament():
            await self._as_operator("rollback", "--where", "players/*/hp < 0", "--only", "players/*/hp")

    async def _repair(self, deploy: Deploy) -> None:
        changes = await self._as_operator("changed", "--since", "1h ago", "--by", deploy.program)
        if (moments := re.search(r"--since '.*' --until '.*'", changes)) is None:
            raise EventFailed(f"`lastgood changed` did not report when {deploy.program} ran:\n{changes}")
        script_path = Path(__file__).with_name("repair_script.py")
        script = shlex.join([sys.executable, "-P", str(script_path), deploy.program, str(rules.OVERPAYMENT)])
        options = "--steps", "--ignore-deleted", "--rolled-back-too", "--merge", "--add", "players/*/xp"
        name = deploy.program.replace(" ", "-")
        await self._as_operator("repair", name, *shlex.split(moments[0]), "--run", script, *options)

    async def _as_operator(self, *arguments: str) -> str:
        token_file = self._arena.cluster.folder / "operator.token"
        return await self._operator.run(*arguments, "--prefix", PREFIX, token_file=token_file)

    def _incident_count(self) -> int:
        return self._completed.total() - self._completed["bad deploy"]

    def _update_endpoints(self) -> None:
        self._http.urls = self._operator.urls
        self._arena.door.urls = {node.id: node.http for node in self._arena.cluster.nodes}

    # ------------------------------------------------------------------ verdict

    async def _read_final_states(self) -> None:
        for name, room in self._traffic.open_rooms.items():
            began = time.monotonic()
            reply = await self._traffic.request("GET", f"/v1/spaces/{name}/state")
            if reply.outcome == "ok" and reply.body["id"] == room.id:
                room.final = Sighting.of(reply.body, began, lvc=reply.header_int("X-Lastgood-LVC"))

    async def _sample_old_versions(self) -> None:
        """Reads with `consistency=stale`, so that each node must use its own history."""
        await self._incidents.wait_for_history()
        rng, rooms = random.Random(self._arena.rng.random()), self._traffic.open_rooms
        lvcs = {name: room.final.lvc for name, room in rooms.items() if room.final and room.final.lvc}
        for node_id in self._arena.ids:
            for name in rng.choices([*lvcs, *BUSY * 20], k=VERSIONS_PER_NODE):
                lvc = rng.randint(1, lvcs.get(name, 1))
                get = partial(self._http.get, node_id, params={"at": f"lvc:{lvc}", "consistency": "stale"})
                replies = [await patiently(partial(get, f"/v1/spaces/{name}/{part}")) for part in ("state", "moment")]
                for reply in replies:
                    if reply.outcome != "ok":
                        raise EventFailed(f"{node_id} cannot read {name} at lvc:{lvc}: {reply.body or reply.code}")
                sighting, moment = Sighting.of(replies[0].body, 0.0, node_id, lvc), replies[1].body
                sighting.author = moment["program"], moment["by"]
                self._record.old_versions.append(sighting)

    async def _compare_nodes(self) -> Finding:
        replicas = Replicas(self._arena.door, RECOVERY_S_MAX)
        try:
            compared_bytes = sum([await replicas.compare(name) for name in await replicas.space_names()])
            for node_id in self._arena.ids:
                await replicas.require_no_divergence(node_id)
        except ComparisonFailed as error:
            return Finding("nodes are equal", False, str(error))
        return Finding("nodes are equal", True, f"{compared_bytes:,} bytes")

    def _judge(self, rounds: int) -> None:
        arena, result = self._arena, replay.Replay(self._record)
        ops = arena.workload.history.ops
        succeeded = Counter(f"{op.kind} ({op.node})" for op in ops if op.outcome == "ok")
        per_round = EVENTS_PER_ROUND | {"replacement": len(arena.ids)}
        is_complete = self._completed == {name: count * rounds for name, count in per_round.items()}
        is_complete &= len(succeeded) == 7 and min(succeeded.values()) >= 20  # each kind of operation and client
        arena.findings.append(Finding("every event happened", is_complete, _listed(self._completed + succeeded)))
        for name, (samples_min, unit) in SAMPLES_MIN.items():
            problems, samples = result.problems[name], result.samples[name]
            detail = f"{samples:,} {unit}" + (f", at least {samples_min:,} required" if samples < samples_min else "")
            if problems:
                detail = f"{len(problems)} violations in {detail}: {'; '.join(problems[:3])}"
            arena.findings.append(Finding(name, not problems and samples >= samples_min, detail))
        arena.notes["refused with"] = _listed(Counter(op.result["code"] for op in ops if op.outcome == "fail"))
        arena.notes["unknown outcomes"] = str(sum(op.outcome == "info" for op in ops))


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in sorted(counts.items()))
