"""The result type that all checks of a fault run share."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Finding:
    """The result of one check. `detail` contains statistics if the check holds, and the evidence if it does not."""

    name: str
    holds: bool
    detail: str
