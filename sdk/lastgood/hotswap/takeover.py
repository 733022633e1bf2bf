"""Decides how a version takes over a state: whether `migrate` runs, with which arguments, and what is recorded.

`plan_takeover` is a pure function of the state's lineage, so swaps, starts and rollbacks all decide in the same way.

The *lineage* (see `lineage.py`) lists the versions of the user's code that have run the state, oldest first. In this
module, `position` is the index of the incoming version in that list, or None if it is not listed. The *shape* of a
state is the structure that a version expects, and a *doubt* is a reason why the recorded shape may be wrong.
"""

import re
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from lastgood.hotswap.lineage import NAME_CHARS_MAX, NO_POSITION, VERSIONS_MAX, Lineage, VersionIdentity, digest
from lastgood.memento import Incompatible

NUMBERED_NAME: Final = re.compile(r"(?P<prefix>\D*)(?P<numbers>\d{1,18}(?:[._-]\d{1,18})*)")
MENTIONED_DIGESTS_MAX: Final = 32  # the number of digests in `Lineage.mentioned_digests`
SHORT_DIGEST_BYTES: Final = 4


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


class IncomingVersion(NamedTuple):
    """The version that takes over, and how its codec compares with the one that packed the state."""

    version: str
    identity: VersionIdentity
    has_migrate: bool
    may_migrate: bool = True
    """False at a start that must not migrate, whatever the lineage says."""
    has_older_codec: bool = False
    has_newer_fields: bool = False
    """Whether the codec has a higher version and different fields."""
    has_same_schema: bool = False
    ignores_origin: bool = False
    """Whether `migrate` reads neither `from_version` nor `origin`, so that it cannot notice that it has already run."""


class Attempt(NamedTuple):
    """One way to take over a state."""

    origin: Origin | None
    """The origin that is passed to `migrate`, or None if `migrate` does not run."""
    lineage: Lineage
    lineage_if_altered: Lineage
    """Replaces `lineage` if the codec drops fields or `migrate` changes the state."""
    doubt: str = ""
    """Why the recorded shape of the state may be wrong, if this takeover is to warn about it."""
    skip_notice: str = ""
    """Is set if `migrate` is skipped as unchanged, which the sources cannot prove."""

    @property
    def warning(self) -> str | None:
        if self.skip_notice:
            return self.skip_notice
        origin = self.origin
        if origin is None or origin.certain:
            action = "was skipped" if origin is None else f"ran with from_version {origin.from_version!r}"
            warning = (
                f"{self.lineage.last_run} may have repeated or missed a migration: migrate {action}, but {self.doubt}; "
                "check the state, and declare future migrations with hotswap.Migrations"
            )
            return warning if self.doubt else None
        return (
            f"{self.lineage.last_run} may have repeated a migration: "
            f"migrate ran with from_version {origin.from_version!r}, "
            f"but the state was migrated by {origin.newest or 'a newer version'} before {origin.last_run} ran it; "
            "check the state, and use the `origin` parameter of migrate to handle this case"
        )


def plan_takeover(saved: Lineage, incoming: IncomingVersion) -> list[Attempt]:
    """Returns the ways to take over a state. Each is tried only if the version rejects the result of the previous.

    Raises Incompatible if an earlier version left a doubt that the incoming `migrate` does not address, or if it is
    unknown whether `migrate` has changed.
    """
    saved = _fill_missing_fields(saved)
    position = saved.position_of(incoming.identity)
    if position is None and _would_repeat_migration(saved, incoming):
        return [_skip_unchanged_migrate(saved, incoming)]
    is_same_build = saved.sources == incoming.identity.sources
    if is_same_build and not saved.last_migration and saved.was_last_migrated_like(incoming.identity):
        saved = _with_last_migration(saved, incoming)  # release 0.13.0 did not record it
    if saved.doubt and incoming.has_migrate and saved.last_run not in incoming.identity.strings:
        if incoming.may_migrate and position != saved.last_run_position:
            raise Incompatible(
                f"{incoming.version} could repeat or miss a migration, because {saved.doubt}. Check which shape the "
                f"state has, and make migrate handle it and mention {saved.last_run!r}, the version that ran last"
            )
        return _list_attempts(saved, incoming._replace(may_migrate=False), position)  # the doubt stays
    if position is None and not saved.doubt and _is_order_unknown(saved, incoming):
        last_migrator = saved.migrated_by or "the version that last migrated the state"
        saved = replace(
            saved, doubt=f"it is unknown whether {incoming.version:.40} is older or newer than {last_migrator:.40}"
        )
    attempts = _list_attempts(saved, incoming, position)
    if not (saved.doubt and incoming.has_migrate):
        return attempts
    # A version that merely reloads its own state neither runs nor skips a migration.
    return [
        attempt if position == saved.last_run_position and attempt.origin is None else _with_doubt_reported(attempt)
        for attempt in attempts
    ]


def _would_repeat_migration(saved: Lineage, incoming: IncomingVersion) -> bool:
    """Returns whether the `migrate` of a new version has merely stayed in the file since it converted the state."""
    is_shape_known = incoming.has_same_schema and not saved.doubt and not saved.has_mixed_shape
    is_unconditional = incoming.has_migrate and incoming.ignores_origin
    return is_shape_known and is_unconditional and saved.was_last_migrated_like(incoming.identity)


def _skip_unchanged_migrate(saved: Lineage, incoming: IncomingVersion) -> Attempt:
    """Raises Incompatible if only code that `migrate` may or may not use has changed, unless the version is older."""
    advice = f"make migrate check from_version, which is {saved.shape or saved.last_run!r} for this state"
    lineage = _record_matching_version(saved, incoming._replace(has_migrate=False), position=None)
    if not incoming.may_migrate:
        return Attempt(None, lineage, lineage)
    if saved.last_migration in (b"", incoming.identity.migration_digest):
        lineage = _with_last_migration(lineage, incoming)
    elif not _is_older(saved, incoming):
        raise Incompatible(
            f"{incoming.version} could repeat or miss a migration: its migrate has already run, but a method or a "
            f"class of the state that it may use has changed; {advice}, or remove migrate if no state needs it"
        )
    notice = (
        f"{incoming.version} skipped migrate, because the state has already been through the same function; "
        f"if it must run again, for example for a changed method or data file, {advice}"
    )
    return Attempt(None, lineage, lineage, skip_notice=notice)


def _with_last_migration(lineage: Lineage, incoming: IncomingVersion) -> Lineage:
    return replace(lineage, last_migration=incoming.identity.migration_digest) if incoming.has_migrate else lineage


def _with_doubt_reported(attempt: Attempt) -> Attempt:
    """Reports the doubt. It stays in the lineage while older code has the state, because newer code will follow."""
    origin, lineage, if_altered, *_ = attempt
    remaining_doubt = lineage.doubt if lineage.is_downgraded else ""
    return Attempt(
        origin, replace(lineage, doubt=remaining_doubt), replace(if_altered, doubt=remaining_doubt), lineage.doubt
    )


def _list_attempts(saved: Lineage, incoming: IncomingVersion, position: int | None) -> list[Attempt]:
    mentioned_names = incoming.identity.strings
    predates_migration = _predates_last_migration(saved, incoming, position)
    newest = saved.shape or None
    from_last_run = Origin(saved.last_run, saved.last_run, newest)
    from_shape = from_last_run if saved.has_mixed_shape else Origin(saved.shape, saved.last_run, newest)

    def attempt_keeping_shape(origin: Origin | None) -> Attempt:
        new_lineage = _record_older_version(saved, incoming, position)
        may_be_mixed = new_lineage.has_mixed_shape or predates_migration is None
        return Attempt(
            origin, replace(new_lineage, has_mixed_shape=may_be_mixed), replace(new_lineage, has_mixed_shape=True)
        )

    def attempt_migration(origin: Origin) -> Attempt:
        new_lineage = _with_last_migration(_record_migration(saved, incoming, position), incoming)
        if predates_migration and not origin.certain:  # the newer migrations may still be in effect
            newer_migration = {
                "shape": saved.shape,
                "migrated_by": saved.migrated_by,
                "mentioned_digests": saved.mentioned_digests,
            }
            new_lineage = replace(
                new_lineage, **newer_migration, migrated_position=len(new_lineage.versions), has_mixed_shape=True
            )
        return Attempt(origin, new_lineage, new_lineage)

    if predates_migration is False:
        new_lineage = _record_matching_version(saved, incoming, position)
        without_migrate = Attempt(None, new_lineage, new_lineage)
    else:
        without_migrate = attempt_keeping_shape(None)
    if not (incoming.has_migrate and incoming.may_migrate):
        return [without_migrate]
    if position is None:
        if predates_migration and from_shape.from_version not in mentioned_names:
            # This `migrate` was written for older states.
            return [attempt_keeping_shape(from_shape)]
        return [attempt_migration(origin) for origin in dict.fromkeys([from_shape, from_last_run])]
    # The version has run this state before. Only a `migrate` that names a newer version can convert back from it.
    is_downgrade = position != saved.last_run_position and (predates_migration or position < saved.last_run_position)
    if is_downgrade and from_shape.from_version in mentioned_names:
        return [attempt_migration(from_shape)]
    if position < saved.last_run_position and saved.last_run in mentioned_names:
        return [attempt_migration(from_last_run)]
    if position > saved.last_run_position and incoming.has_newer_fields and from_shape == from_last_run:
        return [attempt_migration(from_last_run)]
    return [without_migrate, attempt_migration(from_shape if predates_migration else from_last_run)]


def first_lineage(incoming: IncomingVersion) -> Lineage:
    """Returns the lineage of a state that this version has created."""
    lineage = _record_matching_version(Lineage(migrated_position=NO_POSITION), incoming, position=None)
    return _with_last_migration(lineage, incoming)


def unrecorded_lineage(saved_version: str, *, is_code_version: bool) -> Lineage:
    """Returns a lineage for a state that was saved without one.

    `saved_version` is a version of the rules if `is_code_version` is true, and otherwise the version of a codec.
    """
    return Lineage(
        last_run=saved_version,
        last_run_position=0,
        versions=((digest(saved_version) if is_code_version else b"", b""),),
    )


def _fill_missing_fields(saved: Lineage) -> Lineage:
    """Fills in what earlier releases did not record. Any of the versions may have migrated the state."""
    if saved.migrated_position is not None:
        return saved
    last_position = len(saved.versions) - 1
    if saved.last_run_position < last_position:
        return replace(saved, migrated_position=last_position, has_mixed_shape=True)
    name_digest, _ = saved.versions[last_position]
    name = saved.last_run if name_digest == digest(saved.last_run) else ""
    return replace(saved, shape=saved.last_run, migrated_position=last_position, migrated_by=name)


def _predates_last_migration(saved: Lineage, incoming: IncomingVersion, position: int | None) -> bool | None:
    """Returns whether a version is older than the last migration of the state. Returns None if that is unknown."""
    migrated_position = _migrated_position(saved)
    if position is not None:
        return position < migrated_position
    if (is_older := _is_older(saved, incoming)) is not None:
        return is_older
    # After a downgrade, a version without `migrate` may be a fix of either the older or the newer version.
    return None if saved.last_run_position < migrated_position and not incoming.has_migrate else False


def _is_older(saved: Lineage, incoming: IncomingVersion) -> bool | None:
    """Orders a version that has never run the state against its last migration. Returns None if nothing decides."""
    if _migrated_position(saved) < 0 and not saved.migrated_by:
        return False
    name = incoming.identity.name
    is_mentioned_by_migration = name != saved.migrated_by and _short_digest(name) in saved.mentioned_digests
    if incoming.has_older_codec or is_mentioned_by_migration:
        return True
    incoming_match = NUMBERED_NAME.fullmatch(name)
    migrator_match = NUMBERED_NAME.fullmatch(saved.migrated_by)
    if incoming_match and migrator_match and incoming_match["prefix"] == migrator_match["prefix"]:
        return _version_numbers(incoming_match["numbers"]) < _version_numbers(migrator_match["numbers"])
    return None


def _is_order_unknown(saved: Lineage, incoming: IncomingVersion) -> bool:
    """Returns whether the host can only guess that a version is newer than the last migration of the state."""
    migrated_position = _migrated_position(saved)
    if 0 <= migrated_position < len(saved.versions):
        _, migrate_digest = saved.versions[migrated_position]
        if not migrate_digest:  # no `migrate` is known to have run
            return False
    knows_migration = bool(saved.migrated_by) and saved.migrated_by in {
        incoming.identity.name,
        *incoming.identity.strings,
    }
    return _is_older(saved, incoming) is None and not knows_migration


def _record_older_version(saved: Lineage, incoming: IncomingVersion, position: int | None) -> Lineage:
    """Records an older version that leaves the shape of the state as it is."""
    if position is None:
        position = max(0, _migrated_position(saved))
        versions = (*saved.versions[:position], _lineage_entry(incoming), *saved.versions[position:])
        saved = replace(saved, versions=versions, migrated_position=position + 1)
    return _record_last_run(saved, incoming, position)


def _record_matching_version(saved: Lineage, incoming: IncomingVersion, position: int | None) -> Lineage:
    """Records a version that expects the shape that the state has."""
    if position is None:
        position = len(saved.versions)
        saved = replace(saved, versions=(*saved.versions, _lineage_entry(incoming)))
        if incoming.has_migrate:
            # Numbered versions are ordered by their numbers, so no digests need to be stored for them.
            is_numbered = NUMBERED_NAME.fullmatch(incoming.identity.name)
            strings = () if is_numbered else sorted(incoming.identity.strings - {""}, key=_by_length)
            mentioned_digests = tuple(map(_short_digest, strings[:MENTIONED_DIGESTS_MAX]))
            name = incoming.identity.name[:NAME_CHARS_MAX]
            saved = replace(saved, migrated_position=position, migrated_by=name, mentioned_digests=mentioned_digests)
    return _record_last_run(
        replace(saved, shape=incoming.version[:NAME_CHARS_MAX], has_mixed_shape=False), incoming, position
    )


def _record_migration(saved: Lineage, incoming: IncomingVersion, position: int | None) -> Lineage:
    """Records a migration. If it leads back to an earlier shape, the migrations after that shape are due again."""
    name = incoming.identity.name
    same_name_positions = (
        index for index, (name_digest, _) in enumerate(saved.versions) if name and name_digest == digest(name)
    )
    earlier_versions = saved.versions[: next(same_name_positions, position)]
    return _record_matching_version(replace(saved, versions=earlier_versions), incoming, position=None)


def _record_last_run(lineage: Lineage, incoming: IncomingVersion, position: int) -> Lineage:
    """Records that the version at `position` now runs the state, and evicts the oldest one if the list is too long."""
    versions = lineage.versions
    migrated_position = _migrated_position(lineage)
    if len(versions) > VERSIONS_MAX:
        evicted_position = 1 if position == 0 else 0  # the running version must stay in the list
        versions = versions[:evicted_position] + versions[evicted_position + 1 :]
        if position > evicted_position:
            position -= 1
        if migrated_position > evicted_position:
            migrated_position -= 1
    name = incoming.version[:NAME_CHARS_MAX]
    sources = incoming.identity.sources
    return replace(
        lineage,
        last_run=name,
        last_run_position=position,
        versions=versions,
        sources=sources,
        migrated_position=migrated_position,
    )


def _migrated_position(lineage: Lineage) -> int:
    return NO_POSITION if lineage.migrated_position is None else lineage.migrated_position


def _lineage_entry(incoming: IncomingVersion) -> tuple[bytes, bytes]:
    return digest(incoming.identity.name), incoming.identity.migrate_digest


def _short_digest(text: str) -> bytes:
    return digest(text)[:SHORT_DIGEST_BYTES]


def _by_length(text: str) -> tuple[int, str]:
    return len(text), text


def _version_numbers(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)]
