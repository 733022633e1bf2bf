"""Parsing of the token file, lookup of tokens, and authentication of forwarding nodes."""

import hashlib
from pathlib import Path

import pytest

from lastgood_server.cluster.api.node_auth import NodeAuthenticator
from lastgood_server.cluster.security.tokens import (
    TOKENS_MAX,
    Prefixes,
    Role,
    TokenFileError,
    forwarding_headers,
    is_token_table,
    load_tokens,
    membership_proof,
    new_token,
    parse_tokens,
    token_line,
)


def sha(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


GOOD = f"# who may what\n\n  read {sha('r')} grafana\nwrite\t{sha('w').upper()} game-servers\nadmin {sha('a')} ops@x\n"


def test_only_listed_tokens_have_a_role() -> None:
    table = parse_tokens(GOOD, "f")
    assert {token: table.find(token).role for token in "rwa"} == {"r": Role.READ, "w": Role.WRITE, "a": Role.ADMIN}  # type: ignore[union-attr]
    for stranger in ("", "x", "R", sha("r"), "r ", "\udcff"):
        assert table.find(stranger) is None
    assert Role.NOBODY < Role.READ < Role.WRITE < Role.ADMIN


def test_two_tokens_may_share_a_name() -> None:
    table = parse_tokens(f"write {sha('old')} game\nwrite {sha('new')} game\n", "f")
    assert table.find("old") and table.find("new")


@pytest.mark.parametrize(
    ("line", "says"),
    [
        (f"reader {sha('S3CRET')} x", "role"),
        ("read S3CRET x", "SHA-256"),
        (f"read {sha('S3CRET')[:-1]} x", "SHA-256"),
        (f"read {sha('S3CRET')}0 x", "SHA-256"),
        (f"read {sha('S3CRET')[:-1]}g x", "SHA-256"),
        (f"read {sha('S3CRET')}", "2 words"),
        ("S3CRET", "1 words"),
        (f"read {sha('S3CRET')} x y", "4 words"),
        (f"read {sha('S3CRET')} S3CRET/", "name"),
        (f"admin {sha('r')} again", "line 3"),
    ],
)
def test_error_reports_line_number_but_no_content(line: str, says: str) -> None:
    text = GOOD + line + "\n"
    with pytest.raises(TokenFileError) as refused:
        parse_tokens(text, "/etc/tokens")
    told = str(refused.value)
    assert told.startswith("/etc/tokens, line 6: ") and says in told
    for word in [*line.split()[1:], "S3CRET", "reader"]:
        assert len(word) < 2 or word not in told


def test_empty_missing_binary_and_oversized_files_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(TokenFileError, match="holds no token"):
        parse_tokens("# nothing\n", "f")
    with pytest.raises(TokenFileError, match="No such file"):
        load_tokens(str(tmp_path / "gone"))
    (tmp_path / "bytes").write_bytes(b"read \xff\xff x")
    with pytest.raises(TokenFileError, match="byte 5 is not UTF-8"):
        load_tokens(str(tmp_path / "bytes"))
    lines = "".join(f"read {sha(str(number))} n{number}\n" for number in range(TOKENS_MAX + 1))
    with pytest.raises(TokenFileError, match=f"more than {TOKENS_MAX}"):
        parse_tokens(lines, "f")


def test_generated_token_round_trips_and_is_absent_from_repr(tmp_path: Path) -> None:
    token = new_token()
    assert token != new_token() and len(token) > 40
    path = tmp_path / "tokens"
    path.write_text(token_line(token, "write", "game") + "\n")
    table = load_tokens(str(path))
    found = table.find(token)
    assert found is not None and found.role is Role.WRITE
    for shown in (repr(table), repr(found), str(found)):
        assert token not in shown and sha(token) not in shown
    assert is_token_table(str(path))
    path.write_text(token)
    assert not is_token_table(str(path))
    with pytest.raises(ValueError, match="role"):
        token_line(token, "root", "x")
    with pytest.raises(ValueError, match="name"):
        token_line(token, "read", "two words")


def test_lookup_compares_every_entry_in_constant_time(monkeypatch: pytest.MonkeyPatch) -> None:
    import hmac

    seen = []
    real = hmac.compare_digest
    monkeypatch.setattr(hmac, "compare_digest", lambda a, b: (seen.append((a, b)), real(a, b))[1])
    table = parse_tokens(GOOD, "f")
    for token in ("r", "a", "nobody's"):
        seen.clear()
        table.find(token)
        assert len(seen) == 3 and all(len(a) == len(b) == 32 for a, b in seen)


def test_node_proof_requires_receiver_secret_and_matching_ids() -> None:
    here = NodeAuthenticator("n1", "secret of n1")
    good = forwarding_headers("secret of n1", sender="n2", receiver="n1")
    assert good["X-Lastgood-Forwarded"] == "n2" and here.is_member("n2", good["Authorization"])
    assert not here.is_member("n3", good["Authorization"])  # shown by somebody else
    assert not NodeAuthenticator("n3", "secret of n1").is_member("n2", good["Authorization"])  # shown to somebody else
    assert not NodeAuthenticator("n1", "secret after a restart").is_member("n2", good["Authorization"])
    proof = membership_proof("secret of n1", sender="n2", receiver="n1")
    for wrong in ("", "Node", "Node ", proof, f"Bearer {proof}", f"Node {proof[:-1]}", "Node \udcff"):
        assert not here.is_member("n2", wrong)
    assert "secret" not in good["Authorization"]


def test_prefixes_are_parsed_and_change_the_table_digest():
    lines = [token_line("t", "write", "game", words) for words in ([], ["spaces=a,b"], ["spaces=a,b", "keys=k/"])]
    tables = [parse_tokens(line, "tokens") for line in lines]
    expected = [None, Prefixes(("a", "b")), Prefixes(("a", "b"), ("k/",))]
    assert [table.find("t").prefixes for table in tables] == expected
    assert len({table.digest for table in tables}) == 3
    assert tables[0].digest == sha(f"WRITE {sha('t')} game")[:16]  # as older releases report it
    assert [len(line.split()) for line in lines] == [3, 4, 5]  # these refuse all but three words


@pytest.mark.parametrize(
    "limits",
    [f"spaces={listed}" for listed in ("", "a,", ".r", "a*", "a spaces=b", "a space=b", "a keys")]
    + [f"keys={listed}" for listed in ("", "f", "fleet/x", "/a", "a #")],
)
def test_ambiguous_or_invalid_prefixes_are_rejected(limits):
    with pytest.raises(TokenFileError, match="line 1"):
        parse_tokens(f"write {sha('t')} game {limits}", "tokens")


def test_admin_token_cannot_be_limited():
    with pytest.raises(ValueError, match="admin"):
        token_line("t", "admin", "ops", ["spaces=a"])
