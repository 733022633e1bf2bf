"""Exports all response types, and defines the results that the client computes itself.

The responses are declared next to their requests in `lastgood.api`, and have the fields of the HTTP contract. Unknown
fields from newer nodes are ignored. Times are RFC 3339 strings in UTC, and digests and roots are hexadecimal strings.

The module and its classes keep the names under which they were released. An "answer" is a response.
"""

from msgspec import Struct

from lastgood.api.cluster import *  # noqa: F403
from lastgood.api.events import *  # noqa: F403
from lastgood.api.fields import *  # noqa: F403
from lastgood.api.indexes import *  # noqa: F403
from lastgood.api.keys import *  # noqa: F403
from lastgood.api.locks import *  # noqa: F403
from lastgood.api.many_states import *  # noqa: F403
from lastgood.api.repairs import *  # noqa: F403
from lastgood.api.rollbacks import *  # noqa: F403
from lastgood.api.routes import *  # noqa: F403
from lastgood.api.snapshots import *  # noqa: F403
from lastgood.api.spaces import *  # noqa: F403
from lastgood.api.states import *  # noqa: F403
from lastgood.api.updates import *  # noqa: F403


class Imported(Struct, frozen=True):
    """Result of an import. Roll back to `snapshot` or `rollback_lvc` to restore the previous state.

    >>> imported = await room.import_file(path)
    >>> imported.bytes, await room.read(0, 4)
    (10, b'0123')
    """

    bytes: int
    lvc: int
    epoch: int
    snapshot: int
    rollback_lvc: int


class Exported(Struct, frozen=True):
    """Result of an export. The file contains version `lvc`, whose root checksum is `root`.

    >>> imported = await room.import_file(path)
    >>> (await room.export_file(path.with_suffix(".copy"))).bytes
    10
    >>> path.with_suffix(".copy").read_bytes()
    b'0123456789'
    """

    bytes: int
    lvc: int
    root: str | None


class Bisected(Struct, frozen=True):
    """The change that broke a state, as `Space.bisect` found it.

    good: Version of the last good state. None if the oldest state that can be checked is already bad.
    bad: Version of the first bad state. Any states between the two are not retained or cannot be checked.
    at: Time of the change that made the bad state (RFC 3339). None if it is no longer known.
    by: Name of the token that the change was made with. None if there was none, or it is no longer known.
    program: Name of the program that made the change. None if it is no longer known.
    address: Address that the program had. None if it is no longer known.
    tx_id: Name of the transaction that made the change. None if it is no longer known.
    changes: The first fields that differ between the good and the bad state.
    more: Whether more fields differ.

    >>> saved = [await room.save({"gold": gold}) for gold in (17, 18, -1, -2)]
    >>> culprit = await room.bisect(lambda state: state["gold"] >= 0)
    >>> culprit.good, culprit.bad, culprit.changes[0].after
    (2, 3, -1)
    >>> rolled_back = await room.rollback(lvc=culprit.good)
    """

    good: int | None
    bad: int
    at: str | None
    by: str | None
    tx_id: str | None
    changes: list[FieldChange]  # noqa: F405
    more: bool
    program: str | None = None
    address: str | None = None
