"""`lastgood snapshot …`: takes, lists, pins, compares and deletes snapshots."""

from __future__ import annotations

from typing import Any, get_args

import click
from msgspec import UNSET

import lastgood
from lastgood.requests import SnapshotKind
from lastgood_server.tools.cli.client import Client, client_options, first
from lastgood_server.tools.cli.output import Output, counted, size_text
from lastgood_server.tools.cli.refs import AGE, LABEL, SNAPSHOT, SPACE, SPACE_AT, Integer, compared_moments
from lastgood_server.tools.cli.update import tell_on_trial


@click.group(epilog="\b\nExample:\n  lastgood snapshot create room-17 --label v2.3.0")
def snapshot() -> None:
    """Create, list, show, compare, pin and delete snapshots."""


@snapshot.command(
    "create",
    epilog="\b\nExample:\n  lastgood snapshot create room-17 --label v2.3.0\n  "
    "lastgood snapshot create room-1 room-2 --label release",
)
@click.argument("spaces", type=SPACE, nargs=-1)
@click.option("--prefix", default=None, help="Select all spaces with this prefix.")
@click.option(
    "--label",
    type=LABEL,
    default=None,
    help="Label for the snapshot. @LABEL refers to the newest snapshot with that label.",
)
@click.option(
    "--kind",
    type=click.Choice(["auto", "incremental", "full"]),
    default="auto",
    show_default=True,
    help="Kind of snapshot. With auto, the space's policy decides whether it becomes a new baseline.",
)
@click.option("--ttl-s", "--ttl", type=AGE, default=None, help="Delete the snapshot after this duration, such as 12h.")
@click.option("--pin", is_flag=True, help="Keep the snapshot until it is unpinned.")
@client_options
def create(
    client: Client, spaces: tuple[str, ...], prefix: str | None, label: str | None, kind: str, **options: Any
) -> None:
    """Take a snapshot of a space, or of several spaces at the same moment."""
    if bool(spaces) == (prefix is not None):
        raise click.UsageError("specify space names or --prefix")
    many = prefix is not None or len(spaces) > 1
    if many and kind != "auto":
        raise click.UsageError("--kind applies only to a single space")

    async def take(store: lastgood.Store) -> lastgood.Snapshot | lastgood.Cut:
        if label is not None:
            await tell_on_trial(store, spaces, prefix)
        if many:
            names = None if prefix is not None else spaces
            return await store.snapshot_many(names, prefix=prefix, label=label, **options)
        handle = await store.space(spaces[0])
        return await handle.snapshot(label, kind=kind, **options)

    made = client.run(take)

    def human() -> None:
        if isinstance(made, lastgood.Cut) and made.spaces is not UNSET:
            client.out.say(f"took snapshots of {made.spaces} spaces")
        elif client.out.terminal:
            client.out.paragraph(_summary(made.snapshots if isinstance(made, lastgood.Cut) else [made]))
        elif isinstance(made, lastgood.Cut):
            _table(client.out, made.snapshots, with_space=True)
        else:
            _show(client.out, made)

    client.out.document(made, human)


@snapshot.command(
    "list",
    epilog="\b\nExample:\n  lastgood snapshot list room-17\n  lastgood snapshot list --prefix room- --label good",
)
@click.argument("space", type=SPACE, required=False)
@click.option("--prefix", default=None, help="List the snapshots of all spaces with this prefix, ordered by space.")
@click.option("--label", default=None, help="List only snapshots with this label.")
@click.option("--kind", type=click.Choice(get_args(SnapshotKind)), help="List only snapshots of this kind.")
@click.option("--limit", type=Integer(1), default=None, help="Maximum number of entries to show.")
@client_options
def list_(
    client: Client,
    space: str | None,
    prefix: str | None,
    label: str | None,
    kind: SnapshotKind | None,
    limit: int | None,
) -> None:
    """List the snapshots of a space, or of several spaces, newest first."""
    if (space is None) == (prefix is None):
        raise click.UsageError("specify either a space name or --prefix")
    label = label and label.removeprefix("@")

    async def of_prefix(store: lastgood.Store) -> list[lastgood.Snapshot]:
        return [row async for row in first(store.snapshots(prefix or "", label=label, kind=kind), limit)]

    async def of_space(handle: lastgood.Space) -> list[lastgood.Snapshot]:
        matching = (row async for row in handle.snapshots() if label in (None, row.label) and kind in (None, row.kind))
        return [row async for row in first(matching, limit)]

    snapshots = client.run(of_prefix) if space is None else client.on(space, of_space)
    client.out.document(snapshots, lambda: _table(client.out, snapshots, with_space=space is None))


@snapshot.command("show", epilog="\b\nExample:\n  lastgood snapshot show room-17 @v2.3.0")
@click.argument("place", metavar="SPACE", type=SPACE_AT)
@click.argument("ref", metavar="ID|@LABEL", type=SNAPSHOT, required=False)
@client_options
def show(client: Client, place: tuple[str, str | None], ref: str | None) -> None:
    """Show one snapshot. `room-17@2` and `room-17 2` mean the same."""
    space, ref = _selected(place, ref)
    found = client.on(space, lambda handle: handle.get_snapshot(ref))
    client.out.document(found, lambda: _show(client.out, found))


@snapshot.command("diff", epilog="\b\nExample:\n  lastgood snapshot diff room-17 @v2.3.0 live")
@click.argument("place", metavar="SPACE", type=SPACE_AT)
@click.argument("a", metavar="ID|@LABEL", required=False)
@click.argument("b", metavar="[ID|@LABEL|live]", required=False)
@client_options
def diff(client: Client, place: tuple[str, str | None], a: str | None, b: str | None) -> None:
    """Show which pages differ between two snapshots, or between one and the live space."""
    space, a, b = compared_moments(place, a, b)
    base = str(SNAPSHOT.convert(a, None, None))
    other = None if b == "live" else str(SNAPSHOT.convert(b, None, None))
    found = client.on(space, lambda handle: handle.diff(base, other))

    def human() -> None:
        client.out.say(
            f"{found.pages_changed} page{'s' * (found.pages_changed != 1)} changed ({size_text(found.bytes_changed)})"
        )
        if found.ranges:
            client.out.table(["first page", "count"], found.ranges)

    client.out.document(found, human)


@snapshot.command("pin", epilog="\b\nExample:\n  lastgood snapshot pin room-17 @v2.3.0 --holder release-notes")
@click.argument("place", metavar="SPACE", type=SPACE_AT)
@click.argument("ref", metavar="ID|@LABEL", type=SNAPSHOT, required=False)
@click.option("--holder", default="default", show_default=True, help="Name of the pin; each holder removes its own.")
@client_options
def pin(client: Client, place: tuple[str, str | None], ref: str | None, holder: str) -> None:
    """Keep a snapshot until it is unpinned."""
    space, ref = _selected(place, ref)
    found = client.on(space, lambda handle: handle.pin(ref, holder))
    client.out.line(found, f"snapshot {found.id} is pinned by {', '.join(found.pins)}")


@snapshot.command("unpin", epilog="\b\nExample:\n  lastgood snapshot unpin room-17 @v2.3.0 --holder release-notes")
@click.argument("place", metavar="SPACE", type=SPACE_AT)
@click.argument("ref", metavar="ID|@LABEL", type=SNAPSHOT, required=False)
@click.option("--holder", default="default", show_default=True, help="Name of the pin; each holder removes its own.")
@client_options
def unpin(client: Client, place: tuple[str, str | None], ref: str | None, holder: str) -> None:
    """Remove a pin."""
    space, ref = _selected(place, ref)

    async def work(handle: lastgood.Space) -> tuple[bool, lastgood.Snapshot]:
        before = await handle.get_snapshot(ref)
        return holder in before.pins, await handle.unpin(before.id, holder)

    had_pin, found = client.on(space, work)
    held = f"is still pinned by {', '.join(found.pins)}" if found.pins else "is not pinned any more"
    if not had_pin:
        held = f"had no pin of {holder!r}, and {held}" if found.pins else "was not pinned"
    client.out.line(found, f"snapshot {found.id} {held}")


@snapshot.command("delete", epilog="\b\nExample:\n  lastgood snapshot delete room-17 12")
@click.argument("place", metavar="SPACE", type=SPACE_AT)
@click.argument("ref", metavar="ID|@LABEL", type=SNAPSHOT, required=False)
@client_options
def delete(client: Client, place: tuple[str, str | None], ref: str | None) -> None:
    """Delete a snapshot."""
    space, ref = _selected(place, ref)

    async def work(handle: lastgood.Space) -> str:
        gone = await handle.get_snapshot(ref)
        await handle.delete_snapshot(gone.id)
        near = (await handle.info()).undo_from_lvc <= gone.lvc
        return f"; `lastgood rollback {space} lvc:{gone.lvc}` can still restore that state" if near else ""

    document = {"space": space, "deleted": ref}
    client.out.line(document, f"deleted snapshot {ref} of {space}{client.on(space, work)}")


def _selected(place: tuple[str, str | None], ref: str | None) -> tuple[str, str]:
    """Returns the space and the snapshot of `SPACE SNAPSHOT` or `SPACE@SNAPSHOT`. Raises UsageError."""
    space, at = place
    if (at is None) == (ref is None):
        raise click.UsageError(f"specify one snapshot, as in `{space} 2` or `{space}@2`")
    return space, str(SNAPSHOT.convert(at or ref, None, None))


def _summary(snapshots: list[lastgood.Snapshot]) -> str:
    label = f" (@{snapshots[0].label})" if snapshots and snapshots[0].label else ""
    if len(snapshots) != 1:
        return f"took snapshots of {counted(len(snapshots), 'space')}{label}"
    taken = snapshots[0]
    pages = counted(taken.pages, "page") if taken.kind == "full" else counted(taken.dirty_pages, "dirty page")
    return f"snapshot {taken.id} of {taken.space}{label}: {taken.kind}, {pages}{', pinned' if taken.pins else ''}"


def _show(out: Output, one: lastgood.Snapshot) -> None:
    members = "snapshot=id label space kind base lvc epoch root size pages dirty_pages bytes index created expires pins"
    out.show(one, members, kind=lambda kind: f"{kind} ({one.reason})", pins=lambda holders: ", ".join(holders) or None)


def _table(out: Output, found: list[lastgood.Snapshot], *, with_space: bool) -> None:
    members = f"{'space ' * with_space}id label kind reason lvc size dirty=dirty_pages created pins"
    if out.terminal:
        has_pins = any(listed.pins for listed in found)
        members = f"{'space ' * with_space}id label kind lvc size created{' pins' * has_pins}"
    out.show(found, members, size=size_text, pins=lambda holders: ",".join(holders) or None)
