"""Tests writing streams to named pipes and symbolic links."""

import os
from pathlib import Path

from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.tools.streams.outgoing import ByteCounter, OutgoingStream
from lastgood_server.tools.streams.page_selection import PageSet
from lastgood_server.tools.streams.sinks import write_file
from tests.unit.tools.streams.sample_streams import frames, head


def empty() -> OutgoingStream:
    """A snapshot without pages, for which no cluster is asked."""
    return OutgoingStream(None, None, head(0), PageSet(), ByteCounter())


async def test_named_pipe_is_written_without_being_replaced(tmp_path: Path) -> None:
    """So it is with /dev/null, which root could replace by a file."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        count, before = await write_file(empty(), str(pipe), PageCodec.RAW)
        got = reader.read()
    assert got == b"".join(frames(head(0)))
    assert (count, before) == (len(got), 0) and list(tmp_path.iterdir()) == [pipe] and pipe.is_fifo()


async def test_symbolic_link_is_followed_without_being_replaced(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("file")
    await write_file(empty(), str(tmp_path / "link"), PageCodec.RAW)
    assert (tmp_path / "link").is_symlink() and (tmp_path / "file").read_bytes() == b"".join(frames(head(0)))
