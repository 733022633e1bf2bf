"""Defines the object storage interface, and implements it for a local directory. `s3.py` implements it for buckets."""

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol

from lastgood_server.wal.disk import RealDisk

OBJECT_BYTES_MAX: Final = 64 << 20
RUN_BYTES_MAX: Final = 4 << 30
"""A run takes at most 200 bytes for each of up to ten million spaces. S3 accepts 5 GB in one request."""
_STAGING_PREFIX: Final = ".staged-"
_BACKUP_DIRECTORIES: Final = ("spaces", "packs")  # the first backup creates one of these
_LISTING_BATCH_SIZE: Final = 1_000
_STAGING_ATTEMPTS_MAX: Final = 100


class ObjectNotFound(Exception):
    """There is no object with that name."""


class ObjectExists(Exception):
    """An object with that name exists already."""


class ObjectTooLarge(Exception):
    """The object exceeds `bytes_max`."""


class StorageFailed(Exception):
    """The storage rejected a request, or did not respond after several attempts. The message includes the reason."""


def bytes_max(name: str) -> int:
    """Returns the size limit of an object. It applies to writing and to reading, so whatever is stored can be read."""
    return RUN_BYTES_MAX if name.startswith(("runs/", "withdrawn/")) else OBJECT_BYTES_MAX


def check_size(location: str, name: str, nbytes: int) -> None:
    """Raises ObjectTooLarge if `nbytes` exceeds the limit for this object."""
    if nbytes > bytes_max(name):
        raise ObjectTooLarge(f"{location}: {name} has {nbytes} bytes; the limit is {bytes_max(name)}")


class ObjectInfo(NamedTuple):
    """An object in a listing."""

    name: str
    nbytes: int


class ObjectStorage(Protocol):
    """Object storage for streams and backups. Writes are atomic, and are durable when they return."""

    @property
    def location(self) -> str:
        """The path or URL of the storage, for use in messages. It contains no secrets."""
        ...

    async def put(self, name: str, body: bytes) -> None: ...
    async def create(self, name: str, body: bytes) -> None:
        """Stores a new object. If the storage supports conditional writes, only one of several concurrent calls
        succeeds.

        Raises ObjectExists, even if the object is from an earlier attempt of this call whose response was lost.
        """
        ...

    async def get(self, name: str) -> bytes:
        """Returns the content. Raises ObjectNotFound, ObjectTooLarge."""
        ...

    def find(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        """Yields the objects whose names begin with `prefix`, in order."""
        ...

    async def delete(self, name: str) -> None:
        """Deletes an object if it exists."""
        ...

    async def sweep(self, prefix: str, cutoff: datetime) -> None:
        """Removes the partial files that killed clients left under the prefix, if they are older than `cutoff`."""
        ...

    async def close(self) -> None: ...


class DirectoryStorage:
    """Stores objects as files in a directory, which is created on the first write.

    New files are accessible only to their owner, and to the group if it has access to the existing backups.
    """

    def __init__(self, path: str) -> None:
        self.location = path
        self._path = os.path.abspath(path)

    def _path_of(self, name: str) -> str:
        if not name or any(part in ("", ".", "..") for part in name.split("/")):
            raise StorageFailed(f"{name!r} is not a valid object name")
        return os.path.join(self._path, name)

    async def _run_in_thread[T](
        self, work: Callable[..., T], *arguments: Any, passthrough: type[OSError] | tuple[()] = ()
    ) -> T:
        """Runs `work` in a thread. Converts any OSError except `passthrough` to StorageFailed."""
        try:
            return await asyncio.to_thread(work, *arguments)
        except passthrough:
            raise
        except OSError as error:
            raise StorageFailed(f"{self.location}: {error}") from error

    async def put(self, name: str, body: bytes) -> None:
        check_size(self.location, name, len(body))
        await self._run_in_thread(_put, self._path, self._path_of(name), body, os.rename)

    async def create(self, name: str, body: bytes) -> None:
        check_size(self.location, name, len(body))
        try:
            await self._run_in_thread(
                _put, self._path, self._path_of(name), body, _rename_exclusively, passthrough=FileExistsError
            )
        except FileExistsError:
            raise ObjectExists(f"{self.location} already contains {name}") from None

    async def get(self, name: str) -> bytes:
        try:
            return await self._run_in_thread(
                _get, self._path_of(name), partial(check_size, self.location, name), passthrough=FileNotFoundError
            )
        except FileNotFoundError:
            raise ObjectNotFound(f"{self.location} has no {name}") from None

    async def find(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        listing = _list(self._path, prefix)
        while batch := await self._run_in_thread(lambda: list(islice(listing, _LISTING_BATCH_SIZE))):
            for entry in batch:
                yield entry
            if len(batch) < _LISTING_BATCH_SIZE:
                return

    async def delete(self, name: str) -> None:
        await self._run_in_thread(_delete, self._path_of(name), self._path)

    async def sweep(self, prefix: str, cutoff: datetime) -> None:
        await self._run_in_thread(_sweep, self._path, prefix, cutoff.timestamp())

    async def close(self) -> None:
        pass


def _rename_exclusively(staging_path: str, path: str) -> None:
    """Renames a file. Raises FileExistsError if the name is taken."""
    try:
        os.link(staging_path, path)
    except FileExistsError:
        raise
    except OSError:  # the file system does not support hard links
        if os.path.exists(path):
            raise FileExistsError(path) from None
        os.rename(staging_path, path)
    else:
        os.unlink(staging_path)


def _put(root: str, path: str, body: bytes, rename_file: Callable[[str, str], None]) -> None:
    directory = os.path.dirname(path)
    descriptor, staging_path = _create_staging_file(root, directory)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(body)
            file.flush()
            os.fsync(descriptor)
        rename_file(staging_path, path)
    except BaseException:
        if os.path.exists(staging_path):
            os.unlink(staging_path)
        raise
    with suppress(FileNotFoundError):  # another client has already deleted the object and its directory
        RealDisk().fsync_dir(directory)


def _group_permissions(root: str) -> int:
    for directory in _BACKUP_DIRECTORIES:
        with suppress(FileNotFoundError):
            return os.stat(os.path.join(root, directory)).st_mode & 0o070
    return 0


def _make_directories(path: str, mode: int) -> None:
    """Creates directories like `os.makedirs`, but applies the mode to all of them and makes them durable."""
    if not os.path.isdir(path):
        _make_directories(os.path.dirname(path), mode)
        with suppress(FileExistsError):
            os.mkdir(path, mode)
        with suppress(PermissionError):  # the parent may be writable but not readable
            RealDisk().fsync_dir(os.path.dirname(path))


def _create_staging_file(root: str, directory: str) -> tuple[int, str]:
    """Creates a temporary file, and its directory if necessary. Returns the file's descriptor and path.

    Once the file exists, other clients can no longer remove the directory.
    """
    group_permissions = _group_permissions(root)
    for _ in range(_STAGING_ATTEMPTS_MAX):
        # At any time, another client may delete the directory's last object and then the directory.
        with suppress(FileNotFoundError, FileExistsError):
            _make_directories(directory, 0o700 | group_permissions)
            staging_path = os.path.join(directory, f"{_STAGING_PREFIX}{secrets.token_hex(8)}")
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            return os.open(staging_path, flags, 0o600 | group_permissions & 0o060), staging_path
    raise FileNotFoundError(
        f"{directory} was removed {_STAGING_ATTEMPTS_MAX} times while a file was being written to it"
    )


def _get(path: str, check_length: Callable[[int], None]) -> bytes:
    with open(path, "rb", buffering=0) as file:
        check_length(os.fstat(file.fileno()).st_size)
        return file.readall()


def _list(root: str, prefix: str) -> Iterator[ObjectInfo]:
    """Yields the files whose names start with `prefix`, in order.

    Files that are deleted concurrently are skipped, but all other errors are raised. If an unreadable directory were
    treated as empty, pruning could delete backups that others depend on.
    """
    directory = prefix[: prefix.rfind("/") + 1]
    names: list[str] = []
    with suppress(FileNotFoundError), os.scandir(os.path.join(root, directory)) as entries:
        visible_entries = filter(_is_listed, entries)
        names = sorted(directory + entry.name + ("/" if entry.is_dir() else "") for entry in visible_entries)
    for name in names:
        if not name.startswith(prefix):
            continue
        if name.endswith("/"):
            yield from _list(root, name)
        else:
            with suppress(FileNotFoundError):
                yield ObjectInfo(name, os.path.getsize(os.path.join(root, name)))


def _is_listed(entry: os.DirEntry[str]) -> bool:
    """Returns False for staging files and for links to directories."""
    return not entry.name.startswith(_STAGING_PREFIX) and not (entry.is_dir() and entry.is_symlink())


def _sweep(root: str, prefix: str, cutoff_s: float) -> None:
    for directory, _, files in os.walk(os.path.join(root, os.path.dirname(prefix))):
        for staging_path in [os.path.join(directory, file) for file in files if file.startswith(_STAGING_PREFIX)]:
            with suppress(FileNotFoundError):  # the write has finished, or another client has removed the file
                if os.path.getmtime(staging_path) < cutoff_s:
                    _delete(staging_path, root)


def _delete(path: str, root: str) -> None:
    """Deletes a file, and any parent directories below `root` that become empty."""
    directory = os.path.dirname(path)
    try:
        os.unlink(path)
        RealDisk().fsync_dir(directory)
    except FileNotFoundError:
        return  # another client has deleted the file or its directory, and will also remove the parents
    while directory != root and directory.startswith(root):
        try:
            os.rmdir(directory)
        except OSError:
            return  # the directory is not empty
        directory = os.path.dirname(directory)
