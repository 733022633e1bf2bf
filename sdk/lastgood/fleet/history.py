"""History of a fleet: merges the entries that each cluster has for its part of a step into one entry."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from lastgood import requests
from lastgood.answers import Happening, KeyEntry, Update
from lastgood.api.events import NAMED, rollback_text
from lastgood.api.operation import FLEET_KEYS
from lastgood.connection.calls import PAGE, listed
from lastgood.connection.stream import Stream
from lastgood.fleet.aside import records_in
from lastgood.fleet.ids import UNDO, undo_in

_EVENTS: Final = msgspec.msgpack.Decoder(list[dict[str, Any]]).decode


class Part(NamedTuple):
    """Entry of one cluster.

    `step`: equal for all parts of a step; None if the entry can't be part of one. `facts`: the event of a rollback of
    many spaces, or the notice of an update.
    """

    row: Happening
    step: int | str | None
    facts: dict[str, Any]


async def parts_of(stream: Stream, args: requests.ListHistory, shown: Callable[[Update], Update]) -> list[Part]:
    """Returns the history of one cluster. `shown`: gives an update the id that the fleet knows."""
    rows: list[Happening] = await stream.ask(replace(args))
    asked = requests.ListUpdates(limit=args.limit, consistency=args.consistency)
    updates = {one.id: shown(one) for one in await stream.ask(asked)}
    # An entry loses the label of its undo when that was used. The event keeps it.
    ask = partial(stream.call, "getEvents", decode=_EVENTS, changing=False)
    events = requests.GetEvents(types="spaces.rolled_back", limit=PAGE)
    rollbacks = {one["at"]: one async for one in listed(ask, events, "index", lambda last: last["seq"])}

    def part(row: Happening) -> Part:
        if (update := updates.get(row.update)) is not None:
            return Part(replace(row, update=update.id), update.id, {"notice": update.notice})
        facts = rollbacks.get(row.at)
        if facts and row.what.endswith(rollback_text(facts, row.named)) and not UNDO.fullmatch(f"@{facts['undo']}"):
            return Part(row, facts["undo"], facts)
        return Part(row, None, {})

    # A rollback below the fleet's own prefix has no spaces: it only gives new epochs after a rollback of keys.
    return [one for one in map(part, rows) if one.facts.get("prefix") != FLEET_KEYS]


def troubles(entries: list[KeyEntry], pending: list[str], down: dict[str, str], now: str) -> list[Happening]:
    """Returns entries for what no cluster's history has: clusters that are down, the `pending` steps, and those
    among the fleet's keys that were set aside."""
    rows = [Happening(now, now, "node", f"cluster {name} is down", "trouble", reason=why) for name, why in down.items()]
    rows += [Happening(now, now, "node", what, "open") for what in pending]
    return rows + [
        Happening(one.at, one.at, "node", one.what, "trouble", reason=one.why) for one in records_in(entries).values()
    ]


def merged(found: dict[str, list[Part]], copied: int) -> list[Happening]:
    """Returns the entries of all clusters, newest first. `copied`: see `Map`."""
    steps: dict[object, dict[str, Part]] = {}
    for name in sorted(found):  # the part of the first cluster stands for all
        for number, part in enumerate(found[name]):
            # Clusters that were split from one cluster have the same entries from before the split.
            same = steps.setdefault(part.step or (part.row.at, part.row.what, *part.row.named), {})
            (steps.setdefault((name, number), {}) if name in same else same)[name] = part
    return sorted((_whole(parts, copied) for parts in steps.values()), key=lambda row: row.at, reverse=True)


def _whole(parts: dict[str, Part], copied: int) -> Happening:
    """Returns one entry for these parts."""
    (name, (row, step, facts)), *_ = parts.items()
    if step is None and len(parts) == 1 and row.kind not in ("route", "keys"):
        return replace(row, what=f"{name}: {row.what}", undo=undo_in(name, row.undo))
    if step is None or (row.update is not None and row.update <= copied):
        return row
    rows = [part.row for part in parts.values()]
    named = [space for one in rows for space in one.named][:NAMED]
    if row.update is None:
        sums = {key: sum(part.facts[key] for part in parts.values()) for key in ("changed", "made", "restored")}
        deleted = [space for part in parts.values() for space in part.facts.get("deleted", ())]
        what = row.what.removesuffix(rollback_text(facts, row.named))  # keeps the text about a route
        what += rollback_text({**facts, **sums, "deleted": deleted}, named)
    else:
        notices = [(part.row.what, part.facts["notice"]) for part in parts.values() if part.row is not row]
        what = "; ".join([row.what, *(notice for told, notice in notices if notice and notice in told)])
    spaces, undone = sum(one.spaces for one in rows), sum(one.undone for one in rows)
    return replace(row, what=what, spaces=spaces, named=named, undone=undone)
