"""Parses a request to roll back many spaces: checks its members, and settles whether it names a label or a time."""

from __future__ import annotations

from typing import Final, NamedTuple, TypeVar

from msgspec import UNSET, UnsetType

from lastgood import requests
from lastgood_server.cluster.answer import ProblemError, rfc3339
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.conditions import Moment
from lastgood_server.cluster.service.timeline import Timeline
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.commands import UPDATE, is_undo
from lastgood_server.node.reads.rollbacks import RollbackReader

LAST_GOOD: Final = "the last good state"

T = TypeVar("T")


class Ask(NamedTuple):
    """A request as it is meant. `moment` has exactly one member; None: each space's last good state. `only`: also if an
    undo has not named it."""

    args: requests.PostRollbacks
    moment: Moment | None
    names: list[str] | None = None
    where: str | None = None
    only: str | None = None
    by: str | None = None

    @property
    def chooses(self) -> bool:
        """True if it is about chosen spaces or parts, and not about everything below a prefix."""
        return (self.names, self.where, self.only, self.by) != (None,) * 4 or self.args.group is not UNSET

    @property
    def to(self) -> str:
        """The moment as answers and events show it."""
        if self.moment is None:
            return LAST_GOOD
        snapshot, lvc, at_ms = self.moment
        return snapshot or rfc3339(at_ms) or f"lvc:{lvc}"

    @property
    def at_ms(self) -> int | None:
        return None if self.moment is None else self.moment.at_ms

    @property
    def is_undo(self) -> bool:
        return is_undo(self.to)

    def is_in_group(self, space: str) -> bool:
        return self.args.group is UNSET or self.args.group.contains(space)

    def check_label_time(self, assigned_ms: int) -> None:
        """Raises ProblemError if the label may have referred to another moment in the earlier groups."""
        group = self.args.group
        if group is not UNSET and group.started_ms is not None and assigned_ms > group.started_ms and not self.is_undo:
            detail = f"{self.to} was reassigned at {rfc3339(assigned_ms)}, after this rollback had started"
            raise ProblemError("conflict", f"{detail}; undo the completed groups and specify a time instead")

    def switch(self, then: ops.PastMoment | None = None) -> ops.RollbackSpacesOp:
        """Makes the operation that rolls back everything below the prefix."""
        steps = conditions.steps(self.args.steps)
        return conditions.operation_of(ops.RollbackSpacesOp, self.args, to=self.to, steps=steps, then=then)


async def parse(rollbacks: RollbackReader, timeline: Timeline, args: requests.PostRollbacks) -> Ask:
    """Raises ProblemError."""
    ask = Ask(args, None, _given(args.names), _given(args.where), _given(args.only), _given(args.changed_by))
    update = None if args.update is UNSET else f"{UPDATE}{args.update}"
    named = [text for text in (args.to, _given(args.at), update) if text is not None]
    if ask.chooses and (args.steps or args.fence is not None or args.keep_new):
        raise ProblemError(
            "bad_request", "where, only, changed_by, names and group cannot be combined with steps, fence or keep_new"
        )
    if len(named) != 1 and not ask.chooses:
        raise ProblemError("bad_request", "exactly one of to, update and at is needed")
    if len(named) > 1:
        raise ProblemError("bad_request", "at most one of to, update and at may be given")
    if not named and ask.where is None:
        raise ProblemError("bad_request", "specify a moment to roll back to, or a condition with where")
    if named:
        ask = ask._replace(moment=_settled(rollbacks, timeline, ask, await timeline.with_time(named[0])))
    if args.group is not UNSET and ask.at_ms is None:
        ask.check_label_time(rollbacks.time_of(ask.to, args.prefix))
    if ask.only is None and (only := rollbacks.part_undone(ask.to)) is not None:
        if args.fence is not None:
            raise ProblemError("bad_request", f"{ask.to} undoes a rollback of {only!r}, which takes no fence")
        ask = ask._replace(only=only)
    return ask


def _given(member: T | UnsetType) -> T | None:
    return None if isinstance(member, UnsetType) else member


def _settled(rollbacks: RollbackReader, timeline: Timeline, ask: Ask, text: str) -> Moment:
    """Reads a moment. One that is both a label and a time means the label if the spaces know it."""
    moment, prefix = conditions.moment_of(text), ask.args.prefix
    label = moment.snapshot
    if moment.at_ms is None:
        is_of_one = label is None or label.isdigit()
        if moment == Moment() or (is_of_one and len(ask.names or ()) != 1):
            detail = f"multiple spaces can be rolled back to a time, @label or update:LABEL, not to {text!r}"
            raise ProblemError("bad_request", detail)
        return moment
    if prefix is None and ask.names is None:
        raise ProblemError("bad_request", "a rollback to a time needs a prefix to select the spaces")
    if label is not None and rollbacks.knows_label(label, prefix, ask.names):
        return Moment(snapshot=label)
    return Moment(at_ms=timeline.check_past(moment.at_ms))
