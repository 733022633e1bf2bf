"""`change` stores the text that the serializers of a pydantic model produce for bytes, and never encodes it again."""

import dataclasses
from base64 import b64encode, urlsafe_b64encode
from collections import deque
from typing import Annotated

import msgspec
import pytest

pytest.importorskip("pydantic")
from pydantic import (
    Base64Bytes,
    Base64Str,
    Base64UrlBytes,
    Base64UrlStr,
    BaseModel,
    BeforeValidator,
    EncodedBytes,
    EncoderProtocol,
    Field,
    PlainSerializer,
    RootModel,
    SecretBytes,
    StrictBytes,
    conbytes,
    create_model,
)
from typing_extensions import TypedDict

from lastgood import Unsavable
from lastgood.memento import Kind
from lastgood.memento.anything import pack_anything, unpack_anything
from tests.unit.sdk.changing.attempts import as_json, change

OLD = b"\xfb\xff\xfe"  # the two alphabets of base64 differ in these values
NEW = b"\xff\xef\x00\x01"


class HexEncoder(EncoderProtocol):
    @classmethod
    def decode(cls, data):
        return bytes.fromhex(data.decode())

    @classmethod
    def encode(cls, value):
        return value.hex().encode()


def base64url(value):
    return urlsafe_b64encode(value).decode()


FROM_HEX = BeforeValidator(lambda value: bytes.fromhex(value) if isinstance(value, str) else value)
# The annotation, the model's configuration, and the function that returns the expected text.
ENCODINGS = {
    "Base64Bytes": (Base64Bytes, {}, lambda value: b64encode(value).decode()),
    "Base64UrlBytes": (Base64UrlBytes, {}, base64url),
    "EncodedBytes": (Annotated[bytes, EncodedBytes(HexEncoder)], {}, bytes.hex),
    "serializer": (Annotated[bytes, FROM_HEX, PlainSerializer(bytes.hex)], {}, bytes.hex),
    "JSON serializer": (Annotated[bytes, FROM_HEX, PlainSerializer(bytes.hex, when_used="json")], {}, bytes.hex),
    "hex setting": (bytes, {"ser_json_bytes": "hex", "val_json_bytes": "hex"}, bytes.hex),
    "base64 setting": (bytes, {"val_json_bytes": "base64"}, lambda value: b64encode(value).decode()),
}
# The annotation for a type of items, the value for some items, and its JSON form.
CONTAINERS = {
    "scalar": (lambda item: item | None, lambda items: items[-1], lambda texts: texts[-1]),
    "list": (lambda item: list[item], list, list),
    "tuple": (lambda item: tuple[item, ...], tuple, list),
    "deque": (lambda item: deque[item], deque, list),
    "set": (lambda item: set[item], lambda items: {items[-1]}, lambda texts: texts[-1:]),
    "values": (lambda item: dict[str, list[item]], lambda items: {"a": items}, lambda texts: {"a": texts}),
    "keys": (lambda item: dict[item, int], *[lambda items: dict.fromkeys(items, 1)] * 2),
    "TypedDict": (lambda item: TypedDict("Keys", {"all": list[item]}), *[lambda items: {"all": items}] * 2),
}


def over_http(memento):
    return msgspec.json.decode(msgspec.json.encode(unpack_anything(memento)))


@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_json_state_receives_the_text_of_the_serializer(encoding, container):
    annotation, config, encode = ENCODINGS[encoding]
    annotate, build, build_json = CONTAINERS[container]
    model = create_model("User", keys=(annotate(annotation), Field(alias="Keys")), __config__=config)
    values = [OLD, b"", NEW]
    stored = as_json({"Keys": build_json([encode(OLD)])})
    saved = change(stored, model, lambda user: setattr(user, "keys", build(values)))
    assert saved == as_json({"Keys": build_json(list(map(encode, values)))})
    assert unpack_anything(saved, model).keys == build(values)


def test_nested_objects_keep_their_texts_and_undeclared_fields():
    @dataclasses.dataclass
    class Device:
        key: Base64UrlBytes

    class Login(BaseModel):
        key: Base64UrlBytes

    class User(BaseModel):
        devices: list[Device]
        logins: deque[Login]
        backup: RootModel[list[Base64UrlBytes]]

    def add_keys(user):
        user.devices.append(Device(NEW))
        user.logins[0].key = NEW
        user.backup.root.append(NEW)

    old, new = base64url(OLD), base64url(NEW)
    stored = as_json({"devices": [{"key": old, "name": "phone"}], "logins": [{"key": old}], "backup": [old]})
    assert change(stored, User, add_keys) == as_json(
        {"devices": [{"key": old, "name": "phone"}, {"key": new}], "logins": [{"key": new}], "backup": [old, new]}
    )


class User(BaseModel):
    keys: list[Base64UrlBytes]
    backups: set[Base64UrlBytes] = set()
    salt: bytes = b""


@pytest.mark.parametrize("pack", [as_json, pack_anything])
def test_binary_state_receives_text_for_encoded_bytes_only(pack):
    backups = {bytes([number]) * 3 for number in range(200, 220)}

    def edit(user):
        user.keys.append(NEW)
        user.backups = backups
        user.salt = urlsafe_b64encode(NEW)  # equal to the text of another field

    saved = change(pack({"keys": [base64url(OLD)]}), User, edit)
    state = unpack_anything(saved)
    assert (state["keys"], state["salt"]) == ([base64url(OLD), base64url(NEW)], urlsafe_b64encode(NEW))
    assert set(state["backups"]) == set(map(base64url, backups))
    saved = change(saved, User, lambda user: user.keys.pop(0))
    assert over_http(saved)["keys"] == [base64url(NEW)]


def test_encoded_bytes_that_earlier_releases_stored_load_unchanged():
    stored = pack_anything({"keys": [urlsafe_b64encode(OLD)], "salt": b""})
    assert unpack_anything(stored, User).keys == [OLD]
    saved = change(stored, User, lambda user: setattr(user, "salt", b"x"))
    assert unpack_anything(saved)["keys"] == [urlsafe_b64encode(OLD)]
    assert unpack_anything(change(stored, User, lambda user: user.keys.append(NEW)), User).keys == [OLD, NEW]


@pytest.mark.parametrize(("annotation", "text"), [(Base64Str, "Pz8/"), (Base64UrlStr, "Pz8_")])
def test_encoded_string_is_stored_as_its_text(annotation, text):
    model = create_model("Note", lines=(list[annotation], ...))
    assert change(as_json({"lines": []}), model, lambda note: note.lines.append("???")) == as_json({"lines": [text]})


@pytest.mark.parametrize("annotation", [bytes, StrictBytes, conbytes(max_length=9)])
@pytest.mark.parametrize("value", [b"salt", NEW])
def test_bytes_without_a_serializer_remain_bytes(annotation, value):
    model = create_model("Account", salts=(list[annotation], ...))
    saved = change(as_json({"salts": []}), model, lambda account: account.salts.append(value))
    assert unpack_anything(saved) == {"salts": [value]}


def test_binary_state_keeps_raw_bytes_despite_a_setting_for_json():
    model = create_model("Account", salts=(list[bytes], ...), __config__=ENCODINGS["hex setting"][1])
    saved = change(pack_anything({"salts": [OLD]}), model, lambda account: account.salts.append(NEW))
    assert unpack_anything(saved) == {"salts": [OLD, NEW]}


def test_secret_is_saved_only_with_a_serializer():
    def edit(account):
        account.key = SecretBytes(NEW)

    with pytest.raises(Unsavable):
        change(as_json({"key": ""}), create_model("Account", key=(SecretBytes, ...)), edit)
    decoder = BeforeValidator(lambda text: bytes.fromhex(text if isinstance(text, str) else text.decode()))
    encoder = PlainSerializer(lambda secret: secret.get_secret_value().hex().encode())
    model = create_model("Account", key=(Annotated[SecretBytes, decoder, encoder], ...))
    assert change(as_json({"key": ""}), model, edit) == as_json({"key": NEW.hex()})


def test_bytes_remain_bytes_if_the_validator_rejects_text():
    def reverse(value):
        return bytes(reversed(value))

    model = create_model("Note", text=(Annotated[bytes, BeforeValidator(reverse), PlainSerializer(reverse)], ...))
    saved = change(pack_anything({"text": b"ab"}), model, lambda note: setattr(note, "text", b"cd"))
    assert (saved.kind, unpack_anything(saved)) == (Kind.STRUCT, {"text": b"dc"})
