"""Tells the user how to undo a copy's change of a deadline, which a rollback leaves alone."""

import shlex
from collections.abc import Sequence
from datetime import UTC, datetime

from lastgood_server.tools.cli.output import format_moment


def replaced_deadline_text(space: str, previous_expires: str | None, cluster_options: Sequence[str] = ()) -> str:
    """`cluster_options` select the space's cluster, if it is not the one that the user's commands address."""
    options = f" {shlex.join(cluster_options)}" if cluster_options else ""
    if previous_expires is None:
        return f"a deadline was added; remove it: lastgood expire {space} never{options}"
    remaining_s = max(1, round((datetime.fromisoformat(previous_expires) - datetime.now(UTC)).total_seconds()))
    return (
        f"its deadline of {format_moment(previous_expires)} was replaced; "
        f"restore it: lastgood expire {space} {remaining_s}s{options}"
    )
