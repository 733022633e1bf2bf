"""Test cases that each interrupt a snapshot transfer in one way, and measure the cost of the interruption.

The tests and `lastgood chaos run transfer-partition` check the cost against limits. `python -m benchmarks transfer`
prints the measurements.

A *cut* is a temporary network partition, and `follower.victim` is the ID of the receiving node.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

from lastgood_server.chaos.transfer_cuts.lag import LaggingFollower, describe_progress, resent_bytes_max
from lastgood_server.chaos.transfer_cuts.traffic import TransferTraffic
from lastgood_server.chaos.verdict.findings import Finding

CUT_S: Final = 2.0  # longer than the timeout after which a receiver reconnects
FLAP_S: Final = 0.2
FLAP_COUNT: Final = 6
RESUME_S_MAX: Final = 5.0  # from the end of a fault to the next byte
RECOVERED_RATE_FRACTION: Final = 0.9  # the fraction of its earlier rate that a resumed transfer must reach
TRANSFER_LISTENERS: Final = ("bulk",)  # the name of the port that carries snapshot transfers


@dataclass(frozen=True)
class InterruptionCase:
    """One way to interrupt a snapshot transfer. `run` injects the faults while the transfer is in progress."""

    name: str
    description: str
    run: Callable[[LaggingFollower], Awaitable[None]]
    fault_count: int = 1  # the number of cuts or kills, each of which may lose the data in flight


@dataclass(frozen=True)
class CaseOutcome:
    """The measurements of one case. Rates are in bytes per second, and None if they could not be measured."""

    case: InterruptionCase
    transfer: dict[str, Any]  # the receiver's final entry in `GET /v1/transfers`
    traffic: TransferTraffic
    # The time from the end of the fault to the next byte. A kill of the receiver ends when its new process responds,
    # and a kill of the sender ends immediately.
    first_byte_s: float | None
    rate: float | None  # over the entire transfer
    rate_before: float | None  # before the last fault
    rate_after: float | None  # after the last fault

    @property
    def total_bytes(self) -> int:
        return int(self.transfer["total_bytes"])

    @property
    def wire_bytes(self) -> int:
        return self.traffic.wire_bytes

    @property
    def resent_bytes(self) -> int:
        return int(self.transfer["resent_bytes"])

    @property
    def resent_bytes_limit(self) -> int:
        return resent_bytes_max(self.transfer, self.case.fault_count)

    def findings(self) -> list[Finding]:
        """Checks a transfer that was interrupted once."""
        first_byte_s = self.first_byte_s or 0.0
        rate_before = self.rate_before or 0.0
        rate_after = self.rate_after or 0.0
        return [
            Finding(
                "the transfer ends well",
                self.transfer["state"] == "done",
                f"{self.transfer['state']}, {self.total_bytes:,} bytes",
            ),
            Finding("the cut was felt", self.transfer["resumes"] > 0, f"{self.transfer['resumes']} resumes"),
            Finding(
                "little is sent twice",
                self.resent_bytes <= self.resent_bytes_limit,
                f"at most {self.resent_bytes:,} bytes",
            ),
            self.traffic.check(self.resent_bytes_limit),
            Finding("it goes on soon", 0 < first_byte_s <= RESUME_S_MAX, f"first byte after {first_byte_s:.2f} s"),
            Finding(
                "the rate comes back",
                rate_after >= RECOVERED_RATE_FRACTION * rate_before > 0,
                f"{rate_before:,.0f} bytes/s before the cut, {rate_after:,.0f} after it",
            ),
        ]


async def run_case(case: InterruptionCase, follower: LaggingFollower, missed_bytes: int, *, rate: int) -> CaseOutcome:
    """Makes the follower miss `missed_bytes` of writes, injects the case's faults, and waits for the transfer to end.

    Raises TransferTimeout. The links are restored even if the case fails.
    """
    workload = follower.drill.workload
    writes_before = workload.acknowledged_writes
    try:
        await follower.fall_behind(missed_bytes, rate=rate)
        await case.run(follower)
        transfer = await follower.wait_for_transfer_end()
        follower.drill.say(
            f"the transfer is {transfer['state']}: {describe_progress(transfer)}, "
            f"at most {transfer['resent_bytes']:,} of them twice"
        )
        wire_bytes = await follower.wire_bytes()
        return CaseOutcome(
            case,
            transfer,
            TransferTraffic(wire_bytes, missed_bytes, workload.acknowledged_writes - writes_before),
            follower.first_byte_s(),
            follower.rate(),
            follower.rate_before(),
            follower.rate_after(),
        )
    finally:
        await follower.stop()


async def _no_fault(follower: LaggingFollower) -> None:
    """Leaves the transfer undisturbed, as a baseline for the other cases."""


def link_cut_fault(
    fraction: float, direction: str, seconds: float = CUT_S
) -> Callable[[LaggingFollower], Awaitable[None]]:
    """Returns a fault that cuts links for `seconds`, once `fraction` of the bytes have arrived.

    The direction "in" blocks the data that is sent to the receiver, and "out" blocks its requests. These affect only
    the transfer links. "both" isolates the receiver completely.
    """

    async def run(follower: LaggingFollower) -> None:
        transfer = await follower.wait_for_fraction(fraction)
        follower.drill.say(f"cut for {seconds:g} s ({DIRECTIONS[direction]}): {describe_progress(transfer)}")
        if direction == "both":
            await follower.drill.isolate(follower.victim)
        else:
            pairs = [
                (other, follower.victim) if direction == "in" else (follower.victim, other) for other in follower.others
            ]
            await follower.drill.cut_pairs(pairs, listeners=TRANSFER_LISTENERS)
        await asyncio.sleep(seconds)
        follower.mark_fault_ended()
        await follower.heal(transfer)

    return run


async def _flap_links(follower: LaggingFollower) -> None:
    await follower.wait_for_fraction(0.2)
    for _ in range(FLAP_COUNT):
        await follower.drill.isolate(follower.victim)
        await asyncio.sleep(FLAP_S)
        follower.mark_fault_ended()
        await follower.drill.heal()
        await asyncio.sleep(FLAP_S)


async def _kill_receiver(follower: LaggingFollower) -> None:
    await follower.wait_for_fraction(0.5)
    await follower.drill.kill(follower.victim)
    await follower.drill.restart(follower.victim)
    await follower.wait_until_live(follower.victim)
    follower.mark_fault_ended()


async def _kill_sender(follower: LaggingFollower) -> None:
    transfer = await follower.wait_for_fraction(0.5)
    sender = transfer["peer"] or follower.others[0]
    await follower.drill.kill(sender)
    follower.mark_fault_ended()
    await asyncio.sleep(CUT_S)
    await follower.drill.restart(sender)


async def _change_leader(follower: LaggingFollower) -> None:
    await follower.wait_for_fraction(0.5)
    leader = await follower.drill.leader()
    successor = next(node_id for node_id in follower.others if node_id != leader)
    follower.mark_fault_ended()
    has_moved = await follower.drill.move_leader(successor)
    follower.drill.say(f"leadership {'moved' if has_moved else 'was asked to move'} from {leader} to {successor}")


DIRECTIONS: Final = {"in": "one way, what comes", "out": "one way, what is asked for", "both": "both ways, all links"}
CASES: Final[dict[str, InterruptionCase]] = {
    case.name: case
    for case in (
        InterruptionCase("uncut", "nothing happens", _no_fault, fault_count=0),
        *(
            InterruptionCase(
                f"cut-{direction}-{percent}",
                f"cut at {percent} %, {description}",
                link_cut_fault(percent / 100, direction),
            )
            for direction, description in DIRECTIONS.items()
            for percent in (10, 50, 90)
        ),
        InterruptionCase("flapping", f"cut {FLAP_COUNT} times for {FLAP_S:g} s", _flap_links, fault_count=FLAP_COUNT),
        InterruptionCase("receiver-killed", "the receiver killed half way", _kill_receiver),
        InterruptionCase("sender-killed", "the sender killed half way", _kill_sender),
        InterruptionCase("leader-changed", "the leader changed half way", _change_leader),
    )
}
