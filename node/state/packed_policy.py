"""Converts policies to and from their stored forms. The results are cached, because most spaces share a policy."""

from functools import lru_cache
from typing import Any, Final

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from lastgood_server.node.log.results import BasicPolicy, PolicyRecord
from lastgood_server.node.state.image import PreviousSettings, SpaceDeletion, StoredPolicy, StoredRemoval, extend_policy
from lastgood_server.node.tables.bulk import Absences

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder().decode


@lru_cache(maxsize=1_024)
def kept_policy(
    policy: PolicyRecord,
    removed_labels: tuple[StoredRemoval, ...],
    caught_up_bulk_seq: int,
    bulk_snapshots: tuple[tuple[int, int], ...],
    deletion: SpaceDeletion | None,
    deleted_periods: Absences,
    previous_settings: PreviousSettings | None = None,
    owner: int = 0,
) -> StoredPolicy:
    """Returns the stored form of a policy, which includes the given `SpaceState` fields unless they are empty."""
    stored_policy = _normalize_numbers(
        StoredPolicy(
            **{name: getattr(policy, name) for name in BasicPolicy.__struct_fields__},
            removed=removed_labels or UNSET,
            seen=caught_up_bulk_seq or UNSET,
            taken=bulk_snapshots or UNSET,
            gone=deletion or UNSET,
            away=deleted_periods or UNSET,
            before=previous_settings or UNSET,
            owner=owner or UNSET,
        )
    )
    return extend_policy(stored_policy, conditional=policy.conditional, baseline=policy.baseline)


def _settings_of(stored_policy: StoredPolicy) -> list[Any]:
    return [getattr(stored_policy, name) for name in PolicyRecord.__struct_fields__]


def _normalize_numbers(policy: StoredPolicy) -> StoredPolicy:
    """Converts integral floats to integers. A restored policy holds floats, and 0.0 is not encoded like 0."""
    fields = {name: getattr(policy, name) for name in policy.__struct_fields__}
    return replace(
        policy,
        **{name: int(value) for name, value in fields.items() if isinstance(value, float) and value.is_integer()},
    )


@lru_cache(maxsize=1_024)
def policy_of(stored_policy: StoredPolicy) -> PolicyRecord:
    """Returns the policy without the other fields stored with it."""
    return PolicyRecord(*_settings_of(stored_policy))


@lru_cache(maxsize=1_024)
def encode_policy(stored_policy: StoredPolicy) -> bytes:
    """Encodes the settings of a policy as a list in field order, omitting those that are unset.

    If `baseline` is set, a 0 takes the place of an unset `conditional`.
    """
    settings = _settings_of(_normalize_numbers(stored_policy))
    if stored_policy.baseline:
        return _encode([0 if value is UNSET else value for value in settings])
    return _encode([value for value in settings if value is not UNSET])


@lru_cache(maxsize=1_024)
def decode_policy(encoded: bytes) -> PolicyRecord:
    """Inverse of `encode_policy`. Raises msgspec.MsgspecError."""
    settings = msgspec.convert(_decode(encoded), list[float | int | None])
    policy = msgspec.convert(dict(zip(PolicyRecord.__struct_fields__, settings, strict=False)), PolicyRecord)
    return replace(policy, conditional=policy.conditional or UNSET)
