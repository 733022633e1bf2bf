"""Tells the user how to undo a copy's change of a deadline, which a rollback leaves alone."""

from datetime import UTC, datetime

from lastgood_server.tools.cli.output import format_moment


def replaced_deadline_text(space: str, previous_expires: str | None) -> str:
    if previous_expires is None:
        return f"a deadline was added; remove it: lastgood expire {space} never"
    remaining_s = max(1, round((datetime.fromisoformat(previous_expires) - datetime.now(UTC)).total_seconds()))
    return (
        f"its deadline of {format_moment(previous_expires)} was replaced; "
        f"restore it: lastgood expire {space} {remaining_s}s"
    )
