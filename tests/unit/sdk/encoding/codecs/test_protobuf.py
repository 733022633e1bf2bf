"""ProtobufCodec, tested with message classes that are built at run time instead of by protoc."""

import sys
from pathlib import Path
from typing import Any

import pytest

import lastgood

pytest.importorskip("google.protobuf", reason="protobuf is an extra of the SDK")
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

TYPES = {
    "double": 1, "float": 2, "int64": 3, "int32": 5, "fixed32": 7, "bool": 8, "string": 9, "message": 11, "bytes": 12,
    "uint32": 13, "sint32": 17,
}  # fmt: skip


def message(name: str, *fields: tuple[int, str, str, bool], inner: Any = None) -> Any:
    """A class of messages; fields are (number, name, type, repeated)."""
    file = descriptor_pb2.FileDescriptorProto(name="game.proto", package="game", syntax="proto3")
    if inner is not None:
        inner.DESCRIPTOR.CopyToProto(file.message_type.add())
    made = file.message_type.add(name=name)
    for number, field, kind, repeated in fields:
        row = made.field.add(number=number, name=field, type=TYPES[kind], label=3 if repeated else 1)
        if kind == "message":
            row.type_name = f".game.{inner.DESCRIPTOR.name}"
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(f"game.{name}"))


PLAYER = message("Player", (1, "name", "string", False), (2, "hp", "int32", False))


def test_message_round_trips() -> None:
    codec = lastgood.ProtobufCodec(PLAYER, version=1)
    state = PLAYER(name="Ann", hp=-7)
    saved = codec.pack(state)
    assert codec.unpack(lastgood.Memento.from_bytes(bytes(saved))) == state and saved.schema == "player"


def test_message_matches_golden_file() -> None:
    raw = (Path(__file__).parents[4] / "golden" / "sdk" / "memento-protobuf.bin").read_bytes()
    team = message("Team", (1, "players", "message", True), inner=PLAYER)
    codec, state = lastgood.ProtobufCodec(team, version=1), team()
    state.players.add(name="Ann", hp=-7)
    assert raw == bytes(codec.pack(state)), "written differently now: that needs a new format"
    assert codec.unpack(lastgood.Memento.from_bytes(raw)) == state


def test_fields_are_matched_by_number_across_versions() -> None:
    """By number: renamed is nothing, added and removed are understood, what older code does not know survives it."""
    new = message("Player", (1, "nick", "string", False), (2, "hp", "int64", False), (3, "mana", "double", False))
    saved = lastgood.ProtobufCodec(PLAYER, version=1).pack(PLAYER(name="Ann", hp=7))
    read = lastgood.ProtobufCodec(new, version=2).unpack(saved)
    assert (read.nick, read.hp, read.mana) == ("Ann", 7, 0)
    more = message("Player", (1, "name", "string", False), (3, "mana", "double", False))
    newer = lastgood.ProtobufCodec(more, version=2).pack(more(name="Ann", mana=1.5))
    old = lastgood.ProtobufCodec(PLAYER, version=1).unpack(newer)
    assert old.name == "Ann" and more.FromString(old.SerializeToString()).mana == 1.5


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        ("int32", "string", 7),
        ("int64", "int32", 5_000_000_000),
        ("int32", "sint32", 100),
        ("sint32", "int32", 100),
        ("int32", "uint32", -1),
        ("int32", "bool", 7),
        ("float", "fixed32", 1.0),
        ("fixed32", "float", 1),
        ("string", "bytes", "anna"),
    ],
)
def test_changed_field_type_is_incompatible(old: str, new: str, value: Any) -> None:
    """protobuf itself would drop the value, or make another one of the same bytes, without a word."""
    was, now = (message("Player", (1, "hp", kind, False)) for kind in (old, new))
    saved = lastgood.ProtobufCodec(was, version=1).pack(was(hp=value))
    with pytest.raises(lastgood.Incompatible, match=rf"player.hp was {old}, .* {new}: .* version 1, .* version 2"):
        lastgood.ProtobufCodec(now, version=2).unpack(saved)


def test_repeated_field_is_incompatible_with_singular_field() -> None:
    many = message("Player", (1, "name", "string", True))
    saved = lastgood.ProtobufCodec(many, version=2).pack(many(name=["Ann", "Bob"]))
    with pytest.raises(lastgood.Incompatible, match=r"player.name was repeated string, which does not fit string"):
        lastgood.ProtobufCodec(PLAYER, version=1).unpack(saved)


def test_recursive_message_round_trips() -> None:
    from google.protobuf import struct_pb2

    state = struct_pb2.Struct()
    state.update({"ann": {"hp": [1, None]}})
    saved = lastgood.ProtobufCodec(struct_pb2.Struct, version=1).pack(state)
    assert lastgood.ProtobufCodec(struct_pb2.Struct, version=2).unpack(saved) == state


def test_changed_type_in_nested_message_is_incompatible() -> None:
    new = message("Player", (1, "name", "string", False), (2, "hp", "double", False))
    team, later = (message("Team", (1, "players", "message", True), inner=one) for one in (PLAYER, new))
    state = team()
    state.players.add(name="Ann")
    state.players.add(name="Bob", hp=7)
    saved = lastgood.ProtobufCodec(team, version=1).pack(state)
    with pytest.raises(lastgood.Incompatible, match=r"team.players.hp was int32"):
        lastgood.ProtobufCodec(later, version=2).unpack(saved)


def test_wrong_class_schema_or_payload_is_rejected() -> None:
    codec = lastgood.ProtobufCodec(PLAYER, version=1)
    other = message("Player", (1, "name", "string", False))
    with pytest.raises(lastgood.Unsavable, match="player must be a Player"):
        codec.pack(other())
    with pytest.raises(lastgood.Incompatible, match="both have version 1"):
        lastgood.ProtobufCodec(other, version=1).unpack(codec.pack(PLAYER()))
    with pytest.raises(ValueError, match="not a protobuf message class"):
        lastgood.ProtobufCodec(dict, version=1)
    whole = codec.pack(PLAYER())
    for payload in (b"\xff", bytes(whole.payload) + b"\xff"):
        broken = lastgood.memento.Memento(
            kind=lastgood.memento.Kind.PROTOBUF,
            schema="player",
            version=1,
            fingerprint=whole.fingerprint,
            payload=payload,
        )
        with pytest.raises(lastgood.DamagedMemento):
            codec.unpack(broken)


def test_missing_library_error_explains_installation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "google.protobuf", None)
    with pytest.raises(ImportError, match=r"pip install 'lastgood\[protobuf\]'"):
        lastgood.ProtobufCodec(PLAYER, version=1)
