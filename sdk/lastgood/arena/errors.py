"""The exceptions of arenas. Commits and loads can also raise those in `lastgood.errors`."""

from lastgood.errors import LastgoodError


class ArenaError(LastgoodError):
    """The base class of arena errors. The arena is unchanged."""


class TrackingUnavailable(ArenaError):
    """The kernel cannot report written pages: it is too old, runs on an unsupported architecture, or denies
    permission.
    """


class ArenaFull(ArenaError):
    """There is not enough disk space for a snapshot. The written pages remain dirty."""


class ArenaBusy(ArenaError):
    """Another process owns the arena's directory, or other threads have kept the arena busy for too long."""


class ArenaDamaged(ArenaError):
    """The files of an arena are corrupt, have a newer format, or were created with different sizes. Call `load()` to
    copy the cluster's state.
    """


class NoSuchSnapshot(ArenaError):
    """The snapshot never existed or has been dropped from the arena's ring of recent snapshots."""


class LeaseRefused(ArenaError):
    """The owner refused to lease a snapshot to a reader. The message gives the reason, such as a limit."""
