"""The keyword arguments of `Store.rollback`, for the overloads that mark its positional prefix as deprecated."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Generic, TypedDict, TypeVar

from lastgood.rollbacks.progress import OnProgress

SpaceT = TypeVar("SpaceT")


class PreviewOptions(TypedDict, Generic[SpaceT], total=False):
    to: str | datetime | timedelta | None
    update: int | str | None
    keep_new: bool
    or_before: bool
    where: str | None
    only: str | None
    by: str | None
    names: Iterable[SpaceT | str] | None
    since: str | datetime | timedelta | None
    until: str | datetime | timedelta | None
    group_size: int | None
    progress: OnProgress | None


class RollbackOptions(PreviewOptions[SpaceT], total=False):
    reason: str | None
    dry_run: bool
