"""`lastgood wal` quotes before-images safely."""

import pytest

from lastgood_server.tools.cli.rollbacks.wal import quote_bytes


@pytest.mark.parametrize(
    ("data", "quoted"),
    [
        (b'\x1b[2J"\\\n', r'"\x1b[2J\"\\\n"'),
        ("Zoë\u202e".encode() + b"\xff", r'"Zoë\xe2\x80\xae\xff"'),
        (b"x" * 22, f'"{"x" * 22}"'),
        (b"x" * 23, f'"{"x" * 22}"…'),
        (b"x" * 20 + b"\0", f'"{"x" * 20}"…'),
    ],
)
def test_before_image_is_escaped_and_shortened(data: bytes, quoted: str) -> None:
    assert quote_bytes(data) == quoted
