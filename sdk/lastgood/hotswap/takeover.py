"""Decides how a version takes over a state: whether `migrate` runs, what it is told, and what is recorded afterwards.

`plan_takeover` is a pure function of the state's lineage, so that swaps, starts and rollbacks decide alike.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from lastgood.hotswap.lineage import NAME_CHARS_MAX, VERSIONS_MAX, Lineage, Migration, digest

NUMBERED: Final = re.compile(r"(\D*)(\d{1,18}(?:[._-]\d{1,18})*)")
REPLACES_MAX: Final = 32
REPLACES_DIGEST_BYTES: Final = 4


@dataclass(frozen=True)
class Origin:
    """History of the state that is being migrated. `migrate` receives it if it requires an argument `origin`.

    `from_version` is the second argument of `migrate`. `last_run` is the version that ran the state last. `newest` is
    the newest version whose migration may still be in effect, or None if its name was not recorded. It differs from
    `from_version` only if the host cannot tell which of the two shapes the state has.

    >>> lastgood.hotswap.Origin(from_version="v1", last_run="v1", newest="v2").certain
    False
    """

    from_version: str
    last_run: str
    newest: str | None

    @property
    def certain(self) -> bool:
        """Whether the state is known to have the shape of `from_version`."""
        return self.newest == self.from_version


class Newcomer(NamedTuple):
    """The version that takes over, and how its codec compares with the one that packed the state."""

    version: str
    migration: Migration
    has_migrate: bool
    may_migrate: bool = True
    """False at a start that must not migrate, whatever the lineage says."""
    has_older_codec: bool = False
    has_newer_fields: bool = False
    """Whether the codec has a higher version and different fields."""


class Attempt(NamedTuple):
    """One way to take over a state."""

    origin: Origin | None
    """What `migrate` is told, or None if the state is used as it is."""
    lineage: Lineage
    lineage_if_altered: Lineage
    """Replaces `lineage` if the codec drops fields or `migrate` changes the state."""
    doubt: str = ""
    """The doubt that this takeover reports."""

    @property
    def warning(self) -> str | None:
        origin = self.origin
        if origin is None or origin.certain:
            action = "was skipped" if origin is None else f"ran with from_version {origin.from_version!r}"
            warning = (
                f"{self.lineage.by} may have repeated or missed a migration: migrate {action}, but {self.doubt}; "
                "check the state, and declare future migrations with hotswap.Migrations"
            )
            return warning if self.doubt else None
        return (
            f"{self.lineage.by} may have repeated a migration: migrate ran with from_version {origin.from_version!r}, "
            f"but the state was migrated by {origin.newest or 'a newer version'} before {origin.last_run} ran it; "
            "check the state, and use the `origin` parameter of migrate to handle this case"
        )


def plan_takeover(saved: Lineage, new: Newcomer) -> list[Attempt]:
    """Returns the ways to take over a state. Each is tried only if the version rejects the result of the previous."""
    saved = _completed(saved)
    place = saved.place_of(new.migration)
    if place is None and not saved.doubt and _is_unordered(saved, new):
        other = saved.migrated_by or "the version that last migrated the state"
        saved = replace(saved, doubt=f"it is unknown whether {new.version:.40} is older or newer than {other:.40}")
    attempts = _attempts(saved, new, place)
    if not (saved.doubt and new.has_migrate):
        return attempts
    # A version that merely reloads its own state neither runs nor skips a migration.
    return [attempt if place == saved.at and attempt.origin is None else _reporting(attempt) for attempt in attempts]


def _reporting(attempt: Attempt) -> Attempt:
    """Reports the doubt. It stays in the lineage while older code has the state, because newer code will follow."""
    origin, lineage, if_altered, _ = attempt
    remaining = lineage.doubt if lineage.is_with_older_code else ""
    return Attempt(origin, replace(lineage, doubt=remaining), replace(if_altered, doubt=remaining), lineage.doubt)


def _attempts(saved: Lineage, new: Newcomer, place: int | None) -> list[Attempt]:
    texts = new.migration.texts
    is_behind = _is_behind(saved, new, place)
    newest = saved.shape or None
    from_last_run = Origin(saved.by, saved.by, newest)
    from_shape = from_last_run if saved.is_mixed else Origin(saved.shape, saved.by, newest)

    def keeping_shape(origin: Origin | None) -> Attempt:
        kept = _behind(saved, new, place)
        return Attempt(origin, replace(kept, is_mixed=kept.is_mixed or is_behind is None), replace(kept, is_mixed=True))

    def migrating(origin: Origin) -> Attempt:
        after = _migrated(saved, new, place)
        if is_behind and not origin.certain:  # the newer migrations may still be in effect
            newer = {"shape": saved.shape, "migrated_by": saved.migrated_by, "replaces": saved.replaces}
            after = replace(after, **newer, migrated_at=len(after.met), is_mixed=True)
        return Attempt(origin, after, after)

    if is_behind is False:
        after = _current(saved, new, place)
        unmigrated = Attempt(None, after, after)
    else:
        unmigrated = keeping_shape(None)
    if not (new.has_migrate and new.may_migrate):
        return [unmigrated]
    if place is None:
        if is_behind and from_shape.from_version not in texts:  # this `migrate` was written for older states
            return [keeping_shape(from_shape)]
        return [migrating(origin) for origin in dict.fromkeys([from_shape, from_last_run])]
    # The version has run this state before. Only a `migrate` that names a newer version can convert back from it.
    if place != saved.at and (is_behind or place < saved.at) and from_shape.from_version in texts:
        return [migrating(from_shape)]
    if place < saved.at and saved.by in texts:
        return [migrating(from_last_run)]
    if place > saved.at and new.has_newer_fields and from_shape == from_last_run:
        return [migrating(from_last_run)]
    return [unmigrated, migrating(from_shape if is_behind else from_last_run)]


def first_lineage(new: Newcomer) -> Lineage:
    """Returns the lineage of a state that this version has created."""
    return _current(Lineage(migrated_at=-1), new, None)


def unrecorded_lineage(by: str, *, is_name: bool) -> Lineage:
    """Returns the lineage of a state that was saved without one. `is_name`: `by` names a version of the rules, and not
    a version of a codec."""
    return Lineage(by=by, at=0, met=((digest(by) if is_name else b"", b""),))


def _completed(saved: Lineage) -> Lineage:
    """Fills in what earlier releases did not record. Any of the versions may have migrated the state."""
    if saved.migrated_at is not None:
        return saved
    last = len(saved.met) - 1
    if saved.at < last:
        return replace(saved, migrated_at=last, is_mixed=True)
    name = saved.by if saved.met[last][0] == digest(saved.by) else ""
    return replace(saved, shape=saved.by, migrated_at=last, migrated_by=name)


def _is_behind(saved: Lineage, new: Newcomer, place: int | None) -> bool | None:
    """Tells whether a version is older than the last migration of the state. Returns None if that is unknown."""
    migrated_at = _migrated_at(saved)
    if place is not None:
        return place < migrated_at
    if (is_older := _is_older(saved, new)) is not None:
        return is_older
    # After a downgrade, a version without `migrate` may be a fix of either the older or the newer version.
    return None if saved.at < migrated_at and not new.has_migrate else False


def _is_older(saved: Lineage, new: Newcomer) -> bool | None:
    """Orders a version that has never run the state against its last migration. Returns None if nothing decides."""
    if _migrated_at(saved) < 0 and not saved.migrated_by:
        return False
    name = new.migration.name
    if new.has_older_codec or (name != saved.migrated_by and _short_digest(name) in saved.replaces):
        return True
    own, other = NUMBERED.fullmatch(name), NUMBERED.fullmatch(saved.migrated_by)
    if own and other and own[1] == other[1]:
        return _numbers(own[2]) < _numbers(other[2])
    return None


def _is_unordered(saved: Lineage, new: Newcomer) -> bool:
    """Tells whether the host can only guess that a version is newer than the last migration of the state."""
    migrated_at = _migrated_at(saved)
    if 0 <= migrated_at < len(saved.met) and not saved.met[migrated_at][1]:  # no `migrate` is known to have run
        return False
    knows_migration = bool(saved.migrated_by) and saved.migrated_by in {new.migration.name, *new.migration.texts}
    return _is_older(saved, new) is None and not knows_migration


def _behind(saved: Lineage, new: Newcomer, place: int | None) -> Lineage:
    """Records an older version that leaves the shape of the state as it is."""
    if place is None:
        place = max(0, _migrated_at(saved))
        met = (*saved.met[:place], _entry(new), *saved.met[place:])
        saved = replace(saved, met=met, migrated_at=place + 1)
    return _run_by(saved, new, place)


def _current(saved: Lineage, new: Newcomer, place: int | None) -> Lineage:
    """Records a version that expects the shape that the state has."""
    if place is None:
        place, saved = len(saved.met), replace(saved, met=(*saved.met, _entry(new)))
        if new.has_migrate:
            # Numbered versions are ordered by their numbers, which saves the space for the digests.
            texts = () if NUMBERED.fullmatch(new.migration.name) else sorted(new.migration.texts - {""}, key=_by_length)
            replaces = tuple(map(_short_digest, texts[:REPLACES_MAX]))
            name = new.migration.name[:NAME_CHARS_MAX]
            saved = replace(saved, migrated_at=place, migrated_by=name, replaces=replaces)
    return _run_by(replace(saved, shape=new.version[:NAME_CHARS_MAX], is_mixed=False), new, place)


def _migrated(saved: Lineage, new: Newcomer, place: int | None) -> Lineage:
    """Records a migration. If it leads back to an earlier shape, the migrations after that shape are due again."""
    named = (at for at, (name, _) in enumerate(saved.met) if new.migration.name and name == _entry(new)[0])
    return _current(replace(saved, met=saved.met[: next(named, place)]), new, None)


def _run_by(lineage: Lineage, new: Newcomer, place: int) -> Lineage:
    met, migrated_at = lineage.met, _migrated_at(lineage)
    if len(met) > VERSIONS_MAX:
        oldest = int(place == 0)  # the running version must stay in the list
        met = met[:oldest] + met[oldest + 1 :]
        place, migrated_at = place - (place > oldest), migrated_at - (migrated_at > oldest)
    by, sources = new.version[:NAME_CHARS_MAX], new.migration.sources
    return replace(lineage, by=by, at=place, met=met, sources=sources, migrated_at=migrated_at)


def _migrated_at(lineage: Lineage) -> int:
    return -1 if lineage.migrated_at is None else lineage.migrated_at


def _entry(new: Newcomer) -> tuple[bytes, bytes]:
    return digest(new.migration.name), new.migration.mark


def _short_digest(text: str) -> bytes:
    return digest(text)[:REPLACES_DIGEST_BYTES]


def _by_length(text: str) -> tuple[int, str]:
    return len(text), text


def _numbers(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)]
