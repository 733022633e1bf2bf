"""The interfaces through which the service reports corrupt data to cluster/integrity and waits for its repair."""

from collections.abc import Callable
from typing import Protocol

from lastgood.api.cluster import StorageReport
from lastgood_server.node.pages.damage import LocalCorruption, RepairableCorruption
from lastgood_server.wal.checks import Corrupt


class PageRepairs(Protocol):
    def call_when_repaired(
        self, damage: RepairableCorruption, timeout_s: float, done: Callable[[str | None], None]
    ) -> None:
        """Calls `done(None)` when the read can be retried, or `done(reason)` after `timeout_s`."""


class Repairs(Protocol):
    @property
    def repairer(self) -> PageRepairs: ...

    @property
    def repairing(self) -> bool: ...

    def on_damage(self, damage: Corrupt | LocalCorruption) -> None: ...

    def verify(self) -> None:
        """Starts a verification of all stored data, unless one is already running."""

    def report(self) -> StorageReport: ...
