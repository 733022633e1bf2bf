"""A FUSE file system with one file, whose reads and syncs can stall.

Under a loop device, this delays everything that a real volume delays, including page faults and Linux AIO. The layouts
are those of version 7.31 of the protocol in linux/fuse.h.
"""

import ctypes
import errno
import os
import stat
import threading
from contextlib import suppress
from struct import Struct

LOOKUP, FORGET, GETATTR, SETATTR, OPEN, READ, WRITE, STATFS, RELEASE, FSYNC = 1, 2, 3, 4, 14, 15, 16, 17, 18, 20
FLUSH, INIT, INTERRUPT, BATCH_FORGET = 25, 26, 36, 42
REQUEST = Struct("<IIQQ16x")  # length, operation, ID, inode
RESPONSE = Struct("<IiQ")  # length, negative errno, ID
TRANSFER = Struct("<8xQI20x")  # offset, size
ATTRIBUTES = Struct("<QQ44xII20x")  # inode, size, mode, links
INIT_RESPONSE = Struct("<IIII4xI40x")  # major, minor, readahead, flags, largest write
ROOT_INODE, FILE_INODE = 1, 2
BIG_WRITES = 1 << 5
DIRECT_IO = 1
WRITE_BYTES_MAX = 128 << 10


class StallingDevice:
    """Shows the file `image` as `mount/disk`. `before("read")` or `before("sync")` precedes each such request."""

    def __init__(self, image, mount):
        self.path = mount / "disk"
        self.before = lambda kind: None
        self._image_fd = os.open(image, os.O_RDWR)
        self._fuse_fd = os.open("/dev/fuse", os.O_RDWR)
        options = f"fd={self._fuse_fd},rootmode=40000,user_id=0,group_id=0"
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.mount(b"stalling", bytes(mount), b"fuse", 0, options.encode()):
            raise OSError(ctypes.get_errno(), "cannot mount a FUSE file system")
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self):
        with suppress(OSError):  # The file system was unmounted.
            while request := os.read(self._fuse_fd, 2 * WRITE_BYTES_MAX):
                _, operation, request_id, inode = REQUEST.unpack_from(request)
                if operation in (FORGET, BATCH_FORGET, INTERRUPT):
                    continue
                body = self._execute(operation, inode, request[REQUEST.size :])
                error, body = (-errno.ENOSYS, b"") if body is None else (0, body)
                with suppress(FileNotFoundError):  # The request was interrupted.
                    os.write(self._fuse_fd, RESPONSE.pack(RESPONSE.size + len(body), error, request_id) + body)

    def _execute(self, operation, inode, arguments):
        if operation == READ:
            self.before("read")
            offset, size = TRANSFER.unpack_from(arguments)
            return os.pread(self._image_fd, size, offset)
        if operation == WRITE:
            offset, size = TRANSFER.unpack_from(arguments)
            os.pwrite(self._image_fd, arguments[TRANSFER.size :], offset)
            return Struct("<I4x").pack(size)
        if operation == FSYNC:
            self.before("sync")
            return b""
        return {
            INIT: INIT_RESPONSE.pack(7, 31, 0, BIG_WRITES, WRITE_BYTES_MAX),
            LOOKUP: Struct("<Q32x").pack(FILE_INODE) + self._attributes(FILE_INODE),
            GETATTR: bytes(16) + self._attributes(inode),
            SETATTR: bytes(16) + self._attributes(inode),
            OPEN: Struct("<8xI4x").pack(DIRECT_IO),  # so that no read is served from a cache
            STATFS: bytes(80),
            FLUSH: b"",
            RELEASE: b"",
        }.get(operation)

    def _attributes(self, inode):
        mode = stat.S_IFDIR | 0o700 if inode == ROOT_INODE else stat.S_IFREG | 0o600
        return ATTRIBUTES.pack(inode, os.fstat(self._image_fd).st_size, mode, 1)
