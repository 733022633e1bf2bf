"""What one Python has saved loads with any other. The golden file lists a later Python only where it differs."""

import json
from dataclasses import dataclass, make_dataclass
from pathlib import Path

import pytest

from lastgood import Incompatible, Memento, StructCodec
from lastgood.encoding.frame import Kind
from tests.unit.sdk.memento.stored_types import STATES, NewEmoji, OldEmoji

GOLDEN = Path(__file__).parents[4] / "golden/sdk/typed-states.jsonl"
SAVED = [json.loads(line) for line in GOLDEN.read_text().splitlines()]
IRREPRODUCIBLE = {"described generic", "described class with a factory"}


def memento_of(name, fingerprint, payload):
    return Memento(kind=Kind.STRUCT, schema=name, version=1, fingerprint=bytes.fromhex(fingerprint), payload=payload)


@pytest.mark.promise(of="compatibility")
@pytest.mark.parametrize("saved", SAVED, ids=lambda saved: f"{saved['type']}-{saved['python']}")
def test_state_of_any_python_loads(saved):
    kind, state = STATES[saved["type"]]
    memento = memento_of(saved["name"], saved["fingerprint"], bytes.fromhex(saved["payload"]))
    assert StructCodec(kind, version=1).unpack(memento) == state


@pytest.mark.promise(of="compatibility")
@pytest.mark.parametrize("type_name", sorted(STATES.keys() - IRREPRODUCIBLE))
def test_names_and_fingerprints_are_those_of_python_3_11(type_name):
    saved = next(saved for saved in SAVED if (saved["python"], saved["type"]) == ("3.11", type_name))
    kind, state = STATES[type_name]
    memento = StructCodec(kind, version=1).pack(state)
    assert (memento.schema, memento.fingerprint.hex()) == (saved["name"], saved["fingerprint"])


@pytest.mark.parametrize("emoji", [OldEmoji, NewEmoji])
def test_changed_fields_still_need_a_new_version(emoji):
    before = make_dataclass("Post", [("reaction", emoji), ("likes", int, 0)])
    after = make_dataclass("Post", [("reaction", emoji), ("votes", int, 0)])
    memento = StructCodec(before, version=1).pack(before(next(iter(emoji)), 7))
    with pytest.raises(Incompatible, match="increase version="):
        StructCodec(after, version=1).unpack(memento)


def test_decoding_decides_if_the_digest_cannot_be_reproduced():
    codec = StructCodec(STATES["many new emoji"][0], version=1)
    with pytest.raises(Incompatible, match="Invalid enum value"):
        codec.unpack(memento_of(codec.name, "ab" * 16, b"\xa1x"))


@dataclass
class Player:
    hp: int = 1
    cache: int = 0


type Players = list[Player]


@dataclass
class Room:
    owner: Player
    guests: Players


def test_state_whose_exclusion_stopped_at_an_alias_loads():
    """Release 0.12.0 saved this state, with the excluded field of the guest."""
    payload = b"\x82\xa5owner\x81\xa2hp\x02\xa6guests\x91\x82\xa2hp\x03\xa5cache\x06"
    memento = memento_of("room", "0d72055e47ade16d209f85f22e622a1e", payload)
    assert StructCodec(Room, version=1, exclude="Player.cache").unpack(memento) == Room(Player(2), [Player(3)])
