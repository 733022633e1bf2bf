"""Holds the declarations of indexes: the fields of states that are indexed under each prefix of space names.

Only the declarations are replicated, and no rollback changes them. Each node builds the indexes in its own memory.
"""

from collections.abc import Mapping
from typing import Final
from zlib import crc32

import msgspec

from lastgood_server.node.log.commands import CreateIndexOp, DeleteIndexOp
from lastgood_server.node.log.results import IndexDone, NoResult, Refusal
from lastgood_server.node.tables.rows import NameCodec, Rows

# Apply depends on these limits.
FIELDS_PER_PREFIX_MAX: Final = 8
FIELDS_PER_CLUSTER_MAX: Final = 64

# A prefix may be empty, but a key of LMDB may not.
PREFIX_CODEC: Final = NameCodec(lambda prefix: f"{prefix}*".encode(), lambda key: key.decode()[:-1])

IndexedFields = tuple[str, ...]  # sorted paths, in the form of `Path.text` (cluster/sandbox/where.py)


class IndexTable:
    """Maps prefixes to their indexed fields. Only apply modifies it."""

    def __init__(self) -> None:
        self.table = Rows[str, IndexedFields]()
        # Every change replaces this mapping, so a reader can detect changes by comparing identities.
        self.declared: Mapping[str, IndexedFields] = {}

    @property
    def checksum(self) -> int:
        return crc32(msgspec.msgpack.encode(self.declared))

    def create(self, operation: CreateIndexOp, position: int) -> IndexDone | Refusal:
        prefix = operation.prefix
        old_fields = self.declared.get(prefix, ())
        fields = tuple(sorted({*old_fields, *operation.fields}))
        cluster_field_count = sum(map(len, self.declared.values())) - len(old_fields) + len(fields)
        advice = "remove fields with `lastgood index delete`"
        if len(fields) > FIELDS_PER_PREFIX_MAX:
            detail = (
                f"the index of {prefix!r} would have {len(fields)} fields, but the limit is {FIELDS_PER_PREFIX_MAX}"
            )
            return Refusal("conflict", f"{detail}; {advice if old_fields else 'name fewer fields'}")
        if cluster_field_count > FIELDS_PER_CLUSTER_MAX:
            detail = f"the cluster would have {cluster_field_count} indexed fields"
            return Refusal("conflict", f"{detail}, but the limit is {FIELDS_PER_CLUSTER_MAX}; {advice}")
        self._set_fields(prefix, fields)
        return IndexDone(list(fields))

    def delete(self, operation: DeleteIndexOp, position: int) -> NoResult:
        old_fields = self.declared.get(operation.prefix, ())
        remaining_fields = tuple(field for field in old_fields if operation.field not in (None, field))
        self._set_fields(operation.prefix, remaining_fields)
        return NoResult()

    def _set_fields(self, prefix: str, fields: IndexedFields) -> None:
        if fields == self.declared.get(prefix, ()):
            return
        if fields:
            self.table.put(prefix, fields)
        else:
            self.table.drop(prefix)
        self.declared = dict(sorted(self.table.rows.items()))

    def restore(self, rows: dict[str, IndexedFields]) -> None:
        self.table.rows = dict(rows)
        self.declared = dict(sorted(rows.items()))
