"""A field that a rollback or its undo brings back returns to its position."""

import json

import pytest

from lastgood.encoding.codecs.anything import pack_json_text, unpack_anything
from lastgood.encoding.layout.placing import decode_layout
from lastgood_server.cluster.sandbox.tasks import SpaceSearchJob
from tests.unit.cluster.sandbox.jobs import PAGE, mended, saved

CAT = {"$id": 1, "$type": "cat", "name": "Mo"}


def saved_json(state: object) -> bytes:
    return saved(pack_json_text(json.dumps(state).encode()))


def without(field: str) -> dict[str, object]:
    return {name: value for name, value in CAT.items() if name != field}


@pytest.mark.parametrize("field", CAT)
@pytest.mark.parametrize("pets", ["pets/*", "pets/0"])
def test_restored_field_returns_to_its_position(field: str, pets: str) -> None:
    job = SpaceSearchJob(saved_json({"pets": [without(field)]}), PAGE, [], saved_json({"pets": [CAT]}))
    _, content = mended(job, None, f"{pets}/{field}")
    assert [*unpack_anything(decode_layout(content).memento)["pets"][0].items()] == [*CAT.items()]


@pytest.mark.parametrize("field", CAT)
def test_undo_returns_a_field_to_its_position(field: str) -> None:
    now, before, after = (saved_json({"pet": pet}) for pet in (without(field) | {"age": 3}, CAT, without(field)))
    _, content = mended(SpaceSearchJob(now, PAGE, [], before, after), None, "pet")
    assert [*unpack_anything(decode_layout(content).memento)["pet"]] == [*CAT, "age"]
