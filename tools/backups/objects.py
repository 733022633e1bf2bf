"""Stores objects by name in a folder: whole objects are put, read, listed and deleted. `s3.py` does it in a bucket."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from lastgood_server.wal.disk import RealDisk

OBJECT_BYTES_MAX: Final = 64 << 20
RUN_BYTES_MAX: Final = 4 << 30
"""A run takes at most 200 bytes for each of up to ten million spaces. S3 accepts 5 GB in one request."""
_STAGED: Final = ".staged-"
_OLDEST: Final = ("spaces", "packs")  # one of these folders exists since the first backup
_LISTED_AT_ONCE: Final = 1_000
_TRIES_MAX: Final = 100
T = TypeVar("T")


class NoObject(Exception):
    """There is no object with that name."""


class AlreadyThere(Exception):
    """An object with that name exists already."""


class ObjectTooLarge(Exception):
    """The object exceeds `bytes_max`."""


class StorageFailed(Exception):
    """The storage refused, or did not answer after several attempts. The text says what it answered."""


def bytes_max(name: str) -> int:
    """Returns the size limit of an object. It applies to writing and to reading, so whatever is stored can be read."""
    return RUN_BYTES_MAX if name.startswith(("runs/", "withdrawn/")) else OBJECT_BYTES_MAX


def check_size(place: str, name: str, nbytes: int) -> None:
    """Raises ObjectTooLarge."""
    if nbytes > bytes_max(name):
        raise ObjectTooLarge(f"{place}: {name} has {nbytes} bytes; the limit is {bytes_max(name)}")


class Found(NamedTuple):
    """An object in a listing."""

    name: str
    nbytes: int


class Objects(Protocol):
    """Storage for streams and backups. An object appears whole or not at all, and is then durable."""

    @property
    def place(self) -> str:
        """Name of the storage for messages, without secrets."""
        ...

    async def put(self, name: str, body: bytes) -> None: ...
    async def create(self, name: str, body: bytes) -> None:
        """Stores an object that does not exist yet. Of several clients that do this at once one succeeds, as far as the
        storage can ensure it.

        Raises AlreadyThere, also if an earlier attempt of this client succeeded but its answer was lost.
        """
        ...

    async def get(self, name: str) -> bytes:
        """Returns the content. Raises NoObject, ObjectTooLarge."""
        ...

    def find(self, prefix: str) -> AsyncIterator[Found]:
        """Yields the objects whose names begin with `prefix`, in order."""
        ...

    async def delete(self, name: str) -> None:
        """Deletes an object. It is no error if there is none."""
        ...

    async def sweep(self, prefix: str, before: datetime) -> None:
        """Removes partial files below the prefix, left by clients that were killed before `before`."""
        ...

    async def close(self) -> None: ...


class FolderObjects:
    """Stores objects as files in a folder, which is created with the first one.

    Only the owner can read them, and the group if it may read the backups that exist already.
    """

    def __init__(self, path: str) -> None:
        self.place = path
        self._path = os.path.abspath(path)

    def _file(self, name: str) -> str:
        if not name or any(part in ("", ".", "..") for part in name.split("/")):
            raise StorageFailed(f"{name!r} is not a valid object name")
        return os.path.join(self._path, name)

    async def _do(self, work: Callable[..., T], *arguments: Any, but: type[OSError] | tuple[()] = ()) -> T:
        """Runs `work` in a thread. Turns an OSError into StorageFailed, except those in `but`."""
        try:
            return await asyncio.to_thread(work, *arguments)
        except but:
            raise
        except OSError as error:
            raise StorageFailed(f"{self.place}: {error}") from error

    async def put(self, name: str, body: bytes) -> None:
        check_size(self.place, name, len(body))
        await self._do(_put, self._path, self._file(name), body, os.rename)

    async def create(self, name: str, body: bytes) -> None:
        check_size(self.place, name, len(body))
        try:
            await self._do(_put, self._path, self._file(name), body, _name_first, but=FileExistsError)
        except FileExistsError:
            raise AlreadyThere(f"{self.place} already contains {name}") from None

    async def get(self, name: str) -> bytes:
        try:
            return await self._do(_get, self._file(name), partial(check_size, self.place, name), but=FileNotFoundError)
        except FileNotFoundError:
            raise NoObject(f"{self.place} has no {name}") from None

    async def find(self, prefix: str) -> AsyncIterator[Found]:
        found = _list(self._path, prefix)
        while some := await self._do(lambda: list(islice(found, _LISTED_AT_ONCE))):
            for one in some:
                yield one
            if len(some) < _LISTED_AT_ONCE:
                return

    async def delete(self, name: str) -> None:
        await self._do(_delete, self._file(name), self._path)

    async def sweep(self, prefix: str, before: datetime) -> None:
        await self._do(_sweep, self._path, prefix, before.timestamp())

    async def close(self) -> None:
        pass


def _name_first(staged: str, path: str) -> None:
    """Renames a file. Raises FileExistsError if the name is taken."""
    try:
        os.link(staged, path)
    except FileExistsError:
        raise
    except OSError:  # a file system without links
        if os.path.exists(path):
            raise FileExistsError(path) from None
        os.rename(staged, path)
    else:
        os.unlink(staged)


def _put(root: str, path: str, body: bytes, give_name: Callable[[str, str], None]) -> None:
    folder = os.path.dirname(path)
    descriptor, staged = _stage(root, folder)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(body)
            file.flush()
            os.fsync(descriptor)
        give_name(staged, path)
    except BaseException:
        if os.path.exists(staged):
            os.unlink(staged)
        raise
    with suppress(FileNotFoundError):  # already deleted, with the folder
        RealDisk().fsync_dir(folder)


def _group_rights(root: str) -> int:
    for folder in _OLDEST:
        with suppress(FileNotFoundError):
            return os.stat(os.path.join(root, folder)).st_mode & 0o070
    return 0


def _make_folders(path: str, mode: int) -> None:
    """Creates folders as `os.makedirs` does, but gives the mode to all of them, and makes them durable."""
    if not os.path.isdir(path):
        _make_folders(os.path.dirname(path), mode)
        with suppress(FileExistsError):
            os.mkdir(path, mode)
        with suppress(PermissionError):  # a folder that may be written, but not listed
            RealDisk().fsync_dir(os.path.dirname(path))


def _stage(root: str, folder: str) -> tuple[int, str]:
    """Creates a temporary file in the folder, and the folder if needed. The folder can't be removed while the file
    exists."""
    rights = _group_rights(root)
    for _ in range(_TRIES_MAX):
        # Another client may have deleted the last object and then the folder, even just after we saw it.
        with suppress(FileNotFoundError, FileExistsError):
            _make_folders(folder, 0o700 | rights)
            staged = os.path.join(folder, f"{_STAGED}{secrets.token_hex(8)}")
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            return os.open(staged, flags, 0o600 | rights & 0o060), staged
    raise FileNotFoundError(f"{folder} was removed {_TRIES_MAX} times while a file was being written to it")


def _get(path: str, check: Callable[[int], None]) -> bytes:
    with open(path, "rb", buffering=0) as file:
        check(os.fstat(file.fileno()).st_size)
        return file.readall()


def _list(root: str, prefix: str) -> Iterator[Found]:
    """Ignores what was deleted meanwhile. Other errors are raised: a folder that can't be read is not empty, and
    retention would delete backups that others need."""
    folder, names = prefix[: prefix.rfind("/") + 1], list[str]()
    with suppress(FileNotFoundError), os.scandir(os.path.join(root, folder)) as entries:
        shown = (one for one in entries if not one.name.startswith(_STAGED) and not (one.is_dir() and one.is_symlink()))
        names = sorted(folder + one.name + "/" * one.is_dir() for one in shown)
    for name in (name for name in names if name.startswith(prefix)):
        if name.endswith("/"):
            yield from _list(root, name)
        else:
            with suppress(FileNotFoundError):
                yield Found(name, os.path.getsize(os.path.join(root, name)))


def _sweep(root: str, prefix: str, before_s: float) -> None:
    for folder, _, files in os.walk(os.path.join(root, os.path.dirname(prefix))):
        for staged in [os.path.join(folder, file) for file in files if file.startswith(_STAGED)]:
            with suppress(FileNotFoundError):  # the upload has ended, or another client removes it
                if os.path.getmtime(staged) < before_s:
                    _delete(staged, root)


def _delete(path: str, root: str) -> None:
    folder = os.path.dirname(path)
    try:
        os.unlink(path)
        RealDisk().fsync_dir(folder)
    except FileNotFoundError:
        return  # another client deleted it, maybe with the folder, and then removes the folders above
    while folder != root and folder.startswith(root):
        try:
            os.rmdir(folder)
        except OSError:
            return  # it has other files
        folder = os.path.dirname(folder)
