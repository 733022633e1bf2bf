"""The input formats of `lastgood state import`."""

import io
import json
import tracemalloc

import pytest
from msgspec import UNSET

from lastgood_server.tools import documents
from lastgood_server.tools.documents import BadDocument, Layout, read_documents

USERS = [{"id": "zoë@x", "text": '}]"\\\n😀\u2028', "flags": [True, None, -1.5e-7]}, {"id": 2**70}]
LINES = "".join(json.dumps(user, ensure_ascii=False) + "\n" for user in USERS)


def read(content, key="id", value=None):
    return list(read_documents(io.BytesIO(content), Layout(key, value, "u:")))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text", [LINES, LINES * 2, LINES.replace("\n", "\r\n\r\n"), json.dumps(USERS), json.dumps(USERS, indent=2)]
)
def test_documents_are_read_at_every_chunk_boundary(monkeypatch, text, encoding):
    for chunk_bytes in range(1, 120):
        monkeypatch.setattr(documents, "CHUNK_BYTES", chunk_bytes)
        states = [(document.space, json.loads(document.state)) for document in read(text.encode(encoding))]
        assert states == [("u:zo~C3~AB~40x", USERS[0]), (f"u:{2**70}", USERS[1])]


def test_exported_names_are_not_escaped_again_and_numbers_keep_their_digits():
    assert read(b'{"space":"a~40b","etag":"x","state":19.90}', key=None) == [(1, "u:a~40b", b"19.90", None)]
    assert read(b'{"id":"a~40b","v":null}', value="v") == [(1, "u:a~7E40b", b"null", UNSET)]


@pytest.mark.parametrize("expires", ["1800000000", '"30m"', '"2027-01-31T12:00:00"'])
def test_export_with_an_invalid_deadline_is_rejected(expires):
    row = f'{{"space":"a","state":1,"expires":{expires}}}'.encode()
    with pytest.raises(BadDocument, match="field 'expires'"):
        read(row, key=None)
    assert read(row, key="space")[0].expires is UNSET


def test_prefix_of_an_export_is_prepended_to_the_key():
    assert read(b'{"space":"~5Fa","state":1}', key=None)[0].space == "u:_a"
    with pytest.raises(BadDocument, match="without --prefix"):
        read(b'{"space":"a~~0f","state":1}', key=None)


def test_syntax_error_in_a_long_document_names_its_own_line():
    with pytest.raises(BadDocument, match=r"line 1: invalid JSON: .* at line 3"):
        read(b'{\n"id": 1,\n"a" 2}')


@pytest.mark.parametrize("content", [b"", b"\n", b"[ ]"])
def test_empty_input(content):
    assert read(content) == []


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b'{"id": 2,\n{"id": 3}', "invalid JSON"),
        (b'{"id": "cut', "invalid JSON"),
        (b'[{"id": 2}', "end of the file"),
        (b'{"id": 2, "x": NaN}', "malformed"),
        (b'{"ID": 2}', "no field 'id'"),
        (b'{"id": null}', "is null"),
        (b'{"id": ""}', "non-empty"),
        (b'{"id": "\xe9"}', "UTF-8"),
        (b'{"id": "1"}', "line 1 has a different document"),
        (b"id,name", "expected a JSON object"),
    ],
)
def test_error_names_the_line(line, reason):
    with pytest.raises(BadDocument, match=f"^line 3: .*{reason}"):
        read(b'{"id": 1}\n\n' + line)


@pytest.mark.parametrize("row", [b'{"space":"a"}', b'{"space":"a","state":"TX","city":"Waco"}', b'{"id":1}'])
def test_incomplete_export_and_foreign_documents_are_rejected(row):
    with pytest.raises(BadDocument):
        read(row, key=None)


def test_syntax_error_does_not_read_the_rest_of_the_file():
    file = io.BytesIO(b'{"id": "cut\n' + b'{"id": 1}\n' * 100_000)
    with pytest.raises(BadDocument):
        list(read_documents(file, Layout("id")))
    assert file.tell() < 2 * documents.CHUNK_BYTES


def test_row_with_one_field_of_a_state_is_imported_only_with_an_explicit_key():
    row = b'{"space":"a","etag":"x","changed":null,"state":{"language":"en"},"partial":true}'
    with pytest.raises(BadDocument, match="line 1: this row is partial"):
        read(row, key=None)
    assert read(row, key="space", value="state") == [(1, "u:a", b'{"language":"en"}', None)]
    with pytest.raises(BadDocument, match="would replace the whole state of 'a'"):
        list(read_documents(io.BytesIO(row), Layout("space", "state")))


def test_key_and_value_are_paths_unless_a_field_has_that_name():
    row = b'{"_id": {"$oid": "65a1"}, "a": {"b": 1, "c/d": 19.90}, "a/b": 2}'
    assert read(row, key="_id/$oid", value="/a/c~1d") == [(1, "u:65a1", b"19.90", UNSET)]
    assert read(row, key="a/b")[0].space == "u:2"
    for key, reason in [("_id", "give a path"), ("_id/oid", "'_id' has no field 'oid'"), ("/a/b/c", "fields: none")]:
        with pytest.raises(BadDocument, match=reason):
            read(row, key=key)


def test_unpaired_surrogate_is_replaced():
    (document,) = read(rb'{"id": 1, "cut": "a\ud83d", "whole": "\ud83d\ude00", "text": "\\ud83d"}')
    assert json.loads(document.state) == {"id": 1, "cut": "a\ufffd", "whole": "😀", "text": r"\ud83d"}


def test_syntax_error_counts_characters():
    with pytest.raises(BadDocument, match="at character 7 of the document"):
        read('{"é😀" 2}'.encode())


def test_oversized_document_is_refused_with_bounded_memory(monkeypatch):
    limit_bytes = 4 << 20
    monkeypatch.setattr(documents, "DOCUMENT_BYTES_MAX", limit_bytes)
    file = io.BytesIO('{"id": 1, "name": "😀", "text": "'.encode() + b"x" * 3 * limit_bytes + b'"}')
    tracemalloc.start()
    try:
        with pytest.raises(BadDocument, match="line 1: the document exceeds the limit of 4 MiB"):
            list(read_documents(file, Layout("id")))
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < 3 * limit_bytes
    assert file.tell() < limit_bytes + 2 * documents.CHUNK_BYTES
