"""Handles the requests that create, delete and list indexes."""

import re

from lastgood.api import answers, requests
from lastgood_server.cluster.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.sandbox.where import parse_field_path
from lastgood_server.cluster.service.indexes.indexes import Indexes
from lastgood_server.cluster.service.log_operations import build_log_op
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.writing.writes import WriteHandlers
from lastgood_server.node.log import commands as ops
from lastgood_server.node.machine import StateMachine


def _check_prefix(prefix: str) -> None:
    if not re.fullmatch(r"[A-Za-z0-9._:~-]{0,128}", prefix):
        advice = "use the beginning of the spaces' names, without a wildcard: up to 128 letters, digits and . _ : ~ -"
        raise ProblemError("bad_request", f"invalid prefix {prefix!r:.80}: {advice}")


def canonical_field(text: str) -> str:
    """Returns the one spelling under which a field is declared. Raises ProblemError unless it names a single field."""
    path = parse_field_path(text)
    if path.collections:
        advice = "store the value in a field of its own, such as the room of a player"
        raise ProblemError("bad_request", f"cannot index {text!r:.80}, because it contains `*`; {advice}")
    if not all(path.names):
        raise ProblemError("bad_request", f"invalid field {text!r:.80}: use a path such as `profile/email`")
    return path.text


class IndexDeclarationHandlers:
    """The handlers of `/v1/indexes`. Loop thread only."""

    def __init__(self, barrier: Barrier, writes: WriteHandlers, indexes: Indexes, *, machine: StateMachine) -> None:
        self._describe = indexes.describe
        self._barrier = barrier
        self._writes = writes
        self._machine = machine

    def create_index(self, args: requests.CreateIndex, reply: Reply) -> None:
        _check_prefix(args.prefix)
        operation = build_log_op(ops.CreateIndexOp, args, fields=[*map(canonical_field, args.fields)])
        self._writes.submit(operation, lambda done: Answer(200, self._describe(args.prefix, done.fields)), reply)

    def delete_index(self, args: requests.DeleteIndex, reply: Reply) -> None:
        _check_prefix(args.prefix)
        field = None if args.field is None else canonical_field(args.field)
        self._writes.submit(build_log_op(ops.DeleteIndexOp, args, field=field), lambda _: Answer(204, None), reply)

    def list_indexes(self, args: requests.ListIndexes, reply: Reply) -> None:
        self._barrier.run(args.consistency, lambda: reply(Answer(200, self.describe_all(args.prefix))), reply)

    def describe_all(self, prefix: str = "") -> list[answers.IndexInfo]:
        """Describes the indexes whose prefixes begin with `prefix`, as they are on this node."""
        declared = self._machine.cluster_reader.indexes
        return [self._describe(name, fields) for name, fields in declared.items() if name.startswith(prefix)]
