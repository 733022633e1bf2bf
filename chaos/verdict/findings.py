"""The result type that all checks of a fault run share."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Finding:
    """The result of one check. `detail` contains statistics if the check passed, and the evidence if it failed."""

    name: str
    holds: bool  # whether the check passed
    detail: str
