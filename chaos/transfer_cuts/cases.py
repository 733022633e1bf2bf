"""Interruptions of an install, one case at a time, with their cost as the proxies count it.

The tests and `lastgood chaos run transfer-partition` check limits. `python -m benchmarks transfer` prints figures.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

from lastgood_server.chaos.transfer_cuts.lag import Lag, arrived, resent_bytes_max
from lastgood_server.chaos.verdict.findings import Finding

CUT_S: Final = 2.0  # longer than the silence after which a receiver dials again
FLAP_S: Final = 0.2
FLAPS: Final = 6
BACK_S_MAX: Final = 5.0  # from the end of a fault to the next byte
BACK_SHARE: Final = 0.9  # of the rate before it
TRANSFER_LISTENERS: Final = ("bulk",)


@dataclass(frozen=True)
class Case:
    """`faults`: how many cuts or kills there are, each of which may cost what was on its way."""

    name: str
    about: str
    run: Callable[[Lag], Awaitable[None]]
    faults: int = 1


@dataclass(frozen=True)
class CaseOutcome:
    """Of one case. `carried`: bytes on the wire in all; `twice`: as the receiver's row says; `first_byte_s`: from the
    end of the fault (of a kill: of the receiver until its new process answers, of the sender at once) to the next byte.
    """

    case: Case
    row: dict[str, Any]
    carried: int
    first_byte_s: float | None
    rate: float | None
    rate_before: float | None
    rate_after: float | None

    @property
    def total(self) -> int:
        return int(self.row["total_bytes"])

    @property
    def twice(self) -> int:
        return int(self.row["resent_bytes"])

    @property
    def twice_max(self) -> int:
        return resent_bytes_max(self.row, self.case.faults)

    def findings(self) -> list[Finding]:
        """Judges an install that was cut once."""
        first, before, after = (value or 0.0 for value in (self.first_byte_s, self.rate_before, self.rate_after))
        return [
            Finding(
                "the transfer ends well", self.row["state"] == "done", f"{self.row['state']}, {self.total:,} bytes"
            ),
            Finding("the cut was felt", self.row["resumes"] > 0, f"{self.row['resumes']} resumes"),
            Finding("little is sent twice", self.twice <= self.twice_max, f"{self.twice:,} bytes"),
            Finding("it goes on soon", 0 < first <= BACK_S_MAX, f"first byte after {first:.2f} s"),
            Finding(
                "the rate comes back",
                after >= BACK_SHARE * before > 0,
                f"{before:,.0f} bytes/s before the cut, {after:,.0f} after it",
            ),
        ]


async def run_case(case: Case, lag: Lag, count: int, *, rate: int) -> CaseOutcome:
    """Makes the follower lag by `count` bytes, lets the case happen to its install, waits for its end.

    Raises TooLate; the links are good again afterwards in any case.
    """
    try:
        await lag.make(count, rate=rate)
        await case.run(lag)
        row = await lag.done()
        lag.arena.say(f"the transfer is {row['state']}: {arrived(row)}, {row['resent_bytes']:,} of them twice")
        carried = await lag.carried()
        return CaseOutcome(case, row, carried, lag.first_byte_s(), lag.rate(), lag.rate_before(), lag.rate_after())
    finally:
        await lag.stop()


async def _nothing(lag: Lag) -> None:
    """To compare with."""


def cut(share: float, way: str, seconds: float = CUT_S) -> Callable[[Lag], Awaitable[None]]:
    """`way`: "in" (what comes to the receiver), "out" (what it asks for), both on the transfer links alone; or "both",
    and then all links of the receiver."""

    async def run(lag: Lag) -> None:
        row = await lag.until(share)
        lag.arena.say(f"cut for {seconds:g} s ({WAYS[way]}): {arrived(row)}")
        if way == "both":
            await lag.arena.isolate(lag.victim)
        else:
            pairs = [(other, lag.victim) if way == "in" else (lag.victim, other) for other in lag.others]
            await lag.arena.cut_pairs(pairs, listeners=TRANSFER_LISTENERS)
        await asyncio.sleep(seconds)
        lag.ended()
        await lag.heal(row)

    return run


async def _flapping(lag: Lag) -> None:
    await lag.until(0.2)
    for _ in range(FLAPS):
        await lag.arena.isolate(lag.victim)
        await asyncio.sleep(FLAP_S)
        lag.ended()
        await lag.arena.heal()
        await asyncio.sleep(FLAP_S)


async def _receiver_killed(lag: Lag) -> None:
    await lag.until(0.5)
    await lag.arena.kill(lag.victim)
    await lag.arena.restart(lag.victim)
    await lag.answers(lag.victim)
    lag.ended()


async def _sender_killed(lag: Lag) -> None:
    row = await lag.until(0.5)
    sender = row["peer"] or lag.others[0]
    await lag.arena.kill(sender)
    lag.ended()
    await asyncio.sleep(CUT_S)
    await lag.arena.restart(sender)


async def _leader_changed(lag: Lag) -> None:
    await lag.until(0.5)
    leader = await lag.arena.leader()
    heir = next(node_id for node_id in lag.others if node_id != leader)
    lag.ended()
    moved = await lag.arena.move_leader(heir)
    lag.arena.say(f"leadership {'moved' if moved else 'was asked to move'} from {leader} to {heir}")


WAYS: Final = {"in": "one way, what comes", "out": "one way, what is asked for", "both": "both ways, all links"}
CASES: Final[dict[str, Case]] = {
    case.name: case
    for case in (
        Case("uncut", "nothing happens", _nothing, faults=0),
        *(
            Case(f"cut-{way}-{share}", f"cut at {share} %, {about}", cut(share / 100, way))
            for way, about in WAYS.items()
            for share in (10, 50, 90)
        ),
        Case("flapping", f"cut {FLAPS} times for {FLAP_S:g} s", _flapping, faults=FLAPS),
        Case("receiver-killed", "the receiver killed half way", _receiver_killed),
        Case("sender-killed", "the sender killed half way", _sender_killed),
        Case("leader-changed", "the leader changed half way", _leader_changed),
    )
}
