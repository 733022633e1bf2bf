"""Detects repairs that no fault explains. A repair makes the replicas equal again, which hides the bug that caused it.

The evidence comes from the logs of the nodes, because their metrics start at zero after each restart.
"""

from collections.abc import Mapping
from typing import Final

from lastgood_server.chaos.verdict.findings import Finding
from lastgood_server.tools.cli.output import format_count

# Both are logged as errors, so no log level hides them. Every repair of a page begins with `page.rotten`.
REPAIR_EVENTS: Final = {"page.rotten": "corrupt page", "node.diverged": "failed audit"}


def check_repairs(logs_by_node: Mapping[str, str]) -> Finding:
    """Checks the complete logs of the nodes whose data the run has not corrupted."""
    repairs = []
    for node_id, log_text in sorted(logs_by_node.items()):
        for event, noun in REPAIR_EVENTS.items():
            if event_count := log_text.count(f'"event":"{event}"'):
                repairs.append(f"{node_id} logged {format_count(event_count, noun)} ({event})")
    if repairs:
        return Finding("no unexplained repairs", False, f"{', '.join(repairs)}, although no fault corrupted its data")
    detail = f"no corrupt page or failed audit in the logs of {format_count(len(logs_by_node), 'node')}"
    return Finding("no unexplained repairs", True, detail)
