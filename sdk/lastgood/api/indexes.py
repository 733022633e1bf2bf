"""Requests that declare indexes on the fields of states, and their responses."""

from typing import Annotated

from msgspec import Meta, Struct

from lastgood.api.operation import Accountable, Question, Role, SpacePrefix, operation

_Field = Annotated[str, Meta(min_length=1, max_length=256)]


class IndexInfo(Struct, frozen=True):
    """The indexed fields of a prefix, and the state of that index on the responding node.

    prefix: The prefix of the spaces.
    fields: The paths of the fields, sorted.
    ready: Whether the node has built the index.
    spaces: The number of spaces in the index.
    progress: The fraction of the index that the node has built, from 0 to 1.
    memory_bytes: The memory that the index uses on the node.
    error: The reason why the node cannot build the index, such as its memory limit.

    >>> await store.create_index("guild:", "level")
    >>> (index,) = await store.indexes("guild:")
    >>> index.prefix, index.fields
    ('guild:', ['level'])
    >>> await store.delete_index("guild:")
    """

    prefix: str
    fields: list[str]
    ready: bool
    spaces: int = 0
    progress: float = 0.0
    memory_bytes: int = 0
    error: str | None = None


@operation("POST", "/v1/indexes", Role.WRITE, IndexInfo, "conflict", reach="named")
class CreateIndex(Accountable, kw_only=True):
    """Adds fields to the index of a prefix, which every node then builds in the background.

    prefix: The prefix of the spaces.
    fields: The paths of the fields, such as `rating` or `profile/email`.
    """

    prefix: SpacePrefix
    fields: Annotated[list[_Field], Meta(min_length=1, max_length=64)]


@operation("DELETE", "/v1/indexes", Role.WRITE, None, "conflict", status=204, reach="named")
class DeleteIndex(Accountable, kw_only=True):
    """Removes one field or all fields from the index of a prefix, if it has them.

    prefix: The prefix of the index.
    field: Remove only the field with this path.
    """

    prefix: SpacePrefix
    field: _Field | None = None


@operation("GET", "/v1/indexes", Role.READ, list[IndexInfo], reach="named")
class ListIndexes(Question, kw_only=True):
    """Lists the indexes, ordered by prefix.

    prefix: List only the indexes whose prefixes begin with this text.
    """

    prefix: SpacePrefix = ""
