"""Rollbacks of keys. They are another data model than spaces, with a history of their own."""

from __future__ import annotations

from functools import partial

from msgspec import UNSET

from lastgood import answers, requests
from lastgood_server.cluster.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.conditions import unwrap
from lastgood_server.cluster.service.host import NodeParts
from lastgood_server.cluster.service.keys import check_no_release_below, check_rules_stay, first_shown, may_split_route
from lastgood_server.cluster.service.reads import Reads
from lastgood_server.cluster.service.timeline import with_time
from lastgood_server.cluster.service.writes import Writes
from lastgood_server.node.log.levels import KEYS_UNDONE
from lastgood_server.node.writes.keys import Past, before_change, keys_then, past


class KeyRollbacks:
    """Loop thread only. Runs on the leader."""

    def __init__(self, host: NodeParts, reads: Reads, writes: Writes) -> None:
        self._host, self._reads, self._writes = host, reads, writes

    async def post_keys_rollback(self, args: requests.PostKeysRollback, reply: Reply) -> None:
        if args.undo:
            self._writes.need(KEYS_UNDONE, "to undo one change of keys")
        index = args.index or 1
        if args.at is not UNSET and not self._writes.replayed(args):
            moment = conditions.moment_of(await with_time(self._host, args.at))
            if moment.at_ms is None:
                raise ProblemError("bad_request", f"{args.at!r} is no time: keys have no labels")
            at_ms = conditions.check_past(moment.at_ms, self._host.feed.wall_ms())
            registry = self._host.machine.registry
            index = unwrap(await self._reads.sliced(partial(keys_then, registry, args.prefix, at_ms)))
        if args.dry_run:
            reply(Answer(200, await self._keys_back(args.prefix, index, undo=args.undo)))
            return
        if may_split_route(args.prefix, undo=args.undo) and not self._writes.replayed(args):
            await self._keys_back(args.prefix, index, undo=args.undo)  # for its refusals
        self._writes.roll_back_keys(args, index, reply)

    async def _keys_back(self, prefix: str, index: int, *, undo: bool) -> answers.KeysRolledBack:
        await self._reads.caught_up()
        registry = self._host.machine.registry
        check_no_release_below(registry, prefix)
        book = registry.kv
        found: Past = unwrap(
            await self._reads.sliced(partial(before_change if undo else past, registry, prefix, index))
        )
        changes = []
        for key, before in sorted(found.items()):
            now, then = (
                (None, 0) if row is None or row.value is None else (row.value, row.flags)
                for row in (book.get(key), before)
            )
            if now != then:
                changes.append(answers.KeyBack(key, now[0], then[0]))
        if may_split_route(prefix, undo=undo):
            check_rules_stay(book, changes)
        return answers.KeysRolledBack(book.meta.newest, index - undo, len(changes), True, first_shown(changes))
