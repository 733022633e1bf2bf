"""`change` stores the text that the serializers of a pydantic model produce for bytes, and never encodes it again."""

import dataclasses
from base64 import b64encode, urlsafe_b64encode
from collections import deque
from typing import Annotated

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
    model_serializer,
)
from pydantic.dataclasses import dataclass as pydantic_dataclass
from typing_extensions import TypedDict

from lastgood import Unsavable
from lastgood.encoding.codecs.anything import pack_anything, unpack_anything
from lastgood.memento import Kind
from tests.unit.sdk.encoding.preserving.attempts import as_json, change

OLD = b"\xfb\xff\xfe"  # the two alphabets of base64 differ in these values
NEW = b"\xff\xef\x00\x01"


class HexEncoder(EncoderProtocol):
    @classmethod
    def decode(cls, data):
        return bytes.fromhex(data.decode())

    @classmethod
    def encode(cls, value):
        return value.hex().encode()


def base64(value):
    return b64encode(value).decode()


def base64url(value):
    return urlsafe_b64encode(value).decode()


FROM_HEX = BeforeValidator(lambda value: bytes.fromhex(value) if isinstance(value, str) else value)
# The annotation, the model's configuration, and the function that returns the expected text.
ENCODINGS = {
    "Base64Bytes": (Base64Bytes, {}, base64),
    "Base64UrlBytes": (Base64UrlBytes, {}, base64url),
    "EncodedBytes": (Annotated[bytes, EncodedBytes(HexEncoder)], {}, bytes.hex),
    "serializer": (Annotated[bytes, FROM_HEX, PlainSerializer(bytes.hex)], {}, bytes.hex),
    "JSON serializer": (Annotated[bytes, FROM_HEX, PlainSerializer(bytes.hex, when_used="json")], {}, bytes.hex),
    "hex setting": (bytes, {"ser_json_bytes": "hex", "val_json_bytes": "hex"}, bytes.hex),
    "base64 setting": (bytes, {"val_json_bytes": "base64"}, base64),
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


def test_json_state_that_becomes_binary_receives_text_for_encoded_bytes_only():
    backups = {bytes([number]) * 3 for number in range(200, 220)}

    def edit(user):
        user.keys.append(NEW)
        user.backups = backups
        user.salt = urlsafe_b64encode(NEW)  # equal to the text of another field

    saved = change(as_json({"keys": [base64url(OLD)]}), User, edit)
    state = unpack_anything(saved)
    assert (state["keys"], state["salt"]) == ([base64url(OLD), base64url(NEW)], urlsafe_b64encode(NEW))
    assert set(state["backups"]) == set(map(base64url, backups))


def test_state_saved_from_a_model_keeps_one_encoding():
    @dataclasses.dataclass
    class Reader:
        keys: list[bytes]

    saved = change(pack_anything(User(keys=[base64url(OLD)])), User, lambda user: user.keys.append(NEW))
    assert unpack_anything(saved, Reader).keys == [urlsafe_b64encode(OLD), urlsafe_b64encode(NEW)]
    assert unpack_anything(saved, User).keys == [OLD, NEW]


SHOWN_AS_HEX = Annotated[bytes, PlainSerializer(bytes.hex, when_used="json")]
REDACTED = Annotated[bytes, PlainSerializer(lambda value: "***", when_used="json")]


@pytest.mark.parametrize("note", ["abc", "changed"])
@pytest.mark.parametrize(
    ("annotation", "config"),
    [(bytes, {"ser_json_bytes": "base64"}), (bytes, {"ser_json_bytes": "hex"}), (SHOWN_AS_HEX, {}), (REDACTED, {})],
    ids=["base64 setting", "hex setting", "shown as hex", "redacted"],
)
def test_field_whose_json_text_does_not_load_leaves_other_fields_intact(annotation, config, note):
    def edit(user):
        user.keys.append(NEW)
        user.note = note.encode()

    model = create_model("User", keys=(list[Base64Bytes], ...), note=(annotation, ...), __config__=config)
    saved = change(as_json({"keys": [base64(OLD)], "note": "abc"}), model, edit)
    assert saved == as_json({"keys": [base64(OLD), base64(NEW)], "note": note})


@pytest.mark.parametrize("encoding", ["Base64Bytes", "JSON serializer"])
def test_serializer_of_a_model_may_need_all_fields(encoding):
    annotation, _, encode = ENCODINGS[encoding]

    class Account(BaseModel):
        keys: list[annotation]
        logins: int

        @model_serializer(mode="wrap")
        def serialize(self, handler):
            fields = handler(self)
            return fields | {"logins": int(fields["logins"])}

    saved = change(as_json({"keys": [encode(OLD)], "logins": 1}), Account, lambda account: account.keys.append(NEW))
    assert saved == as_json({"keys": [encode(OLD), encode(NEW)], "logins": 1})


def test_typed_extra_fields_are_stored_as_their_text():
    class Keys(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, Base64Bytes]

    saved = change(as_json({"phone": base64(OLD)}), Keys, lambda keys: setattr(keys, "laptop", NEW))
    assert saved == as_json({"phone": base64(OLD), "laptop": base64(NEW)})


@pytest.mark.parametrize("encode", [base64, base64url])
def test_base64_setting_keeps_the_stored_alphabet(encode):
    config = {"ser_json_bytes": "base64", "val_json_bytes": "base64"}
    model = create_model("User", keys=(list[bytes], ...), __config__=config)
    saved = change(as_json({"keys": [encode(OLD)]}), model, lambda user: user.keys.append(NEW))
    assert saved == as_json({"keys": [encode(OLD), encode(NEW)]})


def test_hyphen_in_a_key_does_not_select_the_url_safe_alphabet():
    config = {"ser_json_bytes": "base64", "val_json_bytes": "base64"}
    model = create_model("User", keys=(dict[str, bytes], ...), __config__=config)
    saved = change(as_json({"keys": {"my-phone": base64(b"key")}}), model, lambda user: user.keys.update(new=NEW))
    assert saved == as_json({"keys": {"my-phone": base64(b"key"), "new": base64(NEW)}})


def test_bytes_without_a_serializer_join_a_field_that_stores_them_as_text():
    model = create_model("User", keys=(list[tuple[Base64Bytes, bytes]], ...))
    saved = change(as_json({"keys": [[base64(OLD), "a"]]}), model, lambda user: user.keys.append((NEW, b"c")))
    assert saved == as_json({"keys": [[base64(OLD), "a"], [base64(NEW), "c"]]})


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_new_bytes_may_equal_the_text_of_a_stored_item(encoding):
    annotation, config, encode = ENCODINGS[encoding]
    model = create_model("User", keys=(list[annotation], ...), __config__=config)
    value = encode(OLD).encode()
    saved = change(as_json({"keys": [encode(OLD)]}), model, lambda user: user.keys.append(value))
    assert saved == as_json({"keys": [encode(OLD), encode(value)]})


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


def test_model_that_dumps_its_aliases_is_not_encoded_twice():
    class Account(BaseModel):
        key_list: list[Base64Bytes] = Field(alias="keyList")

        def model_dump(self, **options):
            return super().model_dump(**options | {"by_alias": True})

    saved = change(as_json({"keyList": [base64(OLD)]}), Account, lambda account: account.key_list.append(NEW))
    assert saved == as_json({"keyList": [base64(OLD), base64(NEW)]})


def test_overridden_model_dump_may_need_all_fields():
    class Account(BaseModel):
        email: str
        keys: list[Base64Bytes]

        def model_dump(self, **options):
            fields = super().model_dump(**options)
            return fields | {"email": fields["email"].lower()}

    saved = change(as_json({"email": "a", "keys": [base64(OLD)]}), Account, lambda account: account.keys.append(NEW))
    assert saved == as_json({"email": "a", "keys": [base64(OLD), base64(NEW)]})


@pytest.mark.parametrize("text", ["c2VjcmV0", "no base64"])
def test_untouched_bytes_of_nested_classes_with_their_own_configuration_keep_their_text(text):
    @pydantic_dataclass(config={"val_json_bytes": "utf8"})
    class Device:
        key: bytes

    class Codes(RootModel[list[bytes]], val_json_bytes="utf8"):
        pass

    class Account(BaseModel, val_json_bytes="base64", ser_json_bytes="base64"):
        logins: int
        device: Device
        codes: Codes

    fields = {"device": {"key": text}, "codes": [text]}
    saved = change(as_json({"logins": 0} | fields), Account, lambda account: setattr(account, "logins", 1))
    assert saved == as_json({"logins": 1} | fields)
