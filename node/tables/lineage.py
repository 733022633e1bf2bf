"""Identifies the cluster to which a state belongs. Its name is not enough, because many are called `lastgood`.

`lastgood recover` creates a new cluster from the same data. The new cluster records its ancestor, so that clients
switch to it and never switch back. Members that were presumed lost learn of the recovery when they restart.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3

ANCESTORS_MAX: Final = 16
# A recovery adds this to each counter. At a million increments per second, it covers twelve days of lost changes.
# JSON's largest exact integer, 2^53, allows 8,191 such jumps.
RECOVERY_COUNTER_JUMP: Final = 1 << 40
# A restore moves the epoch counter to a random offset in the first half of a block, which leaves the rest for its use.
RESTORE_EPOCH_OFFSET_LIMIT: Final = RECOVERY_COUNTER_JUMP // 2


def recovery_count(counter_value: int) -> int:
    """Returns how many times the cluster had been recovered when one of its counters had this value."""
    return counter_value // RECOVERY_COUNTER_JUMP


class Ancestor(NamedTuple):
    """A cluster that a recovery has replaced. `incarnations` has the random IDs of its members' data directories."""

    key: str
    name: str
    incarnations: tuple[str, ...]


class Lineage(NamedTuple):
    """The unique key and the ancestors of a cluster.

    Before the first recovery, `key` is empty and `initial_cluster_key` applies.
    """

    key: str = ""
    ancestors: tuple[Ancestor, ...] = ()  # the last ANCESTORS_MAX ancestors, oldest first

    def after_recovery(self, predecessor: Ancestor, key: str) -> Lineage:
        """Returns the lineage of the cluster that replaces `predecessor`. `key` identifies the new cluster."""
        return Lineage(key, (*self.ancestors, predecessor)[-ANCESTORS_MAX:])

    def ancestor_of_incarnation(self, incarnation: str, members: Iterable[str]) -> Ancestor | None:
        """Returns the newest ancestor to which a data directory belonged, unless a current member uses it.

        `incarnation` is the directory's ID, and `members` holds the incarnations of the current members.
        """
        if not incarnation or incarnation in members:
            return None
        return next((ancestor for ancestor in reversed(self.ancestors) if incarnation in ancestor.incarnations), None)


def initial_cluster_key(name: str, incarnations: Mapping[str, str]) -> str:
    """Returns the key of a cluster that has never been recovered.

    It is unique because the cluster's first log entry records a random incarnation for each member.
    """
    encoded_identity = msgspec.msgpack.encode((name, sorted(incarnations.items())))
    return blake3(encoded_identity, derive_key_context="lastgood 2026 cluster key v1").hexdigest(8)
