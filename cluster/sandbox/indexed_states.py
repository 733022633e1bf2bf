"""Computes the index keys of a state, and judges the candidates that an index has found.

The functions whose names end in `_on_loop` run on the node's event loop. They accept only small states of plain values
and a few paths, which bounds their cost for any input. They return None in all other cases, including errors, and the
caller then uses the sandbox.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from lastgood.encoding.fields.fields import ABSENT
from lastgood.encoding.frame import MementoError
from lastgood_server.cluster.sandbox.index_keys import Key, key_of
from lastgood_server.cluster.sandbox.process import SandboxTaskError
from lastgood_server.cluster.sandbox.states import decode_for_display, decode_small_state
from lastgood_server.cluster.sandbox.tasks import IndexKeys
from lastgood_server.cluster.sandbox.undecidable import explain_undecidable
from lastgood_server.cluster.sandbox.where import Condition, Path, parse_field_path

ON_LOOP_COMPARISONS_MAX: Final = 16
_STATE_ERRORS: Final = (SandboxTaskError, MementoError, msgspec.MsgspecError, RecursionError, TypeError, ValueError)


def compute_keys(task: IndexKeys) -> bytes:
    """Executes the task in the sandboxed process."""
    paths = [*map(parse_field_path, task.fields)]
    return msgspec.msgpack.encode([_keys_of(content, paths) for content in task.contents])


def _keys_of(content: bytes, paths: Sequence[Path]) -> list[Key]:
    try:
        state = decode_for_display(content, {path.first_segment for path in paths})
        return [key_of(path.find(state, ())) for path in paths]
    except _STATE_ERRORS:  # no condition matches a field that cannot be decoded
        return [None] if len(paths) == 1 else [_keys_of(content, [path])[0] for path in paths]


def keys_on_loop(content: bytes, paths: Sequence[Path]) -> list[Key] | None:
    try:
        state = decode_small_state(content)
        return None if state is ABSENT else [key_of(path.find(state, ())) for path in paths]
    except _STATE_ERRORS:
        return None


def judge_on_loop(content: bytes, condition: Condition) -> tuple[bool | None, str | None] | None:
    """Returns the verdict, and the explanation if the condition is undecidable."""
    if condition.collections or len(condition.comparisons) > ON_LOOP_COMPARISONS_MAX:
        return None
    try:
        if (state := decode_small_state(content)) is ABSENT:
            return None
        verdict = condition.term.judge(state, ())
        return verdict, explain_undecidable(condition, state) if verdict is None else None
    except _STATE_ERRORS:
        return None
