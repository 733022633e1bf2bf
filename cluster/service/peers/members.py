"""Changes members and hands the leadership over. Runs on the leader, and replies when that is done."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final
from weakref import WeakValueDictionary

from msgspec import UNSET
from msgspec.structs import replace

from lastgood import answers, requests
from lastgood_server.cluster.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.config import ConfigError, NodeConfig, Peer, check_peer
from lastgood_server.cluster.consensus.replica import (
    EntryCommitted,
    LeaderUnknown,
    NotLeader,
    NotSubmitted,
    Outcome,
    Replica,
    Unknown,
)
from lastgood_server.cluster.consensus.seams import Declined, Done
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.conditions import refusal, unwrap
from lastgood_server.cluster.service.peers.forward import Forwarder
from lastgood_server.cluster.service.peers.roster import HANDOVER_LAG_MAX, Roster
from lastgood_server.cluster.service.writing.pipeline import SEQ_REUSED
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import called_back
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log import results
from lastgood_server.node.log.members import MemberRecord
from lastgood_server.node.machine import StateMachine

log = get_log("cluster.members")

# A new leader accepts changes of members only after it has committed an entry of its own. Retry for this long.
NEW_LEADER_S: Final = 1.0
RETRY_S: Final = 0.02
HANDOVER_S: Final = 1.0  # longest pause of writes for a handover
SUCCESSOR_S: Final = 2.0  # further time until this node knows the new leader
SUCCESSOR_POLL_S: Final = 0.005
HISTORY_S: Final = 1.5  # a removal waits this long for a short copy of history, or a late report of its end


class MemberChanges:
    """Operations on members and leadership. Each method replies once, or raises ProblemError."""

    def __init__(
        self, *, config: NodeConfig, forwarder: Forwarder, machine: StateMachine, replica: Replica, roster: Roster
    ) -> None:
        self._config, self._forwarder, self._machine = config, forwarder, machine
        self._replica, self._roster = replica, roster
        self._locks = WeakValueDictionary[str, asyncio.Lock]()

    # ------------------------------------------------------------ members

    async def add_member(self, args: requests.AddMember, reply: Reply) -> None:
        """Adds a member. Replies 201 with the learner; 200 if that member exists with the same addresses."""
        member = self._checked(args)
        ident = conditions.identity(args)
        async with self._lock_of(args.id):
            if await self._was_done(ident):
                reply(self._member_answer(args.id, 201, replayed=True))
                return
            outcome = await self._submit(lambda done: self._replica.add_member(member, done, conditions.authored(args)))
        if not isinstance(outcome, EntryCommitted):
            raise _problem_of(outcome)
        if outcome.index:
            log.info("member.added", id=args.id, raft=args.raft, bulk=args.bulk, http=args.http)
        reply(self._member_answer(args.id, 201 if outcome.index else 200))

    async def update_member(self, args: requests.UpdateMember, reply: Reply) -> None:
        """Gives a member other addresses. Replies 200 with the member."""
        member = self._checked(args)
        async with self._lock_of(args.id):
            if await self._was_done(conditions.identity(args)):
                reply(self._member_answer(args.id, 200, replayed=True))
                return
            outcome = await self._submit(
                lambda done: self._replica.update_member(member, done, conditions.authored(args))
            )
        if not isinstance(outcome, EntryCommitted):
            raise _problem_of(outcome)
        log.info("member.updated", id=args.id, raft=args.raft, bulk=args.bulk, http=args.http)
        reply(self._member_answer(args.id, 200))

    def _checked(self, args: requests.AddMember | requests.UpdateMember) -> MemberRecord:
        """Raises ProblemError for addresses that the setting `peers` would not take."""
        try:
            check_peer(self._config, Peer(args.id, args.raft, args.bulk, args.http))
        except ConfigError as error:
            raise ProblemError("bad_request", str(error)) from None
        return MemberRecord(args.id, "", args.raft, args.bulk, args.http)

    async def remove_member(self, args: requests.RemoveMember, reply: Reply) -> None:
        """Removes a member. Replies 204. If it leads, its successor removes it."""
        ident = conditions.identity(args)
        async with self._lock_of(args.id):
            if await self._was_done(ident):
                reply(Answer(204, None, replayed=True))
                return
            if args.force is not True:
                await self._require_history_elsewhere(args.id)
            outcome = await self._submit(
                lambda done: self._replica.remove_member(args.id, done, conditions.authored(args))
            )
        if isinstance(outcome, Declined) and outcome.code == "leads":
            reporting = self._roster.histories()
            await self._hand_over(None)
            if self._replica.leader not in reporting:  # an older release rejects `force`, and does not need it
                args = replace(args, force=UNSET)
            self._forwarder.call(self._replica.leader or "", "removeMember", args, reply)
        elif isinstance(outcome, EntryCommitted):
            log.info("member.removed", id=args.id)
            reply(Answer(204, None))
        else:
            raise _problem_of(outcome)

    async def _require_history_elsewhere(self, member_id: str) -> None:
        """Raises ProblemError while other members may need history that only this one has."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + HISTORY_S
        while needed_by := self._roster.history_needed_by(member_id):
            if loop.time() >= deadline:
                detail = (
                    f"{member_id} may hold the only copy of some history, and copying to {', '.join(needed_by)} is "
                    "still in progress; retry when `lastgood status` shows complete history on another member, or "
                    "accept the loss with --force (force=true)"
                )
                raise ProblemError("conflict", detail, history_needed_by=needed_by)
            await asyncio.sleep(RETRY_S)

    def _lock_of(self, member_id: str) -> asyncio.Lock:
        """A retry can arrive before its original is committed, especially after a leadership transfer. It must wait for
        that outcome, or it would be refused because of its own change."""
        return self._locks.setdefault(member_id, asyncio.Lock())

    async def _was_done(self, ident: ops.Ident | None) -> bool:
        """True if the request with this identity was done before. Raises ProblemError if this node can't know, or the
        seq was used for another request."""
        if ident is None:
            return False
        # A new leader may have earlier changes in its log, but learns their request ids only when it applies them.
        try:
            await self._replica.read_index()
        except LeaderUnknown:
            detail = "this node cannot confirm that it is still the leader; nothing was submitted"
            raise ProblemError("no_leader", detail) from None
        found = unwrap(self._machine.of_cluster.outcome_of(ident))
        if found is not None and not isinstance(found.result, results.NoResult):
            raise ProblemError.of(refusal(SEQ_REUSED))
        return found is not None

    async def _submit(self, change: Callable[[Done], None]) -> Outcome:
        """Submits a change of members and returns its outcome. Repeats it for a moment if this leader is new."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + NEW_LEADER_S
        while True:
            outcome: Outcome = await called_back(change)
            if not isinstance(outcome, NotSubmitted) or loop.time() >= deadline:
                return outcome
            await asyncio.sleep(RETRY_S)

    def _member_answer(self, member_id: str, status: int, *, replayed: bool = False) -> Answer:
        found = self._roster.member_of(member_id)
        if found is None:
            raise ProblemError("conflict", f"{member_id} was removed concurrently")
        return Answer(status, found, replayed=replayed)

    def safe_to_restart(self, args: requests.SafeToRestart, reply: Reply) -> None:
        """Replies 200 if that member may restart, or 409 with the reason."""
        if self._roster.member_of(args.id) is None:
            raise ProblemError("not_found", f"there is no member {args.id!r}")
        risk = self._roster.restart_risk(args.id)
        if risk is not None:
            raise ProblemError("conflict", risk)
        reply(Answer(200, answers.SafeRestart(args.id, self._roster.history_warning(args.id) or UNSET)))

    # ------------------------------------------------------------ leadership

    async def move_leader(self, args: requests.MoveLeader, reply: Reply) -> None:
        """Hands the leadership over. Replies 200 with the new leader; 409 if that failed and nothing has changed."""
        replica = self._replica
        if args.id != self._config.id:
            await self._hand_over(args.id)
        if args.id is not None and replica.leader != args.id:
            raise ProblemError("conflict", f"the leader is now {replica.leader}, not {args.id}")
        reply(Answer(200, answers.Leadership(replica.leader or "", replica.term)))

    async def _hand_over(self, to: str | None) -> None:
        """Hands the leadership over to `to`, or to any voter if that is None. Returns once another member leads. Raises
        ProblemError with the reason if none does."""
        replica = self._replica
        self._check_successor(to)
        moved = await replica.move_leadership(HANDOVER_S, to=to)
        if not moved:
            detail = (
                f"{to or 'no other voter'} did not take over within {HANDOVER_S:g} s; {self._config.id} remains the "
                "leader"
            )
            raise ProblemError("conflict", detail)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + SUCCESSOR_S
        while replica.leader in (None, self._config.id):
            if loop.time() >= deadline:
                raise ProblemError("unknown_outcome", "the leader has stepped down, and no new leader is known yet")
            await asyncio.sleep(SUCCESSOR_POLL_S)

    def _check_successor(self, to: str | None) -> None:
        """Raises ProblemError unless `to`, or any other member if it is None, can take over."""
        replica = self._replica
        if replica.moving:
            raise ProblemError("conflict", "a leadership transfer is already in progress")
        found = replica.configuration
        member = found.find(to) if found is not None and to is not None else None
        if to is not None and member is None:
            raise ProblemError("not_found", f"there is no member {to!r}")
        if member is not None and not member.voter:
            raise ProblemError("conflict", f"{to} is a learner; it can't lead before it votes")
        for status in replica.peers():
            lag = replica.last_index - (status.match_index or 0)
            fit = status.reachable and status.counts and status.voter and lag <= HANDOVER_LAG_MAX
            if fit and to in (None, status.id):
                return
            if status.id == to:
                why = f"is {lag} entries behind" if status.reachable else "can't be reached"
                raise ProblemError("conflict", f"{to} {why}")
        raise ProblemError("conflict", "there is no other voter that has caught up")


def _problem_of(outcome: Outcome) -> ProblemError:
    if isinstance(outcome, Declined):
        return ProblemError(outcome.code, outcome.reason)
    if isinstance(outcome, Unknown):
        return ProblemError("unknown_outcome", f"{outcome.reason}; check /v1/cluster, or retry the request")
    if isinstance(outcome, NotLeader):
        return ProblemError("no_leader", "this node is not the leader any more; nothing was submitted")
    return ProblemError(
        "no_leader", getattr(outcome, "reason", "the leader is not accepting proposals at the moment; retry later")
    )
