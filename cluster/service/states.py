"""Saved Python objects and SQLite databases (states) as JSON: reads, compares and replaces them, and runs SQL queries.

A sandboxed process decodes them, because a damaged or malicious state must not harm the node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from lastgood import requests
from lastgood.answers import FieldLog, FieldValue, Read
from lastgood.memento.offenders import shown as abridged
from lastgood_server.cluster.answer import Answer, DataStream, ProblemError, Reply, is_problem, problem, rfc3339
from lastgood_server.cluster.sandbox import sql
from lastgood_server.cluster.sandbox import states as sandbox
from lastgood_server.cluster.sandbox.process import Piece, Sandbox, StateRefusal
from lastgood_server.cluster.service.conditions import is_snapshot
from lastgood_server.cluster.service.pace import Places
from lastgood_server.cluster.service.ranges import if_none_match_holds
from lastgood_server.cluster.service.reads import Reads
from lastgood_server.cluster.threads import called_back
from lastgood_server.node.archive.step import Back
from lastgood_server.node.reads.pinned import PinnedVersion

JSON_HEADERS: Final = {"Content-Type": "application/json", "X-Content-Type-Options": "nosniff"}
CONTENT_BYTES_MAX: Final = 256 << 20  # enough for a state of 64 MiB whose pages are half empty
ATTEMPTS_MAX: Final = 5
LOG_S: Final = 1.0  # time for one answer about the past; the next request continues from there
MEMORY_BYTES_MAX: Final = 512 << 20  # for each process that runs queries
PROCESSES: Final = 2  # so that a slow query does not hold up all others
OPEN_MAX: Final = 16  # running and waiting queries; each pins a version of its space


class States:
    """One method for each operation, named like it. `dispatch`: the service's, because states are read and written by
    ordinary operations."""

    def __init__(self, dispatch: Callable[[str, Any, Reply], object], reads: Reads) -> None:
        self._dispatch, self._reads = dispatch, reads
        self._reader = Sandbox()
        self._sql = [Sandbox(memory_bytes_max=MEMORY_BYTES_MAX, module=sql.__name__) for _ in range(PROCESSES)]
        self._queries = Places(OPEN_MAX, "queries are open on this node, that is the limit")

    def close(self) -> None:
        for reader in (self._reader, *self._sql):
            reader.close()

    async def get_state(self, args: requests.GetState, reply: Reply) -> None:
        found, headers = await self._content(args.space, args.at or "live", args.consistency)
        if args.if_none_match is not None and not if_none_match_holds(args.if_none_match, headers["ETag"]):
            reply(Answer(304, None, headers))
            return
        try:
            shown = await self._run_sandboxed(sandbox.Show(found, args.path))
        except ProblemError as refused:  # if nothing is saved yet, the tag lets only one client save the first state
            refused.answer.headers = {**(refused.answer.headers or {}), **headers}
            raise
        reply(Answer(200, shown, {**headers, **JSON_HEADERS}))

    async def diff_state(self, args: requests.DiffState, reply: Reply) -> None:
        before, _ = await self._content(args.space, args.from_, args.consistency)
        after, headers = await self._content(args.space, args.to, args.consistency)
        found = await self._run_sandboxed(sandbox.CompareStates(before, after, args.limit))
        reply(Answer(200, found, {**headers, **JSON_HEADERS}))

    async def log_state(self, args: requests.LogState, reply: Reply) -> None:
        """Lists the values that a field has had, newest first, as many as there is time for. Asks other nodes for
        values that are older than this node's archive."""
        reads, until_s = self._reads, asyncio.get_running_loop().time() + LOG_S
        pinned = await reads.pin_or_before(args.space, args.from_, args.consistency)
        about = reads.about(pinned)
        by, values, following = reads.rolled_back_by(args.space), list[FieldValue](), None
        pending = reads.pending_authors(args.space)
        while True:
            backs = await reads.back_from(pinned)
            traced = await self._traced(pinned, backs, args.path, args.limit - len(values), strict=following is None)
            for number, json in traced.values:
                newer = backs[number]
                made = newer.newer_lvc, rfc3339(newer.newer_ms)
                author = reads.author(pending.get(newer.newer_lvc, newer.author), by.get(newer.newer_lvc))
                values.append(FieldValue(*made, _raw(json), newer.tx_id, *author))
            if not backs:
                oldest, older = FieldValue(pinned.lvc, None, _raw(traced.last)), None
                if pinned.lvc and args.consistency != "stale":
                    older = await reads.log_elsewhere(args, pinned.lvc)
                if older is not None:
                    values = _joined([*values, oldest], older.values)
                elif oldest.value is not UNSET:
                    values.append(oldest)
                following = None if older is None else older.next
                break
            following = backs[traced.done - 1].lvc
            if len(values) >= args.limit or asyncio.get_running_loop().time() > until_s:
                break
            pinned = await reads.pin_or_before(args.space, f"lvc:{following}", "stale")
        reply(Answer(200, msgspec.json.encode(FieldLog(values, following)), JSON_HEADERS, about=about))

    async def _traced(
        self, pinned: PinnedVersion, backs: list[Back], path: str, limit: int, *, strict: bool
    ) -> sandbox.Traced:
        """Finds the values of a field in a pinned version and in the older ones `backs`. `strict`: refuse a path that
        the pinned version does not have."""
        if pinned.size > CONTENT_BYTES_MAX:
            raise _too_long(pinned.size)
        content = b"".join([piece async for piece in self._reads.pieces(pinned, 0, pinned.size)])
        found = await self._run_sandboxed(sandbox.Trace(content, pinned.heap.page_size, path, backs, limit, strict))
        return msgspec.msgpack.decode(found, type=sandbox.Traced)

    async def put_state(self, args: requests.PutState, reply: Reply) -> None:
        """Writes the pages that differ from the present state, on condition that this has not changed meanwhile."""
        attempt = 1
        while True:
            found, headers = await self._content(args.space, "live", "linearizable")
            about: Any = (await self._call("getSpace", requests.GetSpace(space=args.space, consistency="stale"))).body
            if is_problem(about):
                raise ProblemError("not_found", about["detail"])
            # With an idempotency key, a retry must send the same request, even if the space has changed since.
            whole = args.idempotency_key is not None or attempt == ATTEMPTS_MAX
            size, writes = msgspec.msgpack.decode(
                await self._run_sandboxed(sandbox.Replace(found, args.data, about.page_size, whole))
            )
            tx = requests.PostTx(
                space=args.space,
                writes=[requests.Write(offset, data) for offset, data in writes],
                size=size,
                if_=None if whole else requests.If(lvc=int(headers["X-Lastgood-LVC"])),
                epoch=args.epoch,
                if_match=args.if_match,
                owner=args.owner,
                idempotency_key=args.idempotency_key,
                author=args.author,
            )
            answer = await self._call("postTx", tx)
            conflict = answer.status == 409 and is_problem(answer.body) and answer.body["code"] == "conflict"
            if whole or not conflict:
                reply(answer)
                return
            attempt += 1  # another client wrote in between, and this request names no version that it replaces

    async def post_sql(self, args: requests.PostSql, reply: Reply) -> None:
        """Runs a SQL query in a sandboxed process, which asks this node for pages of one version."""
        named = args.params.items() if isinstance(args.params, dict) else enumerate(args.params, 1)
        for name, value in named:
            if isinstance(value, int) and not -(2**63) <= value < 2**63:
                detail = f"parameter {name} is {abridged(value)}: an integer of SQLite has 64 bits"
                reply(problem("bad_request", detail))
                return
        with self._queries:
            pinned = await self._reads.pin(args.space, args.at, args.consistency)
            task = sql.Query(pinned.size, pinned.lvc, args.query, args.params, args.limit)
            reader = min(self._sql, key=lambda reader: reader.waiting)
            found = await self._run_sandboxed(
                task, reader, lambda at, length: self._reads.piece(pinned, at, at + length)
            )
            reply(Answer(200, found, JSON_HEADERS, self._reads.about(pinned)))

    async def _content(self, space: str, at: str, consistency: Any) -> tuple[bytes, dict[str, str]]:
        """Returns all bytes of a space at a moment, and headers with its version. Raises ProblemError."""
        if is_snapshot(at):
            wanted = requests.GetSnapshotData(space=space, snapshot=at, consistency=consistency)
            answer = await self._call("getSnapshotData", wanted)
        else:
            moment = None if at == "live" else at
            answer = await self._call("getData", requests.GetData(space=space, at=moment, consistency=consistency))
        body = answer.body
        if isinstance(body, Read):
            return bytes(body.data), _headers(body.etag, body.lvc, body.epoch, body.index)
        if not isinstance(body, DataStream):
            raise ProblemError.of(answer)
        try:
            if body.length > CONTENT_BYTES_MAX:
                raise _too_long(body.length)
            pieces = [piece async for piece in body.chunks]
        finally:
            await body.aclose()
        return b"".join(pieces), _headers(body.etag, body.about.lvc, body.about.epoch, body.about.index)

    async def _run_sandboxed(
        self, work: sandbox.Task | sql.Query, reader: Sandbox | None = None, piece: Piece | None = None
    ) -> bytes:
        """Runs `work` in a sandboxed process. `piece`: reads bytes of the database for a query. Raises ProblemError if
        the bytes are no state, or have no such path."""
        try:
            return await (reader or self._reader).do(work, piece)
        except StateRefusal as refusal:
            raise ProblemError(refusal.code, str(refusal)) from None

    async def _call(self, op: str, args: Any) -> Answer:
        return await called_back(partial(self._dispatch, op, args))


def _too_long(size: int) -> ProblemError:
    return ProblemError("unsupported_media_type", f"the space has {size} bytes, a state at most {CONTENT_BYTES_MAX}")


def _raw(json: bytes | None) -> msgspec.Raw | UnsetType:
    return UNSET if json is None else msgspec.Raw(json)


def _joined(values: list[FieldValue], older: list[FieldValue]) -> list[FieldValue]:
    """Joins values of this node with older ones of another. The last value here may be the first one there, which has
    its time."""
    same = not older or msgspec.json.encode(values[-1].value) == msgspec.json.encode(older[0].value)
    return [*(values[:-1] if same else values), *older]


def _headers(etag: str | None, lvc: int | None, epoch: int | None, index: int | None) -> dict[str, str]:
    about = {"LVC": lvc, "Epoch": epoch, "Index": index}
    return {"ETag": etag or "", **{f"X-Lastgood-{name}": str(value) for name, value in about.items()}}
