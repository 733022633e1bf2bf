"""Computes the digest that identifies the content of a checkpoint.

Equal replicated states have equal digests on every node. The digest covers the global counters, and the metadata,
pages, snapshots and undo window bounds of each space.
"""

from typing import Final

import msgspec
from blake3 import blake3

from lastgood_server.node.log.levels import PACKED_SPACES
from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.node.pages.digest_table import DigestTable
from lastgood_server.node.pages.page_table import Leaves
from lastgood_server.node.state.audit import space_digest
from lastgood_server.node.state.image import FrozenState, SpaceImage, canonical_meta
from lastgood_server.node.state.packed import Packed
from lastgood_server.node.state.packed_batches import stored_images
from lastgood_server.node.state.packed_digests import packed_digest
from lastgood_server.node.state.roots import hash_leaf

_STATE_HASHER: Final = blake3(derive_key_context="lastgood v1 checkpoint")
_SPACE_HASHER: Final = blake3(derive_key_context="lastgood v1 checkpoint space")
_encode: Final = msgspec.msgpack.Encoder(order="sorted").encode


class ContentDigest:
    """Computes the digests of a node's successive frozen states, rehashing only the spaces that have changed."""

    def __init__(self, initial_digests: DigestTable | None = None) -> None:
        """`initial_digests` covers the existing spaces, which incremental states omit until they change."""
        self._space_digests = initial_digests or DigestTable()
        self.packed_digests: dict[int, bytes] = {}  # the digests of the packed spaces in the last state, by uid

    def compute(self, frozen: FrozenState, *, cache_packed_digests: bool = False) -> bytes:
        """Returns the digest of a frozen state, and hashes all its leaves as a side effect.

        Pass `cache_packed_digests` if the same state will be hashed again for a checkpoint.
        """
        if frozen.whole:  # it contains all spaces, and not only the changed ones
            self._space_digests = DigestTable()
        self.packed_digests = {}
        digests = {}
        level = frozen.meta.extended_meta.required_build.level
        for uid, image in stored_images(frozen.spaces).items():
            if isinstance(image, Packed):
                digests[uid] = self.packed_digests[uid] = packed_digest(image)
                image.digest = image.digest if cache_packed_digests else None
            else:
                _hash_all_leaves(image)
                digests[uid] = _legacy_space_digest(image) if level < PACKED_SPACES else space_digest(image, level)
        self._space_digests.update(digests, frozen.removed_uids)
        hasher = _STATE_HASHER.copy()
        # `next_blob_number` is excluded, because it differs between nodes.
        hasher.update(_encode(msgspec.structs.replace(frozen.meta, next_blob_number=0)))
        self._space_digests.feed(hasher)
        return hasher.digest(DIGEST_BYTES)


def _hash_all_leaves(image: SpaceImage) -> None:
    """Hashes all leaves, because checkpoints store them with their digests."""
    for leaves in (image.leaves, *(snapshot.leaves for snapshot in image.snapshots), *image.window.retained.values()):
        for leaf in leaves.values():
            hash_leaf(leaf.heap, leaf)


def _legacy_space_digest(image: SpaceImage) -> bytes:
    """Returns the digest of a space as releases below feature level PACKED_SPACES compute it."""
    hasher = _SPACE_HASHER.copy()
    hasher.update(_encode((*canonical_meta(image.meta), image.window.first_lvc, image.window.count)))
    _hash_page_table(hasher, image.leaves)
    for snapshot in image.snapshots:
        # The root (the digest of the snapshot's content) is omitted, because nodes compute it at different times.
        hasher.update(_encode(msgspec.structs.replace(snapshot.meta, root=None)))
        _hash_page_table(hasher, snapshot.leaves)
    return hasher.digest(DIGEST_BYTES)


def _hash_page_table(hasher: blake3, leaves: Leaves) -> None:
    parts = [len(leaves).to_bytes(8, "big")]
    for leaf_no in sorted(leaves):
        leaf = leaves[leaf_no]
        parts.append(leaf_no.to_bytes(8, "big") + hash_leaf(leaf.heap, leaf))
    hasher.update(b"".join(parts))
