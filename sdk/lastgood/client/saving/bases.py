"""The version on which a value in memory is based, and the version that a save may therefore replace."""

import re
from dataclasses import dataclass
from typing import Any, Final
from weakref import ref

from lastgood.client.saving.loaded_states import NO_DEFAULT
from lastgood.encoding.preserving.unseen import Unseen
from lastgood.errors import Refused

_ETAG: Final = re.compile(r'"(\d+)-(\d+)-(\d+)')

EXAMINED: Final[Any] = object()
"""The `Base.unexamined_type` of a state whose `unseen` is known."""

type SpaceKey = tuple[str, str]  # the cluster and the name


@dataclass(eq=False)
class LoadCounter:
    """Counts the loads of one space, for as long as the program holds a state of it that was refused."""

    count: int = 0
    fresh_save_count: int = 0  # of the saves whose base had not been refused


@dataclass(slots=True)
class Refusals:
    """The refused saves of one object. A refusal counts only if the program had loaded since the previous one."""

    loads: LoadCounter
    last_load_count: int
    retry_mark: tuple[int, int]  # `loads.fresh_save_count` and the program's last saved LVC at the first refusal
    count: int = 1


@dataclass(eq=False, slots=True, weakref_slot=True)
class Base:
    """The version on which one object is based. Each successful save of the object advances it."""

    space: SpaceKey
    uid: int = 0
    epoch: int = 0
    lvc: int | None = None  # None stands for any version without a state
    unexamined_type: Any = EXAMINED  # the type of a `get`, which leaves the search for `unseen` to the first save
    unseen: Unseen | None = None  # what that version stores, but the object lacks
    original: Any = None  # the object whose members `unseen` references, unless this object shares those members
    uncertain_tx_ids: tuple[str, ...] = ()  # the saves that may have been committed without advancing `lvc`
    parent: ref[Base] | None = None  # the base that was named for the object, until the object is saved
    writer: Base | None = None  # the last save of the handle that has saved the object without any base
    refusals: Refusals | None = None
    is_shared: bool = False  # the object is a default that other callers may have received too, such as a sentinel
    loaded_type: Any = None  # the class or codec with which the object, or its base, was loaded

    def derive(self, original: Any = None) -> Base:
        """Returns the base of a value that is derived from this one's object."""
        return Base(
            self.space, self.uid, self.epoch, self.lvc, self.unexamined_type, self.unseen, original,
            self.uncertain_tx_ids, ref(self), loaded_type=self.loaded_type,
        )  # fmt: skip

    def advance(self, uid: int, epoch: int, lvc: int) -> None:
        self.uid, self.epoch, self.lvc = uid, epoch, lvc
        self.uncertain_tx_ids, self.is_shared = (), False
        self.parent = self.refusals = None

    @classmethod
    def from_etag(cls, space: SpaceKey, etag: str, state_type: Any) -> Base | None:
        """A proxy may have extended the ETag, or removed it."""
        match = _ETAG.search(etag)
        return None if match is None else cls(space, int(match[1]), int(match[2]), int(match[3]), state_type)


@dataclass(slots=True)
class Claim:
    """What one save may replace. It is determined when the program requests the save.

    It references bases instead of versions, because the saves that are queued before it may advance them.
    """

    base: Base  # the version to replace
    saved: Base  # the base of the saved value, which may be `base`
    advanced: tuple[Base, ...]  # the bases that are current after the save
    epoch: int
    keeps_migration_count: bool = True
    equal_state: Any = NO_DEFAULT  # a base without an identity, which is compared with the stored state
    successor_uid: int = 0  # that of an empty space, which the state of a deleted space of its name may fill

    @property
    def lvc(self) -> int | None:
        """The required version. None requires a space without a state, or with `equal_state`."""
        return None if self.base.uid < self.successor_uid else self.base.lvc

    @property
    def fills_successor(self) -> bool:
        return 0 < self.base.uid < self.successor_uid

    @property
    def uncertain_tx_ids(self) -> tuple[str, ...]:
        """The earlier saves whose versions this one may replace too, in case they were committed."""
        return self.base.uncertain_tx_ids + self.saved.uncertain_tx_ids

    def explain_refusal(self, refusal: Refused) -> None:
        """May add advice to a Conflict or StaleEpoch, or raise another error instead."""
