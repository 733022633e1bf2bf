"""Recognizes a save of a state that has happened already, because a client or a proxy has sent it twice.

A save becomes a transaction, whose writes depend on the state that it meets. So the second one differs from the first,
or is refused, and apply alone can't tell that both are the same request.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import asdict

from lastgood.answers import Written
from lastgood.requests import PutState
from lastgood_server.cluster.answer import About, Answer, ProblemError, Reply
from lastgood_server.cluster.service.conditions import fingerprint, refusal
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.reading.ranges import parse_live
from lastgood_server.cluster.service.reading.reads import Reads, result_of
from lastgood_server.node.log.levels import SAVE_DIGESTS
from lastgood_server.node.log.results import Refusal, TxDone
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads.pinned import PinnedVersion

# A UUID or 32 hex digits, which no other client chooses too. Not the nil UUID: that is one that was never drawn.
_UNIQUE: Final = re.compile(r"(?![0-]+\Z)[0-9a-f]{8}(-?)(?:[0-9a-f]{4}\1){3}[0-9a-f]{12}", re.IGNORECASE)
HASHED_BYTES_MAX: Final = 1 << 20  # on the event loop


class _Digested(PutState, kw_only=True):
    digest: bytes


async def with_digest(args: PutState) -> PutState:
    """Lets a thread compute the digest of a long save that has a key."""
    if args.idempotency_key is None or len(args.data) <= HASHED_BYTES_MAX:
        return args
    return _Digested(**asdict(args), digest=await asyncio.to_thread(fingerprint, args))


def _digest(args: PutState) -> bytes:
    return args.digest if isinstance(args, _Digested) else fingerprint(args)


class Repeats:
    """Finds the first answer to a save. `holds(version, json)`: whether a save of that JSON made that content."""

    def __init__(
        self,
        barrier: Barrier,
        reads: Reads,
        holds: Callable[[PinnedVersion, bytes], Awaitable[bool]],
        *,
        machine: StateMachine,
    ) -> None:
        self._machine = machine
        self._barrier, self._reads, self._holds = barrier, reads, holds

    # ------------------------------------------------------------ by an idempotency key

    def replay(self, args: PutState, reply: Reply) -> bool:
        """Replies with the answer that is stored for this key and request, and returns whether there is one. The space
        may be gone by now, or hold a state that refuses this JSON."""
        row = None if args.idempotency_key is None else self._machine.of_cluster.kept_under(args.idempotency_key)
        if row is None or row.fingerprint != _digest(args):
            return False
        if isinstance(done := row.result, TxDone):
            written = Written(done.lvc, done.epoch, done.log_seq, done.tx_id)
            reply(self._again(written, self._machine.of_versions.uid_of(args.space) or 0))
        elif isinstance(done, Refusal):
            refused = refusal(done)
            refused.replayed = True
            reply(refused)
        return isinstance(done, TxDone | Refusal)

    def digest_of(self, args: PutState) -> bytes | UnsetType:
        """Returns the digest by which apply is to compare the key of this save. UNSET: by the transaction's own, which
        is the one that a key from before level SAVE_DIGESTS has."""
        if args.idempotency_key is None or self._machine.of_cluster.level < SAVE_DIGESTS:
            return UNSET
        digest, row = _digest(args), self._machine.of_cluster.kept_under(args.idempotency_key)
        return digest if row is None or row.fingerprint == digest else UNSET

    # ------------------------------------------------------------ by If-Match and tx_id (RFC 9110, 13.1.1)

    async def reconsider(self, args: PutState, refused: Answer, reply: Reply) -> None:
        """Replies with the success of an earlier attempt, or else with the refusal of this one. Raises ProblemError if
        that can't be found out now, because the refusal would say that the save has not happened."""
        tags = set(parse_live(args.if_match or "")) if _UNIQUE.fullmatch(args.tx_id or "") else set()
        try:
            earlier = await self._earlier(args, tags.pop()) if len(tags) == 1 else None
        except ProblemError as unknown:
            if unknown.answer.status >= 429:
                raise
            earlier = None  # there is no such version, it is not kept, or it is no state
        reply(earlier or refused)

    async def _earlier(self, args: PutState, tag: tuple[int, int, int]) -> Answer | None:
        """Returns the answer for the version after `tag`, if this save has made it. Raises ProblemError."""
        made: Written = await result_of(
            lambda end: self._barrier.run("linearizable", lambda: end(self._version_after(args, tag)), end)
        )
        if (await self._reads.origin(args.space, made.lvc))[1] != args.tx_id:
            return None
        version = await self._reads.pin(args.space, f"lvc:{made.lvc}", "linearizable")
        return self._again(made, tag[0]) if version.uid == tag[0] and await self._holds(version, args.data) else None

    def _version_after(self, args: PutState, tag: tuple[int, int, int]) -> Written:
        """Returns what the save was answered if it made that version. Raises ProblemError if the epoch has none."""
        now, lvc = self._machine.of_versions.present(args.space), tag[2] + 1
        if now is None or now[:2] != tag[:2] or now[2] < lvc:
            raise ProblemError("not_found", f"this epoch has no version {lvc}")
        return Written(lvc, tag[1], self._machine.of_versions.log_seq_after(args.space, lvc), args.tx_id)

    def _again(self, written: Written, uid: int) -> Answer:
        about = About(written.lvc, written.epoch, self._machine.applied_index, uid)
        return Answer(200, written, None, about, replayed=True)
