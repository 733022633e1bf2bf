"""Deletes or unpins many snapshots with one request each, for `lastgood snapshot delete` and `unpin`.

The removal is not atomic. If it is interrupted, the same command continues with the remaining snapshots.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, NamedTuple

import click
import msgspec

import lastgood
from lastgood.api.moments import AtLabel
from lastgood.connection.calls import none_if_not_found
from lastgood_server.tools.cli.client import EXIT_NO_RESPONSE, EXIT_REFUSED, Client, Failure, failure_with_notes
from lastgood_server.tools.cli.output import format_count, warn

CONCURRENT_SNAPSHOTS: Final = 64


class Labelled(NamedTuple):
    """Selects all snapshots with a label in the spaces under a prefix."""

    prefix: str
    label: str


type Selection = Labelled | tuple[str, str]  # or a space with the ID or `@label` of one snapshot


class Protected(msgspec.Struct):
    """A snapshot that cannot be deleted."""

    space: str
    id: int
    reason: str


class Report(msgspec.Struct):
    """The result of a command. `changed` counts the snapshots that were deleted or unpinned, or would be."""

    dry_run: bool
    matched: int = 0
    changed: int = 0
    protected: list[Protected] = []


type Step = Callable[[lastgood.Space, lastgood.Snapshot], Awaitable[None]]


def delete_many(client: Client, selection: Selection, *, dry_run: bool) -> None:
    report = Report(dry_run)

    async def delete(space: lastgood.Space, snapshot: lastgood.Snapshot) -> None:
        reason = _describe_pins(snapshot.pins)
        if reason is None and dry_run and await _is_needed_by_update(space, snapshot):
            reason = "an open update needs it"
        if reason is None and not dry_run:
            try:
                await space.delete_snapshot(snapshot)
            except (lastgood.Pinned, lastgood.UpdateInProgress) as error:
                reason = error.detail
        if reason is None:
            report.changed += 1
        else:
            report.protected.append(Protected(snapshot.space, snapshot.id, reason))

    _run(client, selection, report, delete, "would delete" if dry_run else "deleted")
    if report.protected:
        raise click.exceptions.Exit(EXIT_REFUSED)


def unpin_many(client: Client, selection: Selection, holder: str, *, dry_run: bool) -> None:
    report = Report(dry_run)

    async def unpin(space: lastgood.Space, snapshot: lastgood.Snapshot) -> None:
        if holder in snapshot.pins:
            if not dry_run:
                await space.unpin(snapshot, holder)
            report.changed += 1
        if (reason := _describe_pins([pin for pin in snapshot.pins if pin != holder])) is not None:
            report.protected.append(Protected(snapshot.space, snapshot.id, reason))

    _run(client, selection, report, unpin, "would unpin" if dry_run else "unpinned")


def _run(client: Client, selection: Selection, report: Report, step: Step, verb: str) -> None:
    """Runs `step` for each selected snapshot, and prints the report. Raises Failure."""

    async def process(store: lastgood.Store, listed: lastgood.Snapshot) -> None:
        # The name may belong to another space by now, whose snapshot with the same ID must stay.
        space = await store.space(listed.space)
        snapshot = await space.get_snapshot(listed.id)
        if (snapshot.uid, snapshot.index) == (listed.uid, listed.index):
            await step(space, snapshot)

    async def process_all(store: lastgood.Store) -> list[str]:
        """Returns the clusters of a fleet that did not respond."""
        try:
            async for batch in _list_in_batches(store, selection):
                report.matched += len(batch)
                steps = (none_if_not_found(process(store, listed)) for listed in batch)
                for outcome in await asyncio.gather(*steps, return_exceptions=True):
                    if isinstance(outcome, BaseException):
                        raise outcome
        except lastgood.LastgoodError as error:
            if report.changed and not report.dry_run:
                error.add_note(f"{format_count(report.changed, 'snapshot')} had been {verb}; rerun the command")
            raise failure_with_notes(error, local=client.local) from None
        fleet = await store.fleet()
        return [] if fleet is None else sorted(fleet.ever_down | fleet.down)

    down_clusters = client.run(process_all, status_message="going through the snapshots")
    if isinstance(selection, Labelled) and not report.matched and not down_clusters:
        label = client.out.moment(str(AtLabel(selection.label)))
        detail = f"no space that begins with {selection.prefix!r} has a snapshot '{label}'"
        raise Failure(detail, code="not_found")
    report.protected.sort(key=lambda snapshot: (snapshot.space, snapshot.id))
    for snapshot in report.protected:
        warn(f"snapshot {snapshot.id} of {snapshot.space} is protected: {snapshot.reason}")
    summary = f"{verb} {report.changed:,} of {format_count(report.matched, 'snapshot')}"
    client.out.line(report, f"{summary}; {len(report.protected):,} protected" if report.protected else summary)
    if down_clusters:
        detail = f"the snapshots in cluster {', '.join(down_clusters)} were skipped; rerun the command"
        raise Failure(detail, exit_code=EXIT_NO_RESPONSE, code="unavailable")


async def _list_in_batches(store: lastgood.Store, selection: Selection) -> AsyncIterator[list[lastgood.Snapshot]]:
    if not isinstance(selection, Labelled):
        space, ref = selection
        yield [await (await store.space(space)).get_snapshot(ref)]
        return
    batch = []
    async for snapshot in store.snapshots(selection.prefix, label=selection.label):
        batch.append(snapshot)
        if len(batch) == CONCURRENT_SNAPSHOTS:
            yield batch
            batch = []
    yield batch


def _describe_pins(holders: list[str]) -> str | None:
    return f"it is pinned by {', '.join(holders)}" if holders else None


async def _is_needed_by_update(space: lastgood.Space, snapshot: lastgood.Snapshot) -> bool:
    """A space has at most one open update, which needs the newest snapshot that an update has taken."""
    if snapshot.reason != "update" or (await space.info()).state != "updating":
        return False
    return snapshot.id == await anext((other.id async for other in space.snapshots() if other.reason == "update"), 0)
