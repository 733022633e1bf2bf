"""The limits on retained data that a seed can make tiny. docs/internals/bounds.md lists those that are not covered."""

from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

from lastgood_server.cluster.archive import archivist, recorder
from lastgood_server.cluster.service.rollback import changes, report
from lastgood_server.node.archive import deploys, worker
from lastgood_server.node.archive.retention_tiers import DAY_MS, MINUTE_MS
from lastgood_server.node.rollback import count, fences, many_spaces
from lastgood_server.node.snapshots import labels, retention
from lastgood_server.node.state import registry, space_cache
from lastgood_server.node.tables import authors, bulk, keys, log_clock
from lastgood_server.node.writes import catalogue

KIB: Final = 1024
TINY_PROBABILITY: Final = 0.2
# These hide the others: history is read from the archive only if the undo log no longer has it.
TINY_PROBABILITY_BY_NAME: Final = {"undo_records": 0.5, "archive_changes": 0.5, "log_clock": 0.5}


@dataclass
class Limits:
    """How one node differs from the defaults."""

    names: list[str] = field(default_factory=list)
    constants: dict[tuple[Any, str], int] = field(default_factory=dict)  # by module and name
    state_limits: dict[str, int] = field(default_factory=dict)  # fields of `StateLimits`
    settings: dict[str, int] = field(default_factory=dict)  # fields of `NodeConfig`
    policy: dict[str, int] = field(default_factory=dict)  # for every space


def _tiny_limits(rng: Random) -> dict[str, Limits]:
    def constant(module: Any, name: str, *choices: int) -> Limits:
        return Limits(constants={(module, name): rng.choice(choices)})

    least_archive_bytes = {(module, "LEAST_BYTES"): 64 * KIB for module in (worker, archivist, recorder)}
    return {
        "log_clock": Limits(constants={(log_clock, "ROWS_MAX"): rng.choice([4, 16]), (log_clock, "ROWS_PER_CHUNK"): 2}),
        "undo_records": Limits(state_limits={"undo_records_max": rng.choice([1, 2, 5])}),
        "undo_bytes": Limits(state_limits={"undo_bytes_total": rng.choice([KIB, 8 * KIB])}),
        "archive_changes": Limits(settings={"archive_changes_ms": DAY_MS}),
        "archive_age": Limits(settings={"archive_age_ms_max": rng.choice([30 * MINUTE_MS, 2 * DAY_MS])}),
        "archive_bytes": Limits(
            constants=least_archive_bytes, settings={"archive_bytes": rng.choice([0, 128 * KIB, 160 * KIB])}
        ),
        "archive_programs": constant(deploys, "PROGRAMS_MAX", 1),
        "authors": constant(authors, "AUTHORS_MAX", 2, 4),
        "events": Limits(state_limits={"events_max": rng.choice([2, 8])}),
        "ended_updates": Limits(state_limits={"updates_kept_max": rng.choice([1, 4])}),
        "deleted_spaces": constant(registry, "DELETED_SPACES_MAX", 1, 2),
        "deleted_bytes": constant(registry, "DELETED_BYTES_MAX", 4 * KIB, 8 * KIB),
        "deleted_age": Limits(constants={(module, "DELETED_RETENTION_MS"): DAY_MS for module in (registry, catalogue)}),
        "key_changes": constant(keys, "LOG_MAX", 1, 3),
        "deletions_per_space": constant(registry, "ABSENCES_MAX", 2),
        "rollbacks_per_space": constant(count, "ROLLBACKS_MAX", 2, 3),
        "bulk_operations": constant(bulk, "OPERATIONS_MAX", 4, 8),
        "bulk_requests": constant(retention, "LAZY_REQUESTS_MAX", 1, 2),
        "bulk_snapshots": constant(bulk, "MATERIALIZED_SNAPSHOTS_MAX", 4, 12),
        "pruned_bulk_snapshots": constant(bulk, "PRUNED_SNAPSHOTS_MAX", 1),
        "fences": constant(fences, "RECENT_FENCES_MAX", 0, 1),
        "spaces_per_undo": constant(many_spaces, "UNDO_LIST_SPACES_MAX", 1, 2),
        "snapshots": Limits(policy={"ring": rng.choice([1, 2])}),
        "labels": Limits(policy={"labelled": 1}),
        "removed_labels": constant(labels, "REMOVED_LABELS_MAX", 1),
        "removed_snapshots": constant(labels, "REMOVED_NUMBERS_MAX", 1),
        "unpacked_spaces": constant(space_cache, "OBJECTS_MAX", 0, 2),
        "author_lookups": constant(report, "AUTHOR_LOOKUP_SPACES_MAX", 1),
        "author_lookups_of_changed": constant(changes, "AUTHOR_LOOKUPS_MAX", 1),
        "counting_time": constant(report, "COUNT_S_MAX", 0),
    }


def draw_limits(seed: int) -> Limits:
    """Makes a random subset of the limits tiny."""
    drawn = Limits()
    for name, limits in _tiny_limits(Random(f"sizes/{seed}")).items():
        if Random(f"{name}/{seed}").random() < TINY_PROBABILITY_BY_NAME.get(name, TINY_PROBABILITY):
            drawn.names.append(name)
            drawn.constants |= limits.constants
            drawn.state_limits |= limits.state_limits
            drawn.settings |= limits.settings
            drawn.policy |= limits.policy
    return drawn
