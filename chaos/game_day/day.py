"""Schedules the events of a game day while the clients play.

The events are the node faults of `incidents.py` and two bad deploys per round. Each deploy is later followed by its
*remedy*: a rollback if it corrupted `hp` (hit points), or a repair if it corrupted `xp` (experience points). The
history of every node is read after each fault, and the day ends with a forced recovery.
"""

import asyncio
import re
import shlex
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import lastgood
from lastgood_server.chaos.aging import age, create_idle_rooms
from lastgood_server.chaos.clients.http_client import SingleAttemptClient
from lastgood_server.chaos.drill import FaultDrill, NobodyLeads
from lastgood_server.chaos.game_day import rules
from lastgood_server.chaos.game_day.backups import BackupRunner
from lastgood_server.chaos.game_day.cloud import Cloud
from lastgood_server.chaos.game_day.final_checks import FinalChecks
from lastgood_server.chaos.game_day.healthy_deploy import TIMING
from lastgood_server.chaos.game_day.history_checks import HistoryChecks
from lastgood_server.chaos.game_day.incidents import Incidents
from lastgood_server.chaos.game_day.operator import EventFailed, Operator
from lastgood_server.chaos.game_day.plans import Plan
from lastgood_server.chaos.game_day.record import Deploy, GameRecord
from lastgood_server.chaos.game_day.sessions import Sessions
from lastgood_server.chaos.game_day.traffic import PREFIX, REQUEST_TIMEOUT_S, WORLD_PREFIX, Traffic
from lastgood_server.chaos.timeline import SERVICE
from lastgood_server.tools.local import LocalClusterError
from lastgood_server.tools.local_secrets import TOKEN_TABLE_FILE

Event = Callable[[], Awaitable[None]]
Schedule = list[tuple[float, Event]]  # events with the monotonic times at which they are due
ROUND_S: Final = 300.0  # a longer run repeats all events
DEPLOY_S: Final = 10.0
BACKUP_PAUSE_S: Final = 15.0
AGE_HOURS: Final = 240
# It covers the game's rooms and the additional idle ones, which stay out of the backups and remedies.
AGED_PREFIX: Final = PREFIX.removesuffix("-")


async def game_day(plan: Plan, drill: FaultDrill) -> None:
    """Creates limited tokens for the game and the operator, and runs the scenario."""
    operator = Operator(drill)
    directory = drill.cluster.folder
    scopes_by_token = {
        "game": ["--spaces", f"{PREFIX},{WORLD_PREFIX}"],
        "operator": ["--spaces", f"{PREFIX},repair.game-", "--keys", "rollbacks/"],
    }
    for name, scope_options in scopes_by_token.items():
        options = "--role", "write", "--name", name, *scope_options, "--out", str(directory / f"{name}.token")
        output = await operator.run("token", "new", *options)
        with open(directory / TOKEN_TABLE_FILE, "a", encoding="utf-8") as tokens_file:
            tokens_file.writelines(re.findall(r"^write .*\n", output, re.MULTILINE))
    await asyncio.sleep(2.0)  # the nodes reload their tokens within a second
    game_token = (directory / "game.token").read_text(encoding="utf-8").strip()
    credentials = replace(drill.cluster.trust(), token=game_token)
    async with SingleAttemptClient(operator.urls, timeout_s=REQUEST_TIMEOUT_S, trust=credentials) as http:
        record = GameRecord()
        await GameDay(plan, drill, operator, record, Traffic(drill, record, http, credentials), http).run()


class GameDay:
    """Runs the traffic, the backups and the scheduled events concurrently, and then starts the final checks."""

    def __init__(
        self,
        plan: Plan,
        drill: FaultDrill,
        operator: Operator,
        record: GameRecord,
        traffic: Traffic,
        http: SingleAttemptClient,
    ) -> None:
        self._plan = plan
        self._drill = drill
        self._operator = operator
        self._record = record
        self._traffic = traffic
        self._http = http
        self._incidents = Incidents(drill, operator, record, self._update_endpoints)
        self._history_checks = HistoryChecks(drill, operator, record, traffic)
        self._backups = BackupRunner(drill, operator, record)
        self._sessions = Sessions(drill)
        self._checks = FinalChecks(plan, drill, record, traffic, http)
        self._cloud = Cloud(drill) if plan.is_in_cloud else None
        self._completed_events: Counter[str] = Counter()
        self._maintenance_lock = asyncio.Lock()  # held while a node may be isolated or no member
        self._deploy_lock = asyncio.Lock()
        self._remedy_lock = asyncio.Lock()

    async def run(self) -> None:
        drill = self._drill
        rounds = max(1, round(self._drill.seconds / ROUND_S))
        await self._traffic.prepare(has_tournament=self._plan.has_deploys)
        try:
            await self._age_cluster()
            if self._cloud is not None:
                await self._cloud.slow_down()
            async with self._traffic.connections, asyncio.TaskGroup() as group:
                group.create_task(self._traffic.run(self._plan.slowdown))
                group.create_task(self._sessions.run(lambda: self._traffic.is_stopping))
                await self._history_checks.use_snapshots()
                await self._back_up_during(group.create_task(self._run_rounds(rounds)))
                # The recovery is last, because the backups of the new cluster would be pruned separately.
                await self._run_fault("forced recovery", self._incidents.force_recovery)
                self._traffic.is_stopping = True
            drill.say("clients stopped; checking the result")
            if self._cloud is not None:
                self._cloud.check_logs()
                await self._cloud.end_conditions()
            await self._checks.read_final_states()
            await self._backups.restore_retained()
            drill.findings.append(await self._sessions.check())
            await self._incidents.wait_for_history()
            await self._checks.sample_old_versions()
            drill.findings.append(await self._checks.compare_nodes())
        except* (EventFailed, NobodyLeads, LocalClusterError, lastgood.LastgoodError) as failures:
            failure: BaseException = failures
            while isinstance(failure, BaseExceptionGroup):
                failure = failure.exceptions[0]
            drill.fail(str(failure))
        else:
            self._checks.report_findings(self._completed_events, rounds)

    async def _age_cluster(self) -> None:
        """Gives every room the pending bulk operations of several days, before the game begins."""
        trust = self._drill.cluster.trust()
        urls = list(self._operator.urls.values())
        async with lastgood.connect(urls, token=trust.token, cafile=trust.cafile, timing=TIMING) as store:
            await create_idle_rooms(store, f"{AGED_PREFIX}.idle-")
            await age(store, AGED_PREFIX, AGE_HOURS)
        self._drill.say(f"the rooms have {AGE_HOURS} hourly labels, and the deploys and rollbacks of that time")

    async def _back_up_during(self, events_task: asyncio.Task[None]) -> None:
        plan = self._plan
        while len(self._record.backups) < plan.backups_min or (plan.repeats_backups and not events_task.done()):
            await self._backups.back_up()
            await asyncio.wait([events_task], timeout=BACKUP_PAUSE_S)
            await asyncio.sleep(1.0)  # `restore --at` can distinguish only runs of different seconds
        await events_task

    async def _run_rounds(self, rounds: int) -> None:
        round_s = self._drill.seconds / rounds
        for round_number in range(rounds):
            schedules = self._plan_round(round_number, round_s)
            async with asyncio.TaskGroup() as group:
                for schedule in schedules:
                    group.create_task(self._run_schedule(schedule))
                await asyncio.sleep(round_s)

    def _plan_round(self, round_number: int, round_s: float) -> list[Schedule]:
        """Returns schedules that run concurrently. The seed determines the order and times of their events."""
        incidents = self._incidents
        rng = self._drill.rng
        started_at = time.monotonic()
        faults: dict[str, Event] = {
            "leader kill": partial(incidents.kill, all_nodes=False),
            "kill of all": partial(incidents.kill, all_nodes=True),
            "repeated kills": incidents.kill_repeatedly,
            "full disk": incidents.fill_disk,
        }
        if self._cloud is not None:
            faults["distant client"] = self._cloud.run_distant_client
        planned_faults = [partial(self._run_fault, name, faults[name]) for name in self._plan.faults]
        # Each list of events is paired with the fraction of the round by which all of them are due.
        sequences: list[tuple[Sequence[Event], float]] = [(planned_faults, 0.9)]
        if self._plan.has_maintenance:
            maintenance: list[tuple[str, Event]] = [("partition", incidents.partition)]
            maintenance += [
                ("replacement", partial(incidents.replace, node_id, reuse_id=rng.random() < 0.3))
                for node_id in self._drill.ids
            ]
            sequences.append(([partial(self._run_fault, *event, is_maintenance=True) for event in maintenance], 0.6))
        for patch_version, field in enumerate(rules.FIELDS if self._plan.has_deploys else (), 1):
            deploy = Deploy(f"game 2.{round_number}.{patch_version}", field)
            remedy_due = started_at + rng.uniform(0.4, 0.8) * round_s
            sequences.append(([partial(self._deploy_and_remedy, deploy, remedy_due)], 0.3))

        schedules = []
        for events, latest_fraction in sequences:
            due_times = sorted(started_at + rng.uniform(0.03, latest_fraction) * round_s for _ in events)
            shuffled_events = rng.sample(events, len(events))
            schedules.append(list(zip(due_times, shuffled_events, strict=True)))
        return schedules

    async def _run_schedule(self, schedule: Schedule) -> None:
        for due_at, perform in schedule:
            await asyncio.sleep(due_at - time.monotonic())
            await perform()

    async def _run_fault(self, name: str, perform: Event, *, is_maintenance: bool = False) -> None:
        """Injects a fault, and reads the history as soon as no other fault is in progress."""
        async with self._maintenance_lock if is_maintenance else nullcontext():
            await perform()
        self._completed_events[name] += 1
        async with self._maintenance_lock, self._incidents.without_kills():
            await self._history_checks.use_snapshots()
            await self._history_checks.check_every_node()

    async def _deploy_and_remedy(self, deploy: Deploy, remedy_due: float) -> None:
        """Runs a faulty version for a while, and corrects its damage after at least two incidents have completed."""
        drill = self._drill
        incidents_before = self._incident_count()
        async with self._deploy_lock:
            drill.say(f"deploying {deploy.program}, which corrupts {deploy.field}")
            self._record.deploys[deploy.program] = deploy
            self._traffic.faulty_program = deploy.program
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
            if deploy.field == "hp":
                await self._roll_back()
            else:
                await self._repair(deploy)
            deploy.remedy_ended_at = time.monotonic()
            drill.timeline.end(remedy)
        self._completed_events["bad deploy"] += 1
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
        self._drill.http_client.urls = {node.id: node.http for node in self._drill.cluster.nodes}
