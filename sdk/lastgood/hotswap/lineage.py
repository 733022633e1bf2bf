"""Records the versions that have run a state, so that each migration runs once.

A *version* is one release of the rules, which are the module that a host swaps. The *shape* of a state is the
structure that a particular version expects. A *note* is metadata in the header of a saved state.

This module owns the format of the note that hosts and back ends save. See "Lineage" in docs/internals/format.md.
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final, NamedTuple
from zlib import crc32

import msgspec
from msgspec.structs import replace

from lastgood.hotswap.migrate_syntax import analyze_migrate
from lastgood.memento import DamagedMemento, Memento

FORMAT: Final = 1
VERSIONS_MAX: Final = 16
NO_POSITION: Final = -1  # precedes every position in `Lineage.versions`
NAME_CHARS_MAX: Final = 128
DIGEST_BYTES: Final = 8


class VersionIdentity(NamedTuple):
    """Identifies a version of the rules and its `migrate` function across restarts."""

    name: str
    """The name of the version, or "" if it only has an automatic number."""
    is_named_by_caller: bool
    """Whether the name was passed to `load`, rather than taken from `VERSION`."""
    migrate_digest: bytes
    """A digest of `VERSION`, `migrate`, and the functions and constants that `migrate` uses."""
    strings: frozenset[str]
    """The string literals in that code. They show which other versions `migrate` mentions."""
    sources: bytes
    """A digest of all source files of the version."""
    migrate_syntax: str
    """The code that `migrate_digest` covers, without `VERSION`. Empty if the sources do not define `migrate`."""
    migration_digest: bytes
    """A digest of `MigrateSyntax.used`, followed by one of `MigrateSyntax.possibly_used`."""


class StepRecord(NamedTuple):
    """Identifies a step in a list of migration steps."""

    number: int
    name: str
    """Empty for a lambda, or another callable that has no name."""
    digest: bytes = b""
    """See `step_digests.py`."""


class Lineage(msgspec.Struct, frozen=True, array_like=True):
    """Records which code last ran a state, and which migrations the state has been through.

    The fields are stored by position. Release 0.6.0 reads and writes only the first four fields,
    0.7.0 the first ten and 0.13.0 the first thirteen, so new fields must be appended.
    """

    format: int = FORMAT
    last_run: str = ""
    """The version that ran last."""
    last_run_position: int = NO_POSITION
    """The position of `last_run` in `versions`."""
    versions: tuple[tuple[bytes, bytes], ...] = ()
    """The name digest and `VersionIdentity.migrate_digest` of each version that has run the state, oldest first."""
    sources: bytes = b""
    """The `VersionIdentity.sources` of `last_run`, which distinguishes builds that have the same name."""
    shape: str = ""
    """The version whose shape the state has. It is newer than `last_run` after a downgrade. Empty if unknown."""
    migrated_position: int | None = None
    """The position in `versions` of the newest one that migrated the state. Those before it expect an older shape.
    None in a lineage that release 0.6.0 saved."""
    migrated_by: str = ""
    """Name of that version; empty if it has none."""
    mentioned_digests: tuple[bytes, ...] = ()
    """Short digests of the strings in that version's `migrate`, which include the names of older versions."""
    has_mixed_shape: bool = False
    """Whether an older version may have undone a part of `shape`."""
    had_migration_count: bool = False
    """Whether a host has saved the state with the field `migrations_applied`."""
    doubt: str = ""
    """Why `shape` may be wrong. The next `migrate` is refused unless it mentions `last_run`."""
    payload_crc: int | None = None
    """Checksum of the state as older code saved it, which reveals edits by other clients. Set only within a note."""
    last_migration: bytes = b""
    """The `VersionIdentity.migration_digest` of the last version that ran `migrate` on the state, or created it."""
    last_step: StepRecord | None = None
    """The last migration step. Valid only if `migrations_applied` is its number."""

    @property
    def predates_steps(self) -> bool:
        """Whether a host has saved the state, and no migration step has been counted yet."""
        has_steps = self.had_migration_count or self.last_step is not None
        return not has_steps and any(name_digest for name_digest, _ in self.versions)

    @property
    def is_downgraded(self) -> bool:
        """Whether the version that ran last is older than the state's newest migration."""
        return self.migrated_position is not None and self.last_run_position < self.migrated_position

    @property
    def doubt_after_edit(self) -> str:
        """The value of `doubt` after another client has edited the state."""
        if self.doubt or not self.is_downgraded:
            return self.doubt
        return f"another client edited the state while the older version {self.last_run:.40} had it"

    def note_for(self, memento: Memento) -> bytes:
        """Returns the note to save with a state."""
        return bytes(replace(self, payload_crc=crc32(memento.payload)) if self.is_downgraded else self)

    @classmethod
    def from_note(cls, note: bytes, memento: Memento) -> Lineage:
        """Reads the note of a state, which other clients preserve when they edit it. Raises DamagedMemento."""
        lineage = cls.from_bytes(note)
        is_edited = lineage.payload_crc is not None and lineage.payload_crc != crc32(memento.payload)
        return replace(lineage, payload_crc=None, doubt=lineage.doubt_after_edit if is_edited else lineage.doubt)

    @classmethod
    def from_bytes(cls, note: bytes) -> Lineage:
        """Decodes a note. Raises DamagedMemento."""
        try:
            lineage = msgspec.msgpack.decode(note, type=cls)
        except msgspec.DecodeError as error:
            raise DamagedMemento(f"the version history of the state can't be read: {error}") from error
        if lineage.format != FORMAT or not 0 <= lineage.last_run_position < len(lineage.versions):
            raise DamagedMemento(f"the version history has format {lineage.format}; this library reads format {FORMAT}")
        return lineage

    def __bytes__(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def position_of(self, identity: VersionIdentity) -> int | None:
        """Returns the position of a version in `versions`, or None if it has never run the state."""
        for position, (name_digest, migrate_digest) in enumerate(self.versions):
            has_same_name = name_digest == digest(identity.name)
            matches_by_code = migrate_digest == identity.migrate_digest and (
                has_same_name or not identity.is_named_by_caller
            )
            matches_by_name = has_same_name and not migrate_digest  # it saved the state without a lineage
            if matches_by_code or matches_by_name:
                return position
        return None

    def was_last_migrated_like(self, identity: VersionIdentity) -> bool:
        """Returns whether the state's last migration had the code of this version's `migrate`."""
        if not identity.migrate_syntax:
            return False
        if self.last_migration:
            return self.last_migration[:DIGEST_BYTES] == identity.migration_digest[:DIGEST_BYTES]
        # Release 0.13.0 stores only a digest that includes the `VERSION`, which is usually the version's name.
        position = self.migrated_position
        if position is None or not 0 <= position < len(self.versions):
            return False
        name_digest, migrate_digest = self.versions[position]
        if self.migrated_by and any(earlier_name == name_digest for earlier_name, _ in self.versions[:position]):
            return False  # its `migrate` appeared in a restart under the same name, and has not run
        declared_versions = (None, self.migrated_by, self.migrated_by.removeprefix("v"))
        return any(digest(repr(version) + identity.migrate_syntax) == migrate_digest for version in declared_versions)

    def was_last_run_by(self, identity: VersionIdentity) -> bool:
        """Returns whether the version that last ran the state has this name."""
        if not identity.name or not self.versions:
            return False
        name_digest, _ = self.versions[self.last_run_position]
        return name_digest == digest(identity.name)


def identify_version(
    texts: Iterable[bytes], declared_version: str | None, caller_version: str | None, version: str
) -> VersionIdentity:
    """Computes the identity of a version from its source code.

    `declared_version` is the module's `VERSION`, `caller_version` was passed to `load`, and `version` is the final
    name.
    """
    texts = tuple(texts)
    syntax, strings, used_syntax, possibly_used_syntax = analyze_migrate(texts)
    migration_digest = digest(used_syntax) + digest(possibly_used_syntax)
    name = version if caller_version or declared_version is not None else ""
    sources = blake2b(b"\0".join(texts), digest_size=8).digest()
    migrate_digest = digest(repr(declared_version) + syntax)
    known_syntax = "" if syntax == repr([]) else syntax
    return VersionIdentity(name, bool(caller_version), migrate_digest, strings, sources, known_syntax, migration_digest)


def digest(text: str) -> bytes:
    return blake2b(text.encode(errors="replace"), digest_size=DIGEST_BYTES).digest()
