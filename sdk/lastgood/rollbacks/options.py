"""The keyword arguments of `Store.rollback`, for the overloads that mark its positional prefix as deprecated."""

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import TypedDict

from lastgood.protocols import SpaceLike
from lastgood.rollbacks.progress import OnProgress


class PreviewOptions(TypedDict, total=False):
    to: str | datetime | timedelta | None
    update: int | str | None
    keep_new: bool
    or_before: bool
    where: str | None
    only: str | None
    by: str | None
    names: Iterable[SpaceLike] | None
    since: str | datetime | timedelta | None
    until: str | datetime | timedelta | None
    group_size: int | None
    progress: OnProgress | None


class RollbackOptions(PreviewOptions, total=False):
    reason: str | None
    dry_run: bool
