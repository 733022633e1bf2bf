"""Asks the other members for history that this node lacks. A member that is not heard is never waited for."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, Protocol

import msgspec

from lastgood import requests
from lastgood.answers import FieldLog, Reach
from lastgood.memento import exact
from lastgood_server.cluster.answer import Answer, ProblemError, Reply, is_problem, problem
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.history import messages
from lastgood_server.node.archive.step import OlderState
from lastgood_server.node.reads.pinned import PinnedVersion

HISTORY_TIMEOUT_S: Final = 120.0  # for a member that is heard: it may have to rebuild a large state
SILENT_S: Final = 1.0  # how often a request checks that its member is still heard
PIECE_BYTES: Final = 1 << 20
SIZE_MAX: Final = 64 << 20  # largest state that is copied
COPY_SLOTS: Final = 1 << 16  # beyond this number, spaces share the time of their last copy


class TooLargeToCopy(ProblemError):
    """Like the refusal for a state that no member has. `reason` names the member that has this one."""

    def __init__(self, refusal: Answer, reason: str) -> None:
        super().__init__("outside_window", reason)
        self.answer, self.reason = refusal, reason


class Forwarder(Protocol):
    """Connections to one member; see cluster/service/peers/forward.py."""

    def call(self, member: str, op: str, args: Any, reply: Reply, /) -> None: ...

    async def close(self) -> None: ...


class PeerHistory:
    """Loop thread only; `close` at the end. Each member gets a forwarder of its own from `make_forwarder`."""

    def __init__(self, replica: Replica, make_forwarder: Callable[[], Forwarder]) -> None:
        self._replica, self._make_forwarder = replica, make_forwarder
        self._forwarders: dict[str, Forwarder] = {}
        self._silent: set[str] = set()  # members that fell silent during a request
        self.copied_bytes = 0  # received for the copy of history
        self.now = replica.now
        self._started_s = self.now()
        self._last_failure_s: dict[str, float] = {}  # by member
        self._last_copy_s: dict[int, float] = {}  # by uid modulo COPY_SLOTS

    @property
    def members(self) -> list[str]:
        """The other members. The leader comes last, because it is the busiest."""
        return sorted((peer.id for peer in self._replica.peers()), key=lambda peer: peer == self._replica.leader)

    async def query(self, peer: str, query: messages.Query) -> Any:
        """Returns a member's response. None if it is unreachable, cannot answer now, or runs a release before 0.7.0."""
        body = await self._ask(peer, messages.OPERATION, messages.ReadHistory(version=messages.VERSION, query=query))
        if body is not None and isinstance(query, messages.COPYING):
            self.copied_bytes += len(body)
        response = None if body is None else messages.decode(query, body)
        if body is not None and response is None:
            self._note_failure(peer)
        return response

    def failed_since(self, began_s: float) -> set[str]:
        """Returns the members that have neither supplied some requested history nor stated that they lack it."""
        return {peer for peer, failure_s in self._last_failure_s.items() if failure_s >= began_s}

    def _note_failure(self, peer: str) -> None:
        self._last_failure_s[peer] = self.now()

    @contextmanager
    def storing_copy(self, uids: Iterable[int]) -> Iterator[None]:
        """Encloses each write of copied history to the archive. These writes never overlap."""
        slots = [uid % COPY_SLOTS for uid in uids]
        self._last_copy_s |= dict.fromkeys(slots, float("inf"))
        try:
            yield
        finally:
            self._last_copy_s |= dict.fromkeys(slots, self.now())

    def copy_age_s(self, uid: int) -> float:
        """Returns a lower bound for the time since this node last stored copied history of a space."""
        return max(0.0, self.now() - self._last_copy_s.get(uid % COPY_SLOTS, self._started_s))

    async def close(self) -> None:
        for forwarder in [*self._forwarders.values()]:
            await forwarder.close()

    async def find(self, space: str, at: str, live: PinnedVersion, refused: Answer, index: int = 0) -> OlderState:
        """Returns the state of a space at the moment `at`, as the present state `live` and the pages that differ.

        `refused`: answer of this node, which does not have that moment. Raises ProblemError if no other node has it, or
        it is too large; the problem names the nearest moments of all nodes. `index`: see `_has_applied`.
        """
        refusals, too_large = [refused], ""
        for peer in self._replica.peers():
            if not await self._has_applied(peer.id, index):
                self._note_failure(peer.id)
                continue
            answer = await self._call(peer.id, "getMoment", requests.GetMoment(space=space, at=at, consistency="stale"))
            body: Any = answer.body
            if answer.status == 200 and body["size"] <= SIZE_MAX:
                past = await self._fetch(peer.id, space, at, body, live)
                if past is not None:
                    return past
            elif answer.status == 200:
                too_large = (
                    f"lvc:{body['lvc']} is on member {peer.id} and has {body['size']} bytes, "
                    f"but the limit for reading a state from another member is {SIZE_MAX}"
                )
            if is_outside(answer):
                refusals.append(answer)
            else:
                self._note_failure(peer.id)
        nearest = _nearest(space, refusals)
        raise TooLargeToCopy(nearest, too_large) if too_large else ProblemError.of(nearest)

    async def log(self, args: requests.LogState, lvc: int, index: int = 0) -> FieldLog | None:
        """Returns the values of a field before that LVC, from the first member of a release before 0.7.0 that has any.
        These offer no other way to walk their history. Newer members are not asked, because this can skip a gap."""
        asked = msgspec.structs.replace(args, from_=f"lvc:{lvc}", consistency="stale")
        for peer in self._replica.peers():
            if self._replica.release_of(peer.id) >= messages.FIRST_RELEASE:
                continue
            found = await self._ask(peer.id, "logState", asked) if await self._has_applied(peer.id, index) else None
            if found is None:
                continue
            log = exact.decoder(FieldLog)(found)
            oldest = min([lvc if log.next is None else log.next, *(one.lvc for one in log.values)])
            if oldest < lvc:
                return log
        return None

    async def reach(self, space: str, here: Reach) -> Reach:
        """Returns how far back the space can go on any node. `here`: how far it can go on this node."""
        found = [msgspec.structs.astuple(here)]
        for peer in self._replica.peers():
            there = await self._ask(peer.id, "getReach", requests.GetReach(space=space, consistency="stale"))
            if there is not None:
                found.append(tuple(there[name] for name in Reach.__struct_fields__))
        return Reach(*(min(filter(None, since), default=None) for since in zip(*found, strict=True)))

    async def _has_applied(self, peer: str, index: int) -> bool:
        """Tells whether a node has applied that log entry. One that lags takes its present for any later time, and an
        earlier space of the same name for this one."""
        if not index:
            return True
        view = await self._ask(peer, "getCluster", requests.GetCluster())
        return view is not None and int(view["applied_index"]) >= index

    async def _fetch(
        self, peer: str, space: str, when: str, then: Mapping[str, Any], live: PinnedVersion
    ) -> OlderState | None:
        """Copies the version `then` (its size, LVC and epoch) from a node. Returns None if that node has dropped it, or
        the name leads to another space there."""
        when = f"lvc:{then['lvc']}" if live.space == space else when  # only the time leads to a deleted space
        size, pages = live.heap.page_size, dict[int, bytes]()
        for start in range(0, max(then["size"], live.size), PIECE_BYTES):
            wanted = max(0, min(PIECE_BYTES, then["size"] - start))
            piece = b""
            if wanted:
                args = requests.GetData(space=space, offset=start, length=wanted, at=when, consistency="stale")
                found = await self._ask(peer, "getData", args)
                if found is None or (found["uid"], found["lvc"], len(found["data"])) != (live.uid, then["lvc"], wanted):
                    return None
                piece = found["data"]
            for at in range(0, min(PIECE_BYTES, max(then["size"], live.size) - start), size):
                page = piece[at : at + size].ljust(size, b"\0")
                if page != live.pages([((start + at) // size, 1)]):
                    pages[(start + at) // size] = page
        return OlderState(live.as_base(space), then["lvc"], then["epoch"], then["size"], pages)

    async def _ask(self, peer: str, op: str, args: requests.Request) -> Any:
        """Returns the body of a successful answer, else None."""
        answer = await self._call(peer, op, args)
        if answer.status != 200 and not is_outside(answer):
            self._note_failure(peer)
        return answer.body if answer.status == 200 else None

    async def _call(self, peer: str, op: str, args: requests.Request) -> Answer:
        if peer not in self._replica.linked or (peer in self._silent and not self._replica.hears(peer)):
            return problem("no_leader", f"member {peer} is unreachable")
        self._silent.discard(peer)
        if (forwarder := self._forwarders.get(peer)) is None:
            forwarder = self._forwarders[peer] = self._make_forwarder()
        answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        forwarder.call(peer, op, args, answer.set_result)
        silences = 0
        while not answer.done():
            await asyncio.wait([answer], timeout=SILENT_S)
            silences = 0 if self._replica.hears(peer) else silences + 1
            if silences > 1:  # this answers all its requests, and the next one dials again
                self._silent.add(peer)
                await forwarder.close()
        return answer.result()


def is_outside(answer: Answer) -> bool:
    return is_problem(answer.body) and bool(answer.body["code"] == "outside_window")


def _nearest(space: str, refusals: list[Answer]) -> Answer:
    """Refusal that names the nearest moments, before and after, that any node has."""
    bodies: list[Any] = [refused.body for refused in refusals]
    before = max((body["before_lvc"] for body in bodies if body.get("before_lvc") is not None), default=None)
    after = min((body["after_lvc"] for body in bodies if body.get("after_lvc") is not None), default=None)
    for refused, body in zip(refusals, bodies, strict=True):
        if (body.get("before_lvc"), body.get("after_lvc")) == (before, after):
            return refused
    told = " and ".join(f"lvc:{lvc}" for lvc in (before, after) if lvc is not None)
    detail = f"no node has that moment of space {space!r}: the nearest are {told}"
    window = {name: bodies[0][name] for name in ("oldest_lvc", "newest_lvc") if name in bodies[0]}
    return problem("outside_window", detail, **window, before_lvc=before, after_lvc=after)
