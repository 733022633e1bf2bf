"""Operations that report on a node and its cluster: health, status of all nodes, transfers, events, activity,
samples."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import nullcontext
from statistics import median_low
from typing import Any, Final

from lastgood import requests
from lastgood.answers import BackedUp, DiskStatus, Happening, NodeSample, NodeSamples
from lastgood_server.cluster.answer import (
    OWN_EVENT_TYPES,
    Answer,
    FallenBehind,
    ProblemError,
    Reply,
    parse_wait_ms,
    problem,
    rfc3339,
)
from lastgood_server.cluster.config import Peer
from lastgood_server.cluster.consensus.replica import PeerStatus
from lastgood_server.cluster.security.tokens import REFUSED
from lastgood_server.cluster.service.barrier import Barrier
from lastgood_server.cluster.service.conditions import refusal
from lastgood_server.cluster.service.feed import AnyEvent, EventLines, event_body
from lastgood_server.cluster.service.history import recent_activity
from lastgood_server.cluster.service.host import NodeParts
from lastgood_server.cluster.service.members import restart_risk
from lastgood_server.cluster.service.pace import Places
from lastgood_server.cluster.service.skips import halted_text
from lastgood_server.cluster.telemetry.metrics import memory_limit_bytes, private_bytes
from lastgood_server.cluster.transfer.registry import TOLD_MAX
from lastgood_server.node.log.levels import Build
from lastgood_server.node.log.results import Refusal

EVENTS_A_TICK: Final = 100  # written to a stream at once
# A stream ends after this time without events if no leader is known, so that its reader tries another node.
LEADERLESS_S: Final = 3.0
EVENT_WAITS_MAX: Final = 4_000  # long polls; each is a task that runs again at every event


def differing(reported: dict[str, str | None]) -> list[str]:
    """Nodes whose value is not the most frequent one. None: the node has reported nothing."""
    known = {node: value for node, value in reported.items() if value is not None}
    usual = Counter(known.values()).most_common(1)
    return sorted(node for node, value in known.items() if value != usual[0][0])


class Views:
    """One method for each operation, named like it. Loop thread only."""

    def __init__(self, host: NodeParts) -> None:
        self._host = host
        self._waits = Places(EVENT_WAITS_MAX, "requests wait for events, the most of this node")
        self._lines = EventLines()
        self._barrier = Barrier(host)
        # The last answer to `list_history`, and counters that show whether it is still right.
        self._history: tuple[tuple[int, ...], list[Happening]] = ((), [])

    # ------------------------------------------------------------ health

    def get_livez(self, args: requests.Nothing, reply: Reply) -> None:
        """Alive means that the loop answers. It does not depend on a leader."""
        reply(Answer(200, [{"name": "loop", "ok": True, "detail": None}]))

    def get_readyz(self, args: requests.Nothing, reply: Reply) -> None:
        checks = self.ready_checks()
        reply(Answer(200 if all(check["ok"] for check in checks) else 503, checks))

    def ready_checks(self) -> list[dict[str, Any]]:
        """Checks that decide whether load balancers use this node, each with `name`, `ok` and `detail`. A full disk
        does not count if no other node has space either, so that clients can read and delete."""
        host, replica = self._host, self._host.replica
        installing = "a checkpoint is being installed" if replica.installing else None
        led = f"leader is {replica.leader}" if replica.leader else "no leader is known"
        applied = f"applied {_applied(host)} of {replica.commit_index}"
        if not host.caught_up:
            applied += "; what was committed before the start may be more, and has not come yet"
        checks = [
            ("leader", replica.leader is not None, led),
            ("caught_up", host.caught_up, applied),
            ("installing", not replica.installing, installing),
        ]
        if replica.leader is None and replica.link_error is not None:
            checks.insert(0, ("links", False, f"a link to another node can't be set up: {replica.link_error}"))
        if replica.halted_at:
            checks.insert(0, ("halted", False, f"this node {halted_text(replica.halted_at)}"))
        if replica.lost_disk is not None:
            checks.insert(0, ("disk", False, replica.lost_disk))  # the cause of the other failures
        elif (disk := host.disks.own).full:
            room = f"{disk.path} has {disk.free_bytes} bytes free, and writes need {disk.needed_bytes}"
            if not host.disks.others_have_room:
                room += "; no other node has room, so this one stays in service"
            checks.append(("disk", not host.disks.others_have_room, room))
        if not replica.is_open and (host.caught_up or replica.core.membership.founds):
            checks.append(("open", False, "a new cluster takes no write before all of its nodes have started"))
        if host.draining:
            checks.append(("draining", False, "this node was told to stop"))
        damage = host.machine.waits_for
        if damage is not None:
            checks.append(("repair", False, f"nothing is applied before a repair: {damage}"))
        if replica.outside is not None:
            checks.append(("member", False, replica.outside))
        if replica.state_invalid:
            lost = host.lost_state
            checks.append((lost.kind, False, f"{lost.reason}; another state is being fetched"))
        return [{"name": name, "ok": ok, "detail": detail} for name, ok, detail in checks]

    # ------------------------------------------------------------ the cluster

    def own_view(self, args: requests.Nothing, reply: Reply) -> None:
        """Replies with this node's view of the cluster. On the leader it is the complete one."""
        host, replica = self._host, self._host.replica
        last = replica.last_index
        seen = {status.id: status for status in replica.peers()}
        nodes = [self._self_row(last)]
        nodes.extend(self._peer_row(peer, seen[peer.id], last) for peer in host.addresses.others if peer.id in seen)
        nodes.sort(key=lambda row: row["id"])
        for row in nodes:
            row["unanswered"] = host.reachability.unanswered(row["id"])
        tokens: dict[str, str] = {}
        if replica.role == "leader":
            reporting = {peer.id: peer for peer in seen.values() if peer.news is not None}
            ahead_ms = {host.config.id: 0, **{peer.id: peer.ahead_ms for peer in reporting.values()}}
            median_ms = median_low(ahead_ms.values())
            news = {peer.id: peer.news.tokens for peer in reporting.values() if peer.news is not None}
            tokens = {
                node: one for node, one in {host.config.id: host.disks.tokens(), **news}.items() if one is not None
            }
            for row in nodes:
                if row["id"] in ahead_ms:
                    row["clock_ahead_s"] = round((ahead_ms[row["id"]] - median_ms) / 1000, 1)
                row["safe_to_restart"] = restart_risk(host, row["id"]) is None
        refused_full, refused_busy = host.metrics.refused.sums()
        changes, seconds, minutes = [(None, None)] * 3 if host.archivist is None else host.archivist.kept()
        reply(
            Answer(
                200,
                {
                    "cluster_id": host.config.cluster_id,
                    "leader": replica.leader,
                    "term": replica.term,
                    "commit_index": replica.commit_index,
                    "applied_index": _applied(host),
                    "nodes": nodes,
                    "cluster_version": host.machine.registry.level,
                    "refused_full": int(refused_full),
                    "refused_busy": int(refused_busy),
                    "archive_s": seconds[0],
                    "archive_space": seconds[1],
                    "tokens_differ": differing({node: one.removesuffix(REFUSED) for node, one in tokens.items()}),
                    "identity": self.identity,
                    "others": host.succession.relatives(),
                    "archive_changes_s": changes[0],
                    "archive_changes_space": changes[1],
                    "archive_minutes_s": minutes[0],
                    "archive_minutes_space": minutes[1],
                    "tokens_refused": sorted(node for node, one in tokens.items() if one.endswith(REFUSED)),
                },
            )
        )

    @property
    def identity(self) -> str:
        """Identity of the cluster, for clients: its key, how often it was recovered, its first key, and its name. Empty
        as long as this node does not know it."""
        registry = self._host.machine.registry
        if registry.cluster_id != self._host.config.cluster_id:  # a new member has not applied the recovery yet
            return ""
        ancestors = registry.lineage.ancestors
        first = ancestors[0].key if ancestors else registry.cluster_key
        return f"{registry.cluster_key} {len(ancestors)} {first} {registry.cluster_id}"

    def require_cluster(self, known: str) -> None:
        """Checks the identity that a client has stored. Raises ProblemError if that is another cluster, unless this one
        was recovered from it."""
        registry, key = self._host.machine.registry, known.partition(" ")[0]
        if key in ("?", registry.cluster_key, *(one.key for one in registry.lineage.ancestors)):
            return
        if not self.identity:
            raise ProblemError("no_leader", "this node does not know yet to which cluster it belongs")
        raise ProblemError("wrong_cluster", f"this is cluster {self.identity}, not {known[:200]}")

    def _self_row(self, last: int) -> dict[str, Any]:
        host, replica = self._host, self._host.replica
        role = replica.role if replica.votes else "learner"
        lag = max(0, replica.commit_index - _applied(host))
        return _row(
            host.addresses.me, role, True, last, lag, self._own_state(), replica.config.levels.own, host.disks.own
        )

    def add_own_state(self, body: object) -> None:
        """Puts this node's own state into the leader's view: the leader does not know that a node repairs."""
        nodes = body.get("nodes", []) if isinstance(body, dict) else []
        for row in nodes:
            if row.get("id") == self._host.config.id and row.get("state") == "ready":
                row["state"] = self._own_state()

    def _own_state(self) -> str:
        host, replica = self._host, self._host.replica
        if replica.lost_disk is not None or replica.outside is not None:
            return "down"
        if replica.installing:
            return "installing"
        if replica.halted_at:
            return "down"
        return "repairing" if host.repairs.repairing else "ready"

    def _peer_row(self, peer: Peer, seen: PeerStatus, last: int) -> dict[str, Any]:
        replica, match = self._host.replica, seen.match_index
        role = "leader" if replica.leader == peer.id else "follower" if seen.voter else "learner"
        lag = None if match is None else max(0, last - match)
        disk = None if seen.news is None else seen.news.disk
        unresponsive = seen.does_not_acknowledge and (disk is None or not disk.full)  # a full disk explains enough
        state = "installing" if seen.installing else "down" if unresponsive else "ready"
        if not seen.reachable or not seen.counts or self._host.skips.has_halted(peer.id):
            state = "down"
        row = _row(peer, role, seen.reachable, match, lag, state, replica.config.levels.of(peer.id), disk)
        return row | {"copy": None if seen.news is None else seen.news.copy}

    def list_transfers(self, args: requests.ListTransfers, reply: Reply) -> None:
        rows, last = self._host.transfers.page(before=args.before, limit=args.limit)
        following = None if last is None else f"before={last}"
        reply(Answer(200, rows, next=following))

    def tell_transfer(self, args: requests.TellTransfer, reply: Reply) -> None:
        """Adds a transfer that a client reports: nodes do not know of streams that clients make."""
        row = self._host.transfers.tell(args)
        if row is None:
            reply(problem("rate_limited", f"{TOLD_MAX} streams are told of, the most of this node"))
        else:
            reply(Answer(200, row))

    def post_verify(self, args: requests.Nothing, reply: Reply) -> None:
        """Starts a check of everything that this node has stored, or joins a running one."""
        self._host.repairs.verify()
        reply(Answer(202, self._host.repairs.report()))

    def get_verify(self, args: requests.Nothing, reply: Reply) -> None:
        reply(Answer(200, self._host.repairs.report()))

    # ------------------------------------------------------------ events

    async def get_events(self, args: requests.GetEvents, reply: Reply) -> None:
        """Replies with events after `index`; if there are none, with those that come within `wait`."""
        cursor = _EventCursor(self._host, args, after=args.index or 0)
        deadline = asyncio.get_running_loop().time() + (parse_wait_ms(args.wait) / 1000 if args.wait else 0)
        with self._waits if args.wait else nullcontext():
            while not (found := cursor.take(args.limit)):
                left = deadline - asyncio.get_running_loop().time()
                if left <= 0 or self._host.feed.closed:
                    break
                await self._host.feed.wait(left)
        if isinstance(found, Answer):
            reply(found)
            return
        seqs = [event.seq for event in found if not isinstance(event, dict)]
        following = f"index={seqs[-1]}" if len(seqs) == args.limit else None
        reply(Answer(200, [event_body(event) for event in found], next=following))

    async def list_history(self, args: requests.ListHistory, reply: Reply) -> None:
        if (refused := await self._barrier.passed(args.consistency)) is not None:
            reply(refused)
            return
        registry, feed = self._host.machine.registry, self._host.feed
        known = (registry.events.seq, registry.updates.seq, len(registry.updates.open), feed.own_count, args.limit)
        if self._history[0] != known:  # consoles ask again and again
            own = [event for _, event in feed.own_after(0)]
            self._history = known, await recent_activity(registry.events.other_ring, registry.updates, own, args.limit)
        reply(Answer(200, self._history[1]))

    async def subscribe(self, args: requests.GetEvents) -> AsyncIterator[bytes] | Answer:
        """Returns new events, or those after the resume point; a problem if that is no longer kept."""
        if args.last_event_id is not None:
            after = int(args.last_event_id)
        elif args.index is not None:
            after = args.index
        else:
            types = args.types.split(",") if args.types else [None]
            if not OWN_EVENT_TYPES.issuperset(types):  # its own events are current even if it lags
                # A node that was just started, or installs a checkpoint, would report old rollbacks as new.
                refused = await self._barrier.passed("linearizable")
                if refused is not None:
                    return refused
            after = self._host.machine.event_seq
        cursor = _EventCursor(self._host, args, after=after)
        first = cursor.take(EVENTS_A_TICK)
        return first if isinstance(first, Answer) else self._follow(cursor, first)

    async def _follow(self, cursor: _EventCursor, first: list[AnyEvent]) -> AsyncIterator[bytes]:
        found: list[AnyEvent] | Answer = first
        while not isinstance(found, Answer):
            if found:
                yield b"".join(map(self._lines.line, found))
            else:
                led = self._host.replica.leader is not None  # a removed node has none; a new leader is an event
                woken = await self._host.feed.wait(LEADERLESS_S)
                if self._host.feed.closed or not (led or woken):
                    return
            found = cursor.take(EVENTS_A_TICK)
        raise FallenBehind


class _EventCursor:
    """Cursor of one reader in the replicated events and in this node's own."""

    def __init__(self, host: NodeParts, args: requests.GetEvents, *, after: int) -> None:
        self._host = host
        self._types = frozenset(args.types.split(",")) if args.types else None
        self._space = args.space
        self._after = after
        self._own_after = host.feed.own_count

    def take(self, limit: int) -> list[AnyEvent] | Answer:
        """Returns the next events, replicated ones first; a problem if some of them are no longer kept."""
        newest = self._host.machine.event_seq
        found = self._host.machine.events(self._after, types=self._types, space=self._space, limit=limit)
        if isinstance(found, Refusal):
            return refusal(found)
        # Also moves past events that the filter leaves out; else the resume point would be no longer kept some day.
        self._after = found[-1].seq if len(found) == limit else max(newest, self._after)
        return [*found, *self._own_events()]

    def _own_events(self) -> list[dict[str, Any]]:
        taken = []
        for number, event in self._host.feed.own_after(self._own_after):
            self._own_after = number
            if (self._types is None or event["type"] in self._types) and self._space in (None, event["space"]):
                taken.append(event)
        return taken


def _applied(host: NodeParts) -> int:
    """Highest log index that is applied. The machine does not count a new leader's first entry, which is empty."""
    return max(host.machine.applied_index, host.replica.applied_index)


def _row(
    peer: Peer,
    role: str,
    reachable: bool,
    match_index: int | None,
    lag_entries: int | None,
    state: str,
    build: Build,
    disk: DiskStatus | None,
) -> dict[str, Any]:
    return {
        "id": peer.id,
        "http": peer.http,
        "raft": peer.raft,
        "bulk": peer.bulk,
        "role": role,
        "reachable": reachable,
        "match_index": match_index,
        "lag_entries": lag_entries,
        "state": state,
        "version": build.release or None,
        "level": build.level,
        "disk": disk,
        "clock_ahead_s": None,
        "safe_to_restart": None,
        "copy": None,
    }


# ------------------------------------------------------------------
# Samples of this node over the last hour, for people who open the console after a problem.

SAMPLE_S: Final = 10.0
KEPT: Final = 360  # samples of one hour
QUANTILE: Final = 0.99  # of the time that snapshots take


class Samples:
    """Takes a sample every SAMPLE_S. Loop thread only."""

    def __init__(self, host: NodeParts) -> None:
        self._host = host
        self._kept: deque[NodeSample] = deque(maxlen=KEPT)
        self._due_s = 0.0
        self._snapshot_counts: list[int] = []  # the latency histogram at the last sample
        self._changes: int | None = None  # changes applied up to the last sample

    def take_due(self) -> None:
        """Takes a sample if it is time. Called more often than that."""
        now_s = self._host.replica.now()
        if now_s >= self._due_s:
            self._due_s = now_s + SAMPLE_S
            self._kept.append(self._sample())
            self._snapshot_counts = [*self._host.metrics.snapshot_latency["ok"].counts]
            self._changes = self._host.machine.registry.book.added if self._host.caught_up else None

    def _sample(self) -> NodeSample:
        metrics = self._host.metrics
        took_s = metrics.snapshot_latency["ok"].quantile(QUANTILE, since=self._snapshot_counts)
        at = rfc3339(self._host.feed.wall_ms()) or ""
        added = self._host.machine.registry.book.added
        # Another node's state may have come in between, and begins to count anew.
        changes = 0 if self._changes is None else max(0, added - self._changes)
        return NodeSample(at, took_s, metrics.rollback_success_rate, private_bytes(), changes)

    def list_samples(self, args: requests.ListSamples, reply: Reply) -> None:
        timed = self._host.metrics.snapshot_latency
        body = NodeSamples(
            samples=[*self._kept, self._sample()],
            snapshots=sum(timed["ok"].counts),
            snapshots_failed=sum(timed["error"].counts),
            snapshot_s=timed["ok"].quantile(QUANTILE),
            memory_limit_bytes=memory_limit_bytes(),
            backups=[
                BackedUp(prefix, rfc3339(at_ms) or "")
                for prefix, at_ms in self._host.transfers.backed_up_ms.items()
                if at_ms
            ],
        )
        reply(Answer(200, body))
