"""`lastgood status` and `lastgood safe-to-restart`: report the health of a cluster or fleet."""

from __future__ import annotations

import asyncio
import os
import re
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NoReturn

import click
import msgspec

import lastgood
from lastgood_server.node.tables.keys import BYTES_MAX as KEYS_BYTES_MAX
from lastgood_server.node.tables.keys import KEYS_MAX
from lastgood_server.tools.cli.client import Client, client_options, failure, first
from lastgood_server.tools.cli.edge import Job
from lastgood_server.tools.cli.health import node_state, unreachable_ids, verdict, waiting_text, with_readiness
from lastgood_server.tools.cli.history_copy import state_of, why_incomplete
from lastgood_server.tools.cli.members import LOOK_S, MEMBER
from lastgood_server.tools.cli.output import (
    Output,
    author,
    json_text,
    moment,
    rate_text,
    readable,
    shell_word,
    size_text,
    span_text,
    warn,
)
from lastgood_server.tools.cli.refs import EVERY, NATURAL, PROGRAM, SPACE, Duration, Integer
from lastgood_server.tools.local_secrets import Secrets
from lastgood_server.tools.probe import ask as probe
from lastgood_server.tools.probe import why_not_ready

DISK_FULL_WARNING_S: Final = 86_400  # warn if a disk will be full by then
KEYS_FULL_RATIO: Final = 0.95  # from here on, one large transaction can exceed the limit
CLOCK_SKEW_WARNING_S: Final = 5
ELECTION_WAIT_S: Final = 2.0  # on a terminal; scripts wait for a starting cluster until --timeout
RETENTION_COLUMNS: Final = "all_spaces_have for_the_last limited_by reason"
RETENTION_LIMIT_REASONS: Final = {
    "archive_full": "the archive is full (archive_bytes)",
    "disk_full": "the disk was nearly full",
    "write_rate": "data was overwritten faster than it could be archived",
    "gap": "the archive has a gap",
    "max_age": "older history is erased (archive_age_ms_max)",
    "upgrade": "an earlier release did not record it",
    "no_spare_space": "no space for more (archive_bytes)",
    "clock": "expired while the clocks were ahead",
    "thinned": "thinned earlier, or by another member",
    "unavailable": "the archive is unavailable",
}


@click.command(epilog="\b\nExample:\n  lastgood status --endpoints 127.0.0.1:7801,127.0.0.1:7802")
@client_options
def status(client: Client) -> None:
    """Show the leader, node and disk status, history retention, and any problems that need attention.

    FREE is the free space on the node's disk. LAG is the number of log entries that it lacks. HISTORY is "complete" if
    it has all the history that the other members have. Retention is that of the leader's archive.

    Piped output has no verdict and more columns. FULL IN is the time until the disk is full, at the rate of the last
    ten minutes. RESTART is "yes" if the other nodes can commit writes without this one. LIMITED BY shows a space that
    has less history than the others, and REASON explains why retention is shorter than the maximum.
    """
    clusters: dict[str, lastgood.ClusterStatus] = {}
    open_steps: list[str] = []
    errors_by_cluster: dict[str, str] = {}
    misplaced_spaces: dict[str, lastgood.SpacesFound] = {}

    async def fetch_status(store: lastgood.Store) -> lastgood.ClusterStatus:
        cluster = await store.cluster()
        if cluster.leader is None and store.stream.fleet == "?":
            cluster = await _await_first_leader(client, store)
        if (fleet := await store.fleet()) is not None:
            clusters.update(await fleet.all(lambda cluster_store: cluster_store.cluster()))
            with suppress(lastgood.Unavailable, lastgood.NoAnswer, lastgood.NoLeader):  # of the first cluster
                open_steps.extend(await fleet.steps.open_steps())
            errors_by_cluster.update({name: reason for name, reason in fleet.down.items() if name not in clusters})
            misplaced_spaces.update(await fleet.misplaced())
        return cluster

    cluster = client.run(fetch_status)
    if clusters:
        _show_fleet(client, clusters, open_steps, errors_by_cluster, misplaced_spaces)
        return
    _show_cluster(client, cluster)


async def _await_first_leader(client: Client, store: lastgood.Store) -> lastgood.ClusterStatus:
    """Waits for a leader, which a node that has just started needs to learn whether it belongs to a fleet.

    If none is elected, prints that node's own view and fails.
    """
    try:
        async with asyncio.timeout(ELECTION_WAIT_S if client.out.terminal else None):
            await store.fleet()
    except (TimeoutError, lastgood.NoLeader, lastgood.NoAnswer) as error:
        command_failure = failure(error)
        _show_cluster(client, await store.cluster(), error=command_failure.document)
        if not client.out.terminal:
            click.echo(f"Error: {command_failure.message}", err=True)
        raise click.exceptions.Exit(command_failure.exit_code) from None
    return await store.cluster()


def _is_forming(client: Client, cluster: lastgood.ClusterStatus) -> bool:
    """Returns whether the cluster is still waiting for its initial members.

    A restarted node may not know its cluster's identity either, so only the readiness checks can decide this.
    """
    if cluster.identity:
        return False
    for url in client.endpoints:
        response = probe(url, "/readyz", trust=Secrets(client.cacert))
        if response is not None and isinstance(response[1], list):
            return any(check["name"] == "open" for check in response[1])
    return False


def _show_cluster(client: Client, cluster: lastgood.ClusterStatus, **json_fields: object) -> None:
    out = client.out
    is_forming = _is_forming(client, cluster)
    displayed_status = with_readiness(cluster, is_forming=is_forming)

    def print_text() -> None:
        warnings = [*_warnings(cluster, Secrets(client.cacert))]
        if out.terminal:
            out.paragraph(waiting_text(cluster) if is_forming else verdict(cluster, has_warnings=bool(warnings)))
            _print_overview(out, displayed_status, warnings)
            return
        fields = "cluster=cluster_id leader term committed=commit_index applied=applied_index level=cluster_version"
        out.show(cluster, fields)
        columns = "node=id role state reachable free full_in restart lag=lag_entries http version level history"
        out.show([_node_row(node) for node in displayed_status.nodes], columns)
        if retention_rows := _retention_rows(cluster):
            out.show(retention_rows, RETENTION_COLUMNS)
        for warning in warnings:
            out.say(warning)
        if is_forming:
            out.say(waiting_text(cluster))

    if is_forming:
        json_fields["waiting_for"] = unreachable_ids(cluster)
    out.document(msgspec.structs.asdict(displayed_status) | json_fields, print_text)


def _print_overview(out: Output, cluster: lastgood.ClusterStatus, warnings: list[str]) -> None:
    """Prints what follows the verdict on a terminal."""
    rows = [_node_row(node) | {"state": node_state(node)} for node in cluster.nodes]
    out.show(rows, "node=id role state free lag=lag_entries version history")
    if cluster.identity:
        out.paragraph(f"Cluster {cluster.cluster_id} is at feature level {cluster.cluster_version}.")
        previous_retention = None
        for row in _retention_rows(cluster):
            limits = [row["limited_by"] and f"limited by {row['limited_by']}", row["reason"]]
            retention = "; ".join(filter(None, [row["for_the_last"], *limits]))
            if retention != previous_retention:  # a finer resolution includes the coarser ones
                out.paragraph(f"{row['all_spaces_have'].replace('each', 'Every')} is retained for {retention}.")
            previous_retention = retention
    for warning in warnings:
        out.paragraph(f"Warning: {warning}")


def _print_fleet_overview(
    client: Client, clusters: dict[str, lastgood.ClusterStatus], errors_by_cluster: dict[str, str]
) -> None:
    out = client.out
    warnings = {name: [*_warnings(cluster, Secrets(client.cacert))] for name, cluster in clusters.items()}
    for name in errors_by_cluster:
        out.paragraph(f"Cluster {name}: Unavailable: no node responded.")
    for name, cluster in clusters.items():
        out.paragraph(f"Cluster {name}: {verdict(cluster, has_warnings=bool(warnings[name]))}")
    for name, cluster in clusters.items():
        out.say("")
        out.say(f"Cluster {name}")
        _print_overview(out, with_readiness(cluster), warnings[name])


def _show_fleet(
    client: Client,
    clusters: dict[str, lastgood.ClusterStatus],
    open_steps: list[str],
    errors_by_cluster: dict[str, str],
    misplaced_spaces: dict[str, lastgood.SpacesFound],
) -> None:
    """Shows all clusters of a fleet as one."""
    displayed_statuses = {name: with_readiness(cluster) for name, cluster in clusters.items()}

    def print_tables() -> None:
        rows = [{"cluster": name, **_node_row(node)} for name, one in displayed_statuses.items() for node in one.nodes]
        client.out.show(
            rows, "cluster node=id role state reachable free full_in restart lag=lag_entries http version history"
        )
        if retention_rows := [
            {"cluster": name, **row} for name, one in clusters.items() for row in _retention_rows(one)
        ]:
            client.out.show(retention_rows, f"cluster {RETENTION_COLUMNS}")
        for name, one in clusters.items():
            for warning in _warnings(one, Secrets(client.cacert)):
                client.out.say(f"cluster {name}: {warning}")

    def print_text() -> None:
        if client.out.terminal:
            _print_fleet_overview(client, clusters, errors_by_cluster)
        else:
            print_tables()
        for step in open_steps:
            client.out.say(step)
        for name, found in misplaced_spaces.items():
            more = f" and {found.count - len(found.spaces):,} more" if found.count > len(found.spaces) else ""
            client.out.say(
                f"cluster {name} has spaces that clients cannot find, because they belong in another cluster: "
                f"{', '.join(names[name])}{more}. Use --cluster {name} to read or delete them"
            )

    names = {name: [one.name for one in found.spaces] for name, found in misplaced_spaces.items()}
    client.out.document(
        {"clusters": displayed_statuses, "open": open_steps, "down": errors_by_cluster, "misplaced": names}, print_text
    )


def _node_row(node: lastgood.NodeStatus) -> dict[str, Any]:
    disk = node.disk
    return {
        **msgspec.structs.asdict(node),
        "state": node_state(node) if node.reachable else node.state,
        "history": state_of(node),
        "free": disk and size_text(disk.free_bytes),
        "full_in": disk and disk.full_in_s and span_text(disk.full_in_s),
        "restart": None if node.safe_to_restart is None else "yes" if node.safe_to_restart else "no",
    }


def _retention_rows(cluster: lastgood.ClusterStatus) -> list[dict[str, Any]]:
    """Describes the retention that all spaces have at each resolution. Nodes before 0.6.0 report only seconds."""
    rows = (
        ("each change", "changes", cluster.archive_changes_s, cluster.archive_changes_space),
        ("each second", "seconds", cluster.archive_s, cluster.archive_space),
        ("each minute", "minutes", cluster.archive_minutes_s, cluster.archive_minutes_space),
    )
    return [
        {
            "all_spaces_have": label,
            "for_the_last": span_text(retention_s),
            "limited_by": limiting_space,
            "reason": _retention_limit_reason(cluster, resolution),
        }
        for label, resolution, retention_s, limiting_space in rows
        if retention_s is not None
    ]


def _retention_limit_reason(cluster: lastgood.ClusterStatus, resolution: str) -> str | None:
    code = cluster.archive_reasons.get(resolution)
    return code and RETENTION_LIMIT_REASONS.get(code, code)


def _transfer_text(transfer: lastgood.Transfer) -> str:
    details = [f"gets a transfer from {transfer.peer or 'another node'}"]
    if transfer.total_bytes:
        details.append(f"{size_text(transfer.done_bytes)} of {size_text(transfer.total_bytes)}")
    if transfer.eta_s:
        details.append(f"{span_text(transfer.eta_s)} left")
    return ", ".join(details) + (f"; {transfer.state}: {transfer.reason}" if transfer.reason else "")


def _warnings(cluster: lastgood.ClusterStatus, trust: Secrets) -> Iterator[str]:
    voters = [node for node in cluster.nodes if node.role != "learner"]
    there = sum(node.reachable is not False for node in voters)
    if 2 * there <= len(voters):
        reached = f"{there} of {len(voters)} nodes can be reached"
        yield f"{reached}, no quorum: writes are unavailable until another node returns"
    for node in cluster.nodes:
        disk, ahead_s = node.disk, node.clock_ahead_s or 0
        if node.state == "down" and node.reachable:
            yield f"{node.id}: it runs, but is not ready: {why_not_ready(node.http or '', trust=trust)}"
        for fault in node.unanswered:
            yield f"{node.id}: {fault}"
        if node.unanswered:
            yield f"{node.id}: if an address is wrong, correct it with `lastgood members update {node.id}`"
        if node.copy is not None:
            yield f"{node.id}: {_transfer_text(node.copy)}"
        if incomplete := why_incomplete(node):
            yield incomplete
        if node.history is not None and node.history.lost_gaps:
            yield f"{node.id}: gaps in history that no member can fill: {node.history.lost_gaps}"
        if disk is not None and disk.full:
            left = f"{disk.path} has {size_text(disk.free_bytes)} free, and writes need {size_text(disk.needed_bytes)}"
            yield f"{node.id}: the disk is full: {left}. Free space there, or delete spaces: `space list --sort size`"
        elif disk is not None and disk.full_in_s is not None and disk.full_in_s < DISK_FULL_WARNING_S:
            yield f"{node.id}: the disk will be full in {span_text(disk.full_in_s)} at the current rate"
        if abs(ahead_s) >= CLOCK_SKEW_WARNING_S:
            side = "ahead of" if ahead_s > 0 else "behind"
            yield f"{node.id}: the clock is {span_text(abs(ahead_s))} {side} the others"
    for other in cluster.others:
        made = "which was recovered from this one" if other.successor else "from which this one was recovered"
        yield (
            f"cluster {other.cluster_id}, {made}, runs too ({', '.join(other.nodes)}): only one can stay, see "
            "docs/recovery.md#two-clusters-run"
        )
    if cluster.archive_space is not None and cluster.archive_s is not None:
        reason = _retention_limit_reason(cluster, "seconds") or "it has a large share of the archive (archive_bytes)"
        yield f"{cluster.archive_space} has each second of the last {span_text(cluster.archive_s)} only: {reason}"
    for node_id in cluster.certificates_refused:
        yield f"{node_id}: cannot load its TLS files and still uses the previous certificate; see its log"
    for node_id in cluster.tokens_refused:
        yield f"{node_id}: has refused its token file and still uses the previous tokens; see its log"
    for node_id in sorted({*cluster.tokens_differ} - {*cluster.tokens_refused}):
        yield f"{node_id}: its token file differs from those of the other nodes, so a revoked token may still work"
    yield from _storage_warnings(cluster)
    if cluster.refused_busy:
        yield f"{cluster.refused_busy} requests refused within five minutes: there were too many at once"


def _storage_warnings(cluster: lastgood.ClusterStatus) -> Iterator[str]:
    """Warns of a nearly full key-value store, and of requests that were refused for lack of capacity.

    Nodes have one counter for full disks and a full key-value store, so the cause is inferred from what is full now.
    """
    causes = (
        ["too few nodes have free disk space"] if any(node.disk and node.disk.full for node in cluster.nodes) else []
    )
    if (used_ratio := cluster.keys_used_ratio or 0) >= KEYS_FULL_RATIO:
        causes.append("the key-value store is full")
        limits = f"{KEYS_MAX:,} keys and {KEYS_BYTES_MAX >> 20} MiB"
        yield f"the key-value store is {used_ratio:.0%} full (the limits are {limits}): delete keys with `kv delete`"
    if cluster.refused_full:
        cause = ", or ".join(causes) or "disks or the key-value store were full"
        yield f"{cluster.refused_full} requests refused within five minutes: {cause}"


@click.command(epilog="\b\nExample:\n  lastgood safe-to-restart n2 && ssh db2 systemctl restart lastgood")
@click.argument("node", metavar="NODE", type=MEMBER)
@click.option("--wait", "wait_s", type=Duration(), default=0.0, help="How long to wait for a restart to become safe.")
@client_options
def safe_to_restart(client: Client, node: str, wait_s: float) -> None:
    """Check whether a node is safe to restart. Exits with 0 if the others can commit writes without it, or 1 if not.

    --wait fails immediately with fewer than three voters, because a restart is then never safe. Orchestrators can use
    GET /v1/cluster/members/NODE/safe-to-restart, which returns 200 or 409.

    A warning is printed if no other running member has the full history. It does not affect the exit status.
    """

    async def wait_until_safe(store: lastgood.Store) -> lastgood.SafeRestart:
        deadline = time.monotonic() + wait_s
        while True:
            try:
                return await store.safe_to_restart(node)
            except lastgood.Conflict:
                if (
                    time.monotonic() >= deadline
                    or sum(one.role != "learner" for one in (await store.cluster()).nodes) < 3
                ):
                    raise
            await asyncio.sleep(LOOK_S)

    response = client.run(wait_until_safe)
    if response.warning:
        warn(response.warning)
    client.out.document(response, lambda: client.out.say(f"{node} can be restarted"))


@click.command(
    epilog="\b\nExample:\n  lastgood watch --space room-17 --types rollback.confirmed,snapshot.created --json\n"
    "  lastgood watch --exec './load --now' room-17"
)
@click.argument("space", type=SPACE, required=False)
@click.option("--space", "space_option", type=SPACE, default=None, help="Only events of this space.")
@click.option("--types", default=None, metavar="TYPE,…", help="Only events of these types.")
@click.option(
    "--after", type=NATURAL, default=None, help="Start after this event; 0 starts at the oldest retained event."
)
@click.option("--count", type=Integer(1), default=None, help="Exit after this many events.")
@click.option("--exec", "argv", type=PROGRAM, metavar="CMD", help="Run CMD FILE with each new state of SPACE.")
@click.option("--every", "every_s", type=EVERY, default=None, help="Polling interval for --exec.  [default: 2s]")
@click.option("--unconfirmed", is_flag=True, help="With --exec: include the writes of open updates.")
@client_options
def watch(
    client: Client,
    space: str | None,
    space_option: str | None,
    types: str | None,
    after: int | None,
    count: int | None,
    argv: list[str] | None,
    every_s: int | None,
    unconfirmed: bool,
) -> None:
    """Stream events until Ctrl-C, or run a command for each new state of a space.

    --exec runs CMD without a shell once the state is fully downloaded. FILE contains a saved state as JSON, or
    otherwise the raw bytes. Writes made during an update are delivered once it is confirmed. With --unconfirmed, they
    are delivered immediately, followed by the old state if the update is rolled back. If CMD fails, it is retried
    later.
    """
    if space is not None and space_option is not None:
        raise click.UsageError("SPACE and --space are mutually exclusive")
    space = space or space_option
    if argv is not None:
        if space is None or types is not None or after is not None or count is not None:
            raise click.UsageError("--exec requires a SPACE and cannot be combined with --types, --after or --count")
        _exec_watcher(client, space, argv, every_s or 2, unconfirmed)
    if every_s is not None or unconfirmed:
        raise click.UsageError("--every and --unconfirmed require --exec")
    event_types = [name.strip() for name in types.split(",") if name.strip()] if types else None

    async def print_events(store: lastgood.Store) -> None:
        await store.fleet()  # from then on the events are those of all its clusters
        async for event in first(store.events(space=space, types=event_types, after=after), count):
            common_fields = {
                "seq": event.seq,
                "index": event.index,
                "type": event.type,
                "space": event.space,
                "at": event.at,
            }
            client.out.line(common_fields | event.facts, _event_text(event))

    try:
        client.run(print_events, doing="waiting for events; press Ctrl-C to stop")
    except KeyboardInterrupt:
        return


def _exec_watcher(client: Client, space: str, argv: list[str], every_s: int, unconfirmed: bool) -> NoReturn:
    """Replaces this process with the watcher, which does not need the modules that the CLI has loaded."""
    job = Job(
        space,
        argv,
        client.endpoints,
        client.token_file,
        client.cacert,
        client.timeout_s,
        every_s,
        client.out.as_json,
        unconfirmed,
    )
    watcher_argv = [sys.executable, "-P", "-m", Job.__module__, json_text(job._asdict())]
    os.execv(sys.executable, watcher_argv)


def _event_text(event: lastgood.Event) -> str:
    details = " ".join(
        f"{name}={value if isinstance(value, str) else json_text(value)}"
        for name, value in event.facts.items()
        if value is not None
    )
    sequence_number = "-" if event.seq is None else str(event.seq)
    return f"{moment(event.at) or '-'}  {sequence_number:>6}  {event.type:<19} {event.space or '-'}  {details}".rstrip()


@click.command(epilog="\b\nExample:\n  lastgood transfers --json")
@client_options
def transfers(client: Client) -> None:
    """Show running transfers and those that finished in the last ten minutes."""

    async def fetch_transfers(url: str) -> list[lastgood.Transfer] | lastgood.LastgoodError:
        try:
            async with client.connect([url]) as store:
                return await store.transfers()
        except lastgood.LastgoodError as error:
            return error

    responses = dict(zip(client.endpoints, client.at_each(fetch_transfers), strict=True))
    failures = [response for response in responses.values() if isinstance(response, lastgood.LastgoodError)]
    if len(failures) == len(responses):
        raise failure(failures[0])
    rows = [
        {"endpoint": url, **msgspec.structs.asdict(transfer)}
        for url, response in responses.items()
        if isinstance(response, list)
        for transfer in response
    ]
    columns = (
        "endpoint purpose dir=direction peer state codec done=done_bytes total=total_bytes resent=resent_bytes "
        "resumes rate=rate_bytes_per_s limit=limit_bytes_per_s eta_s"
    )
    if client.out.terminal:
        columns = "endpoint dir=direction peer state done=done_bytes total=total_bytes resumes rate=rate_bytes_per_s"
    size_formatters = dict.fromkeys(("done_bytes", "total_bytes", "resent_bytes"), size_text)
    rate_formatters = dict.fromkeys(("rate_bytes_per_s", "limit_bytes_per_s"), rate_text)

    def print_text() -> None:
        client.out.show(rows, columns, **size_formatters, **rate_formatters)
        for row in rows:
            if row["reason"] is not None:
                client.out.say(f"{row['endpoint']} {row['purpose']} {row['direction']}: {row['reason']}")

    client.out.document(rows, print_text)


# ------------------------------------------------------------------
# `lastgood history`: shows the latest activity, with a line for each action and each trouble.

CONSISTENT_READ_TIMEOUT_S: Final = 3.0  # after that the node answers from what it knows itself


@click.command(epilog="\b\nExample:\n  lastgood history\n  lastgood history --limit 5 --json")
@click.option(
    "--limit",
    type=Integer(1, 1000),
    default=20,
    show_default=True,
    help="Maximum number of entries to show, newest first.",
)
@client_options
def history(client: Client, limit: int) -> None:
    """Show recent releases, updates, rollbacks and node faults, newest first.

    Node faults are limited to those that the responding node has seen since it started.
    """

    async def fetch_events(store: lastgood.Store) -> list[lastgood.Happening]:
        try:
            async with asyncio.timeout(CONSISTENT_READ_TIMEOUT_S):
                return await store.history(limit=limit)
        except (TimeoutError, lastgood.LastgoodError):  # without a majority there is something to show too
            return await store.history(limit=limit, stale=True)

    events = client.run(fetch_events)

    def print_text() -> None:
        for event in events:
            _print_event(client.out, event)
            for step in event.steps:
                click.echo(readable(f"  {moment(step.at)}  {step.what}{f' by {step.by}' if step.by else ''}"))

    client.out.document(events, print_text)


def _print_event(out: Output, event: lastgood.Happening) -> None:
    what, *facts = _describe_event(event)
    label, undo = "undo it", None
    if event.undo and event.service is None:
        undo = f"lastgood rollback {event.undo}{f' --only {shell_word(event.only)}' if event.only else ''}"
    elif event.kind == "rollback" and event.spaces == 1 and event.named and event.named[0].back is not None:
        label = "what was there"  # scripts look for the released wording
        undo = f"lastgood rollback {event.named[0].space} {event.named[0].back}"
    if out.terminal:
        what = re.sub(" leads$", " became the leader", what.replace(" below '", " with prefix '"))
    heading = f"{moment(event.at)}  {what}"
    if not out.terminal:
        out.say("; ".join([heading, *facts]) + (f"; {label}: {undo}" if undo else ""))
        return
    out.paragraph(heading)
    out.paragraph("; ".join(facts), indent="  ")
    if undo:
        out.say(f"  undo: {undo}")


def _describe_event(one: lastgood.Happening) -> list[str]:
    facts = []
    if who := author(one):
        facts.append(f"by {who}")
    names = [space.space for space in one.named]
    if names and names[0] not in one.what.split():
        more = f" and {one.spaces - len(names):,} more" if one.spaces > len(names) else ""
        facts.append(f"{', '.join(names)}{more}")
    if one.undone:
        facts.append(f"{one.undone:,} change{'s' * (one.undone > 1)} undone")
    if one.reason:
        facts.append(one.reason)
    # The API keeps the older wording because released SDKs match it.
    what = one.what.replace(" went back", " rolled back").replace(", and deleted were ", ", and deleted ")
    if one.is_undo:
        what = "undid the rollback of " + re.sub("( was| were)? rolled back", "", what, count=1)
    return [what.replace(" deleted came back", " restored"), *facts]
