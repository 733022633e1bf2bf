"""The extents of the game day: all events, or only the faults that endanger the history, optionally in a cloud."""

from typing import Final, NamedTuple

from lastgood_server.chaos.game_day.backups import RUNS_KEPT


class Plan(NamedTuple):
    """Selects the events of each round, and the amount of traffic and checking."""

    faults: tuple[str, ...]
    has_maintenance: bool  # a partition, and the replacement of all members
    has_deploys: bool
    repeats_backups: bool  # until the last round has ended
    backups_min: int
    slowdown: int  # multiplies the pauses of the clients
    sample_divisor: int  # divides the number of samples that a check requires
    is_in_cloud: bool = False  # requires `CloudMachines`


COMPLETE_PLAN: Final = Plan(
    faults=("leader kill", "leader kill", "kill of all", "repeated kills", "full disk"),
    has_maintenance=True,
    has_deploys=True,
    repeats_backups=True,
    backups_min=RUNS_KEPT + 1,
    slowdown=3,  # more traffic saturates two cores, and the maintenance then falls further and further behind
    sample_divisor=1,
)
HISTORY_PLAN: Final = Plan(
    faults=("kill of all", "repeated kills", "full disk"),
    has_maintenance=False,
    has_deploys=False,
    repeats_backups=False,
    backups_min=1,
    slowdown=5,
    sample_divisor=5,
)
CLOUD_PLAN: Final = HISTORY_PLAN._replace(faults=(*HISTORY_PLAN.faults, "distant client"), is_in_cloud=True)
