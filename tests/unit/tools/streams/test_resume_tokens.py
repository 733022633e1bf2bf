"""Tests the formatting and parsing of resume tokens."""

import pytest

from lastgood_server.tools.streams.resume_tokens import BadToken, ResumeToken, parse_token, token_text

TOKEN = ResumeToken(bytes(range(16)), bytes(range(16, 32)), 4711)


def test_token_round_trips() -> None:
    text = token_text(TOKEN)
    assert text == "lgs1-000102030405060708090a0b0c0d0e0f-101112131415161718191a1b1c1d1e1f-4711-" + text[-8:]
    assert parse_token(f"  {text}\n") == TOKEN


def test_incomplete_or_altered_token_is_rejected() -> None:
    text = token_text(TOKEN)
    for spoiled in (text[:-1], text.replace("4711", "4712"), "", text + "0"):
        with pytest.raises(BadToken):
            parse_token(spoiled)
