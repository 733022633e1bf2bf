"""The input formats of `lastgood state import`."""

import io
import json

import pytest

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
    assert read(b'{"space":"a~40b","etag":"x","state":19.90}', key=None) == [(1, "u:a~40b", b"19.90")]
    assert read(b'{"id":"a~40b","v":null}', value="v") == [(1, "u:a~7E40b", b"null")]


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
