"""Arenas are memory regions that are saved incrementally, using the kernel's dirty-page tracking.

Needs Linux and NumPy: `pip install 'lastgood[arena]'`.
"""

try:
    import numpy  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("lastgood.arena needs NumPy: pip install 'lastgood[arena]'", name="numpy") from error

from lastgood.arena.arena import Arena as Arena
from lastgood.arena.arena import SyncArena as SyncArena
from lastgood.arena.errors import ArenaBusy as ArenaBusy
from lastgood.arena.errors import ArenaDamaged as ArenaDamaged
from lastgood.arena.errors import ArenaError as ArenaError
from lastgood.arena.errors import ArenaFull as ArenaFull
from lastgood.arena.errors import LeaseRefused as LeaseRefused
from lastgood.arena.errors import NoSuchSnapshot as NoSuchSnapshot
from lastgood.arena.errors import TrackingUnavailable as TrackingUnavailable
from lastgood.arena.history import LocalSnapshot as LocalSnapshot
from lastgood.arena.link import Committed as Committed
from lastgood.arena.link import Loaded as Loaded
from lastgood.arena.local import LocalArena as LocalArena
from lastgood.arena.reader import ArenaReader as ArenaReader
from lastgood.arena.reader import LeasedSnapshot as LeasedSnapshot
from lastgood.arena.reader import attach as attach
from lastgood.arena.settings import Settings as Settings
from lastgood.arena.views import Record as Record

__all__ = [name for name, member in globals().items() if getattr(member, "__module__", "").startswith("lastgood.")]
