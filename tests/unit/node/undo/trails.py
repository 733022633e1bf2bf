"""Reconstructs the successive states of an undo window."""

from lastgood_server.node.archive.step import ReverseDelta

PAGE = 4096


def followed(content: bytes, backs: list[ReverseDelta]) -> dict[int, bytes]:
    """The state of each LVC, by what the steps say."""
    pages, found = bytearray(content), {}
    for back in backs:
        pages.extend(bytes(max(0, back.size + PAGE - len(pages))))
        for page, data in back.pages:
            pages[page * PAGE : (page + 1) * PAGE] = data.ljust(PAGE, b"\0")
        found[back.lvc] = bytes(pages[: back.size])
    return found
