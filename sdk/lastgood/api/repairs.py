"""The undo of a repair, for clients that cannot run `lastgood.client.repair` themselves."""

from typing import Annotated

from msgspec import Meta, Struct, field

from lastgood.api.operation import READ, Limit, Positive, Request, Role, operation
from lastgood.api.states import FieldChange


class RepairedSpace(Struct, frozen=True):
    """A space that a repair or its undo has changed.

    changes: The first fields that differ.
    more: Whether more fields differ.
    """

    space: str
    changes: list[FieldChange]
    more: bool


class UndoCursor(Struct, frozen=True, forbid_unknown_fields=True):
    """The position at which the undo of a repair continues.

    after: The last space of the previous page.
    run: Identifies the entry of the history in which the previous pages are counted. Null if they changed nothing.
    """

    after: Annotated[str, Meta(max_length=128)]
    run: Positive | None = None


class UndoPage(Struct, frozen=True):
    """The result of undoing a repair in one page of its spaces, or the predicted result of a dry run.

    seen: Number of spaces in this page.
    changed: Names of the spaces that this request has changed.
    earlier: Number of spaces in which the repair was already undone.
    left: Maps each skipped space to the reason.
    examples: The first 20 changed spaces, with fields that differ.
    warnings: Problems that did not stop the undo.
    total: Number of spaces in all pages.
    next: The `cursor` of the next page, or null after the last page.
    """

    seen: int
    changed: list[str]
    earlier: int
    left: dict[str, str]
    examples: list[RepairedSpace]
    warnings: list[str]
    total: int
    next: UndoCursor | None


@operation(
    "POST",
    "/v1/repairs/{name}/undo",
    Role.WRITE,
    UndoPage,
    "not_found",
    "conflict",
    "storage_full",
    *READ,
    content="value",
    reach="translated",
)
class UndoRepair(Request, kw_only=True):
    """Undoes a repair in one page of its spaces, and preserves all other changes.

    Each space is undone at most once, so it is safe to retry after any error. This is not available in a fleet.

    name: Name of the repair.
    add: Paths of counters, such as `players/*/gold`, for which only the repair's delta is reversed.
    across_migrations: With `add`, do not skip the spaces whose `migrations_applied` has changed since the repair.
    ignore_deleted: Do not report deleted spaces.
    dry_run: Only report what would change.
    cursor: The `next` of the previous page.
    limit: Maximum number of spaces in the page. A page of large states has fewer.
    """

    name: str
    add: Annotated[list[Annotated[str, Meta(max_length=1024)]], Meta(max_length=64)] = field(default_factory=list)
    across_migrations: bool = False
    ignore_deleted: bool = False
    dry_run: bool = False
    cursor: UndoCursor | None = None
    limit: Limit = 200
