"""Runs the steps of a key-value transaction.

Steps modify the key table provisionally, and are then all committed or all reverted. A refusal includes the error of
each step that failed.

A *step* is one operation of the transaction, such as `set` or `cas` (compare and set). Generators work in *slices*:
they yield None wherever the event loop may run other tasks.
"""

from collections.abc import Iterator
from typing import Final

from lastgood_server.node.log.commands import KvStep
from lastgood_server.node.log.results import KvDone, KvRow, KvStepResult, Refusal, Result
from lastgood_server.node.tables.keys import (
    BYTES_MAX,
    CHANGES_PER_SLICE,
    KEY_BYTES_MAX,
    KEYS_MAX,
    VALUE_BYTES_MAX,
    KvBook,
)

READ_BYTES_MAX: Final = 8 << 20  # The total size of the values that one list of steps may read.
QUOTED_KEY_CHARS_MAX: Final = 80  # Error messages shorten invalid keys to this length.
TREE_VERBS: Final = frozenset({"delete-tree", "get-tree"})
EMPTY_ROW: Final = KvRow(None, 0, 0, 0)  # The result of `get-or-empty` for a key that does not exist.


def check_key(key: str) -> str | None:
    """Returns an error message if the key is empty, begins with a slash or is too long, and otherwise None."""
    size = len(key.encode())
    if not size:
        return "a key is missing"
    if key.startswith("/"):
        return f"key {key[:QUOTED_KEY_CHARS_MAX]!r} begins with a slash"
    return (
        f"key {key[:QUOTED_KEY_CHARS_MAX]!r}… has {size} bytes, at most {KEY_BYTES_MAX}"
        if size > KEY_BYTES_MAX
        else None
    )


def check_steps(steps: list[KvStep]) -> Refusal | None:
    """Refuses steps that are invalid in any state."""
    for step in steps:
        if len(step.value) > VALUE_BYTES_MAX:
            detail = f"the value of {step.key!r} has {len(step.value)} bytes, at most {VALUE_BYTES_MAX}"
            return Refusal("too_large", detail)
        error = None if step.verb in TREE_VERBS and not step.key else check_key(step.key)
        if error is not None:
            return Refusal("bad_request", error)
    return None


def run_steps(key_table: KvBook, steps: list[KvStep], log_index: int, at_ms: int) -> Iterator[Result | None]:
    """Runs the steps atomically. Yields None between slices, and finally the result.

    `log_index` and `at_ms` are the index and wall time of the log entry.
    """
    refusal = check_steps(steps)
    if refusal is not None:
        yield refusal
        return
    index = key_table.next_index(log_index)
    result_rows: list[KvStepResult] = []
    failures = []
    for step_number, step in enumerate(steps):
        if step.verb == "delete-tree":
            for count, (key, _) in enumerate(key_table.existing_below(step.key), 1):
                key_table.delete(key, index)
                if count % CHANGES_PER_SLICE == 0:
                    yield None
            continue
        rows_or_error = _get_tree(key_table, step) if step.verb == "get-tree" else _run_step(key_table, step, index)
        if isinstance(rows_or_error, str):
            failures.append({"step": step_number, "why": rows_or_error})
        else:
            result_rows += rows_or_error
    refusal = _check_outcome(key_table, result_rows, failures)
    yield from key_table.commit(index, at_ms) if refusal is None else key_table.revert()
    yield refusal or KvDone(key_table.meta.newest, result_rows)


def _check_outcome(
    key_table: KvBook, result_rows: list[KvStepResult], failures: list[dict[str, object]]
) -> Refusal | None:
    """Returns a refusal if a step has failed or a limit is exceeded. The caller then reverts all steps."""
    if failures:
        return Refusal("conflict", str(failures[0]["why"]), {"failed": failures})
    read_bytes = sum(len(item.row.value or b"") for item in result_rows)
    if read_bytes > READ_BYTES_MAX:
        return Refusal("too_large", f"the values that it reads have {read_bytes} bytes, at most {READ_BYTES_MAX}")
    return check_capacity(key_table)


def check_capacity(key_table: KvBook) -> Refusal | None:
    """Returns a refusal if the table, including its uncommitted changes, exceeds KEYS_MAX or BYTES_MAX."""
    if key_table.key_count > KEYS_MAX or key_table.bytes > BYTES_MAX:
        detail = (
            f"{key_table.key_count} keys with {key_table.bytes} bytes, at most {KEYS_MAX} with {BYTES_MAX}: delete some"
        )
        return Refusal("storage_full", detail)
    return None


def _get_tree(key_table: KvBook, step: KvStep) -> list[KvStepResult]:
    return [KvStepResult(key, row) for key, row in key_table.existing_below(step.key)]


def _run_step(key_table: KvBook, step: KvStep, index: int) -> list[KvStepResult] | str:
    """Runs a step on one key. Returns its result rows, which include the value only for reads, or an error message.

    A modified key gets the new `index`, whereas `step.index` is the index that a conditional verb expects.
    """
    verb = step.verb
    key = step.key
    row = key_table.get(step.key)
    if verb in ("cas", "delete-cas", "check-index"):
        current_index = 0 if row is None else row.modify_index
        if verb == "delete-cas" and row is None:
            return []
        if current_index != step.index:
            return f"key {key!r} is at index {current_index}, not {step.index}"
        if verb == "check-index" and row is None:
            return f"key {key!r} does not exist"
    if verb in ("set", "cas"):
        row = key_table.put(key, step.value, step.flags, index)
    elif verb in ("delete", "delete-cas"):
        key_table.delete(key, index)
        return []
    elif verb == "check-not-exists":
        return [] if row is None else f"key {key!r} exists"
    elif verb in ("get", "get-or-empty"):
        if row is None and verb == "get":
            return f"key {key!r} does not exist"
        return [KvStepResult(key, row or EMPTY_ROW)]
    elif verb != "check-index":
        return f"verb {verb!r} is unknown"
    if row is None:
        return []
    return [KvStepResult(key, KvRow(None, row.flags, row.create_index, row.modify_index))]
