"""Each field of a stored policy survives encoding and is audited. A new field is covered as soon as it is declared."""

from typing import Any, Final

import msgspec
import pytest
from msgspec.structs import replace

from lastgood_server.node.log.commands import CreateSpaceOp
from lastgood_server.node.log.levels import FIRST_LEVEL, LEVEL
from lastgood_server.node.state.audit import space_digest
from lastgood_server.node.state.freeze import _space_image
from lastgood_server.node.state.image import (
    AnyStoredPolicy,
    PastRollback,
    PreviousSettings,
    SpaceDeletion,
    SpaceImage,
    SpaceMeta,
    StoredPolicy,
)
from tests.unit.node.rig import Rig

pytestmark = pytest.mark.parametrize("field", AnyStoredPolicy.__struct_fields__)
# A value for each field that is not a number.
VALUES: Final[dict[str, Any]] = {
    "removed": (("good", 1, 2),),
    "taken": ((1, 2),),
    "gone": SpaceDeletion(1, 2, 3),
    "away": ((1, 2),),
    "before": PreviousSettings(b"", 1, None, 2),
    "rollbacks": (PastRollback(2, 1, 0),),
    "changed": (1, 2, 3),
}


def empty_space_with(policy: StoredPolicy) -> SpaceImage:
    rig = Rig()
    rig.one(CreateSpaceOp("a"))
    image = _space_image(rig.machine.registry.by_name["a"], 0)
    return replace(image, meta=replace(image.meta, policy=policy))


def policy_with(field: str) -> StoredPolicy:
    return AnyStoredPolicy(**{field: VALUES.get(field, 1)})


def test_field_survives_encoding_even_if_no_other_is_set(field: str) -> None:
    encoded = msgspec.msgpack.encode(empty_space_with(policy_with(field)).meta)
    decoded = msgspec.msgpack.decode(encoded, type=SpaceMeta)
    assert getattr(decoded.policy, field) == VALUES.get(field, 1)


@pytest.mark.parametrize("level", [FIRST_LEVEL, LEVEL], ids=["unpacked form", "packed form"])
def test_field_changes_the_audit_digest(field: str, level: int) -> None:
    with_field = empty_space_with(policy_with(field))
    without_field = empty_space_with(StoredPolicy())
    assert space_digest(with_field, level) != space_digest(without_field, level)
