"""The rules that decide which version `Space.save` may replace.

1. A state that the client has returned or saved is saved only if its space is still at that version.
2. Any other value needs `base=`, the state from which it was derived. Without one, it can only fill a space that has no
   state, or replace the last save of a handle that has never loaded.

The saved value is the next base. The old base stays current only if it equals the value or has another class.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NoReturn, Protocol
from weakref import WeakValueDictionary, ref

import msgspec

from lastgood.client.saving.bases import Base, Claim, LoadCounter, Refusals, SpaceKey
from lastgood.client.saving.known_states import has_identity, known_states
from lastgood.client.saving.loaded_states import NO_DEFAULT, StateHandle, StateTracker, last_saved_lvc
from lastgood.encoding.codecs.anything import pack_anything
from lastgood.encoding.codecs.copies import copy_state
from lastgood.encoding.codecs.structs import Codec
from lastgood.encoding.preserving.dumps import check_dump_keys
from lastgood.errors import Conflict, MissingBase, Refused

REFUSALS_MAX: Final = 3

_load_counters: Final = WeakValueDictionary[SpaceKey, LoadCounter]()


class _Saver(Protocol):
    """The part of `StateSaver` that this module uses."""

    memory: StateTracker
    is_empty: bool
    size_bytes: int


class SaveRules:
    """Applies the rules to the saves of one handle. The blocking client calls it in the program's threads."""

    def __init__(self, space: StateHandle) -> None:
        self._key = space._key
        self._has_loaded = False
        self.last_save: Base | None = Base(space._key)  # None once the handle has loaded, or has saved with a base

    def record_load(self, *, may_refresh: bool = False) -> None:
        """`may_refresh` is set for a `load` of the current state, which counts towards REFUSALS_MAX."""
        if may_refresh and _load_counters and (loads := _load_counters.get(self._key)) is not None:
            loads.count += 1
        self._has_loaded = True
        self.last_save = None

    def record_resync(self, lvc: int) -> None:
        if self.last_save is not None and self.last_save.lvc != lvc:
            self.last_save = Base(self._key)

    def claim(self, space: StateHandle, saver: _Saver, value: Any, named_base: Any, codec: Codec[Any] | None) -> Claim:
        """Returns what `value` may replace, and records its base. Raises MissingBase or Unsavable, without any effect.

        `named_base` is the argument `base`, or NO_DEFAULT.
        """
        is_empty = saver.is_empty  # a save in another thread advances its bases first, so this is read first
        recorded = known_states.find(value, self._key)
        last_save = self.last_save if named_base is NO_DEFAULT else None
        if last_save is not None and _has_no_base(recorded, last_save, space.uid):
            claim = self._claim_last_save(last_save, recorded, is_empty=is_empty)
        else:
            claim = self._claim_base(value, recorded, named_base, codec, is_empty=is_empty)
            claim.successor_uid = space.uid if is_empty and not self._has_loaded else 0
            if last_save is not None and claim.fills_successor:  # like any other value that fills a space
                claim.base.writer, claim.advanced = last_save, (claim.base, last_save)
            else:
                self.last_save = claim.base.writer = None
        claim.epoch = saver.memory.epoch if claim.lvc is None else max(claim.base.epoch, space._resynced_epoch)
        if (refusals := claim.refused.refusals) is not None:
            claim.load_count = refusals.loads.count
        elif _load_counters and (loads := _load_counters.get(self._key)) is not None:
            loads.fresh_save_count += 1
        if claim.saved is not recorded:
            known_states.add(value, claim.saved, saver.size_bytes)
            claim.replaced = None if recorded is None else (value, recorded, saver.size_bytes)
        return claim

    def _claim_last_save(self, last_save: Base, recorded: Base | None, *, is_empty: bool) -> _HandleClaim:
        if last_save.lvc is None and not (is_empty or last_save.uncertain_tx_ids):
            self._refuse_without_base(is_named=False)
        saved = recorded or last_save.derive()
        saved.writer = last_save
        return _HandleClaim(last_save, saved, (saved, last_save), 0, keeps_migration_count=False)

    def _claim_base(
        self, value: Any, recorded: Base | None, named_base: Any, codec: Codec[Any] | None, *, is_empty: bool
    ) -> _HandleClaim:
        is_named = named_base is not NO_DEFAULT
        base = known_states.find(named_base, self._key) if is_named else recorded
        if base is None:
            is_compared = is_named and not has_identity(named_base)
            if not (is_compared or is_empty):
                self._refuse_without_base(is_named=is_named)
            base = Base(self._key)
            return _HandleClaim(base, base, (base,), 0, equal_state=named_base if is_compared else NO_DEFAULT)
        if base is recorded:
            return _HandleClaim(base, base, (base,), 0)
        check_dump_keys(self._key[1], value, named_base)
        is_conversion = base.unseen is not None and type(value) is not base.unseen.state_class
        saved = base.derive(named_base if is_conversion and base.original is None else base.original)
        if recorded is not None and recorded.parent == ref(base):  # the program retries the same call
            saved.uncertain_tx_ids = recorded.uncertain_tx_ids
        is_superseded = _supersedes(value, named_base, codec) if type(value) is type(named_base) else base.is_shared
        if not is_superseded:
            return _HandleClaim(base, saved, (base, saved), 0)
        is_frozen = type(named_base).__hash__ not in (None, object.__hash__)  # type: ignore[comparison-overlap]
        return _HandleClaim(base, saved, (saved,), 0, may_refresh_base=not is_frozen)

    def _refuse_without_base(self, *, is_named: bool) -> NoReturn:
        problem = (
            "base= is not a current state that the client has returned or saved for this space"
            if is_named
            else "save() cannot tell which version this value replaces"
        )
        raise MissingBase(
            f"space {self._key[1]}: {problem}; nothing was saved. Write save(value, base=state) with the loaded "
            "state from which the value was derived, and then state = value, because the saved value is the next base. "
            "Or write put(value) to overwrite whatever is stored"
        )


@dataclass(slots=True)
class _HandleClaim(Claim):
    """The claim of a save by the program, which is told what to do after a refusal."""

    load_count: int = 0  # that of the object's `Refusals` at the call
    replaced: tuple[Any, Base, int] | None = None  # the value, its base before the call, and its size
    may_refresh_base: bool = False  # the value supersedes a base that the program could refresh in place

    @property
    def refused(self) -> Base:
        """The base of the object that a program keeps if it refreshes in place."""
        return self.base if self.may_refresh_base else self.advanced[0]

    def explain_refusal(self, refusal: Refused) -> None:
        base = self.base
        if self.replaced is not None and known_states.find(self.replaced[0], base.space) is self.saved:
            known_states.add(*self.replaced)  # the value may be current although the named base is not
        if self._count_refusal() >= REFUSALS_MAX:
            raise MissingBase(
                f"space {base.space[1]}: this state is outdated, and loading does not change that; nothing was saved. "
                "Save the state that load() returns, or load(default=initial_state) if the space may be empty. "
                "If you refresh an object in place, write save(state, base=fresh)"
            ) from refusal
        if not isinstance(refusal, Conflict):
            refusal.detail += " (an object that is refreshed in place needs base=fresh)"
            return
        if base.lvc is not None and last_saved_lvc(base.space, base.uid) > base.lvc:
            refusal.detail += "; this program's own save has outdated the state, and the saved value is the next base"
        refusal.detail += ". Save the result of a new load() or pass it as base=, or use change()"

    def _count_refusal(self) -> int:
        refused = self.refused
        refusals = refused.refusals
        loads = _load_counters.setdefault(refused.space, LoadCounter())
        # Requests that share an outdated base are refused in turn, but retry with a fresh one or with a change.
        retry_mark = loads.fresh_save_count, last_saved_lvc(refused.space, refused.uid)
        if refusals is None or (self.may_refresh_base and refusals.retry_mark != retry_mark):
            refusals = Refusals(loads, loads.count, retry_mark)
        elif self.load_count > refusals.last_load_count:
            refusals.last_load_count = refusals.loads.count
            refusals.count += 1
        refused.refusals = self.saved.refusals = refusals  # the program may continue with either object
        return refusals.count


def _has_no_base(recorded: Base | None, last_save: Base, uid: int) -> bool:
    """Returns whether a value falls under rule 2, as a constant does that only such handles have saved."""
    if recorded is None:
        return True
    if 0 < recorded.uid < uid:  # filling the successor requires a check of the deletion
        return recorded.writer is not None and last_save.uid == uid
    return recorded.writer is last_save


def _supersedes(value: Any, base: Any, codec: Codec[Any] | None) -> bool:
    """Returns whether `base` lacks the changes in `value`, so that a later value from it would erase them."""
    if type(value).__eq__ is not object.__eq__:  # type: ignore[comparison-overlap]
        with suppress(Exception):  # arrays compare by element
            if value != base:
                return True
    # Equality may ignore a stored field, so the encodings decide, apart from the order of sets and dicts.
    pack = pack_anything if codec is None else codec.pack
    with suppress(Exception):  # the save itself reports a value that cannot be encoded
        return bytes(pack(value)) != bytes(pack(base)) and bool(_sorted_fields(value) != _sorted_fields(base))
    return True


def _sorted_fields(state: Any) -> Any:
    return msgspec.to_builtins(state, order="deterministic", enc_hook=vars)


def record_returned(state: object, kind: Any, base: Base, size_bytes: int, default: object = NO_DEFAULT) -> None:
    """Records a state that `load`, `get` or `change` is about to return."""
    base.loaded_type = kind
    if state is default:  # a sentinel
        base.is_shared = True
    known_states.add(state, base, size_bytes)


def copy_default(default: Any) -> Any:
    """Returns a copy, which can have a base of its own. A sentinel is returned itself."""
    return copy_state(default) if has_identity(default) else default
