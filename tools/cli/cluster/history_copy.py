"""Reports and tracks the copying of history between members, for `lastgood status` and `lastgood members`."""

import time
from collections.abc import Iterable
from typing import Final

import lastgood
from lastgood_server.tools.cli.output import size_text

STALL_S: Final = 30.0  # commands stop waiting for a copy that has not advanced for this long


def history_state(node: lastgood.NodeStatus) -> str | None:
    return None if node.history is None else node.history.state


def is_copying(node: lastgood.NodeStatus) -> bool:
    return node.state != "down" and history_state(node) in ("checking", "copying")


def incomplete_history_text(node: lastgood.NodeStatus) -> str | None:
    """Describes a node that is known to lack history. cluster/ui/cluster.js uses the same words."""
    if (history := node.history) is None:
        return None
    reason = {
        "copying": f"it is being copied from other members ({size_text(history.copied_bytes)} received)",
        "waiting": f"waiting for {', '.join(history.waiting_for) or 'other members'}",
        "full": "there is not enough disk space to copy the rest",
        "unavailable": f"the archive is unavailable ({history.error})",
    }.get(history.state)
    return reason and f"{node.id}: history is incomplete: {reason}"


def stalled_archive_text(node: lastgood.NodeStatus) -> str | None:
    """Describes a node whose archive has stopped advancing. cluster/ui/cluster.js uses the same words."""
    if node.history is None or node.history.stalled is None:
        return None
    return f"{node.id}: the archive has stopped advancing: {node.history.stalled}"


class CopyProgress:
    """Decides from successive status reports whether a copy is worth waiting for."""

    def __init__(self) -> None:
        self._counters: object = None
        self._last_progress_s = 0.0

    def is_progressing(self, nodes: Iterable[lastgood.NodeStatus]) -> bool:
        counters = [
            (node.id, node.history.gaps, node.history.copied_bytes, node.copy and node.copy.done_bytes)
            for node in nodes
            if node.history is not None and is_copying(node)
        ]
        if counters != self._counters:
            self._counters = counters
            self._last_progress_s = time.monotonic()
        return bool(counters) and time.monotonic() - self._last_progress_s < STALL_S
