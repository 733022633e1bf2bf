"""Creates and extends login sessions with a TTL throughout a game day, and checks that none expires early or never.

All times are from `time.monotonic`. A deadline is set at some point during its request, so it is known as a range.
"""

import asyncio
import math
import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Final

from lastgood_server.chaos.clients.http_client import AttemptResult
from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.game_day.operator import EventFailed
from lastgood_server.chaos.verdict.findings import Finding
from lastgood_server.chaos.verdict.judge import retry_transient_errors

PREFIX: Final = "session:"
LOGIN_PAUSE_S: Final = 0.3
TTL_S_MAX: Final = 20  # long enough to span an outage of all nodes
EARLY_S_MAX: Final = 0.05
LATE_S_MAX: Final = 2.0  # each election or restart during a TTL delays the deadline a little
SAMPLES_MIN: Final = 20
SPACES_PER_PAGE: Final = 1_000


@dataclass
class Session:
    """The deadline is between `earliest_at` and `latest_at`. Both are infinite once it has been removed."""

    name: str
    earliest_at: float = -math.inf
    latest_at: float = math.inf

    def violation(self, *, exists: bool, started_at: float, ended_at: float) -> str | None:
        """Judges what a request has found."""
        if not exists and ended_at < self.earliest_at - EARLY_S_MAX:
            return f"{self.name} has expired {self.earliest_at - ended_at:.2f} s early"
        if exists and started_at > self.latest_at + LATE_S_MAX:
            return f"{self.name} still exists {started_at - self.latest_at:.2f} s after its deadline"
        return None


class Sessions:
    """Some sessions are read around their deadline. The others are not, because a read can trigger the expiry."""

    def __init__(self, drill: FaultDrill) -> None:
        self._drill = drill
        self._http = drill.http_client
        self._rng = random.Random(drill.rng.random())
        self._sessions: list[Session] = []
        self._violations: list[str] = []
        self._read_count = 0

    async def run(self, is_stopping: Callable[[], bool]) -> None:
        async with asyncio.TaskGroup() as group:
            for number in count():
                if is_stopping():
                    return
                group.create_task(self._use(Session(f"{PREFIX}{number}")))
                await asyncio.sleep(LOGIN_PAUSE_S)

    async def _use(self, session: Session) -> None:
        rng = self._rng
        ttl_s = rng.randint(1, TTL_S_MAX)
        if not await self._set_deadline(session, ttl_s, is_login=True):
            return
        if rng.random() < 0.5:
            await asyncio.sleep(rng.uniform(0, ttl_s))
            is_removal = rng.random() < 0.3
            if not await self._set_deadline(session, math.inf if is_removal else ttl_s, is_login=False):
                return
        self._sessions.append(session)
        if session.latest_at < math.inf and rng.random() < 0.7:
            for read_at in (session.earliest_at - rng.uniform(0.1, 1), session.latest_at + LATE_S_MAX):
                await asyncio.sleep(read_at - time.monotonic())
                started_at = time.monotonic()
                response = await self._http.get(self._any_node(), f"/v1/spaces/{session.name}/state")
                self._judge(session, response, started_at)

    async def _set_deadline(self, session: Session, ttl_s: float, *, is_login: bool) -> bool:
        """Returns False if the session does not exist, or its deadline is unknown from now on."""
        ttl = "never" if ttl_s == math.inf else f"{ttl_s}s"
        put = partial(self._http.request, "PUT", self._any_node())
        started_at = time.monotonic()
        if is_login:
            query = {"create": "true", "ttl": ttl}
            response = await put(f"/v1/spaces/{session.name}/state", params=query, body={"user": session.name})
        else:
            response = await put(f"/v1/spaces/{session.name}/ttl", body={"ttl": ttl})
            self._judge(session, response, started_at)
        if response.outcome == "ok":
            session.earliest_at, session.latest_at = started_at + ttl_s, time.monotonic() + ttl_s
        return response.outcome == "ok" or (response.outcome == "refused" and not is_login)

    def _any_node(self) -> str:
        return self._rng.choice(list(self._http.urls))

    def _judge(self, session: Session, response: AttemptResult, started_at: float) -> None:
        if response.outcome == "ok" or response.code == "not_found":
            self._read_count += 1
            exists = response.outcome == "ok"
            if violation := session.violation(exists=exists, started_at=started_at, ended_at=time.monotonic()):
                self._violations.append(violation)

    async def check(self) -> Finding:
        """Waits for the last deadline, after which exactly the permanent sessions must be listed."""
        deadlines = [session.latest_at for session in self._sessions if session.latest_at < math.inf]
        await asyncio.sleep(max(deadlines, default=0) + LATE_S_MAX - time.monotonic())
        started_at = time.monotonic()
        names = await self._list_names()
        for session in self._sessions:
            exists = session.name in names
            if violation := session.violation(exists=exists, started_at=started_at, ended_at=time.monotonic()):
                self._violations.append(violation)
        detail = f"{len(deadlines):,} deadlines, {self._read_count:,} reads and extensions"
        has_samples = min(len(deadlines), self._read_count) >= SAMPLES_MIN
        if not has_samples:
            detail += f", at least {SAMPLES_MIN} of each required"
        if self._violations:
            detail = f"{len(self._violations)} violations in {detail}: {'; '.join(self._violations[:3])}"
        return Finding("sessions expire on time", has_samples and not self._violations, detail)

    async def _list_names(self) -> set[str]:
        names: set[str] = set()
        query = {"prefix": PREFIX, "limit": str(SPACES_PER_PAGE)}
        while True:
            response = await retry_transient_errors(
                partial(self._http.get, self._any_node(), "/v1/spaces", params=query)
            )
            if response.outcome != "ok":
                raise EventFailed(f"the sessions cannot be listed: {response.body or response.code}")
            names.update(space["name"] for space in response.body)
            if len(response.body) < SPACES_PER_PAGE:
                return names
            query["after"] = response.body[-1]["name"]
