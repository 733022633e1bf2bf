"""Malicious input for the attack tests: ambiguous requests, floods and oversized payloads."""

from typing import Final

HOST: Final = b"Host: localhost\r\n"
JSON: Final = b"Content-Type: application/json\r\n"
GET: Final = b"GET /livez HTTP/1.1\r\n" + HOST
PUT: Final = b"PUT /v1/spaces/attacked HTTP/1.1\r\n" + HOST + JSON
CHUNKED: Final = PUT + b"Transfer-Encoding: chunked\r\n\r\n"


def with_json(body: bytes, target: bytes = b"PUT /v1/spaces/attacked") -> bytes:
    """A request with that body as JSON."""
    return target + b" HTTP/1.1\r\n" + HOST + JSON + b"Content-Length: %d\r\n\r\n" % len(body) + body


# name -> request that must end in a 4xx or a closed connection
REQUESTS: Final[dict[str, bytes]] = {
    # request smuggling
    "length and chunked": PUT + b"Content-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n" + GET + b"\r\n",
    "two lengths": PUT + b"Content-Length: 2\r\nContent-Length: 3\r\n\r\n{} ",
    "two equal lengths": PUT + b"Content-Length: 2\r\nContent-Length: 2\r\n\r\n{}",
    "list of lengths": PUT + b"Content-Length: 2, 2\r\n\r\n{}",
    "signed length": PUT + b"Content-Length: +2\r\n\r\n{}",
    "negative length": PUT + b"Content-Length: -1\r\n\r\n{}",
    "length beyond 64 bits": PUT + b"Content-Length: 99999999999999999999999\r\n\r\n{}",
    "unknown coding": PUT + b"Transfer-Encoding: xchunked\r\n\r\n0\r\n\r\n",
    "two codings": PUT + b"Transfer-Encoding: gzip, chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n",
    "coding after chunked": PUT + b"Transfer-Encoding: chunked, identity\r\n\r\n2\r\n{}\r\n0\r\n\r\n",
    "chunked twice": PUT + b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "chunked in 1.0": PUT.replace(b"1.1", b"1.0") + b"Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n",
    "space before colon": PUT + b"Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n",
    "vertical tab": PUT + b"Transfer-Encoding:\x0bchunked\r\n\r\n0\r\n\r\n",
    "folded header": GET + b"X-A: a\r\n b\r\n\r\n",
    "folded first header": b"GET /livez HTTP/1.1\r\n Host: localhost\r\n\r\n",
    "host with space": b"GET /livez HTTP/1.1\r\nHost : localhost\r\n\r\n",
    "line feeds only": b"GET /livez HTTP/1.1\nHost: localhost\n\n",
    "one bare line feed": b"GET /livez HTTP/1.1\r\nHost: localhost\nX: a\r\n\r\n",
    "carriage return in value": GET + b"X: a\rb\r\n\r\n",
    "nul in value": GET + b"X: a\x00b\r\n\r\n",
    "chunk size no number": CHUNKED + b"zz\r\n{}\r\n0\r\n\r\n",
    "chunk size negative": CHUNKED + b"-2\r\n{}\r\n0\r\n\r\n",
    "chunk size 0x": CHUNKED + b"0x2\r\n{}\r\n0\r\n\r\n",
    "chunk size beyond 64 bits": CHUNKED + b"f" * 18 + b"\r\n{}\r\n0\r\n\r\n",
    "chunk with line feeds": CHUNKED + b"2\n{}\n0\n\n",
    "chunk longer than told": CHUNKED + b"2\r\n{}xx\r\n0\r\n\r\n",
    "http/0.9": b"GET /livez\r\n\r\n",
    "http/3.7": b"GET /livez HTTP/3.7\r\n" + HOST + b"\r\n",
    "http/2 preface": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    # whose request it is
    "two hosts": GET + HOST + b"\r\n",
    "no host": b"GET /livez HTTP/1.1\r\n\r\n",
    "foreign host": b"GET /livez HTTP/1.1\r\nHost: evil.example\r\n\r\n",
    "foreign target": b"GET http://evil.example/livez HTTP/1.1\r\n" + HOST + b"\r\n",
    "user in target": b"GET http://localhost@evil.example/livez HTTP/1.1\r\n" + HOST + b"\r\n",
    "foreign origin": GET + b"Origin: https://evil.example\r\n\r\n",
    "connect": b"CONNECT localhost:80 HTTP/1.1\r\n" + HOST + b"\r\n",
    "asterisk": b"OPTIONS * HTTP/1.1\r\n" + HOST + b"\r\n",
    # paths
    "dots": b"GET /v1/spaces/../../../etc/passwd HTTP/1.1\r\n" + HOST + b"\r\n",
    "encoded dots": b"GET /v1/spaces/%2e%2e%2f%2e%2e%2fetc%2fpasswd HTTP/1.1\r\n" + HOST + b"\r\n",
    "dots in the console": b"GET /ui/../../etc/passwd HTTP/1.1\r\n" + HOST + b"\r\n",
    "encoded dots in the console": b"GET /ui/%2e%2e/%2e%2e/etc/passwd HTTP/1.1\r\n" + HOST + b"\r\n",
    "backslashes": b"GET /v1/spaces/..%5c..%5cetc HTTP/1.1\r\n" + HOST + b"\r\n",
    "a space named dots": with_json(b"{}", b"PUT /v1/spaces/%2e%2e"),
    "a space with a slash": with_json(b"{}", b"PUT /v1/spaces/a%2fb"),
    "encoded nul": b"GET /v1/spaces/a%00b HTTP/1.1\r\n" + HOST + b"\r\n",
    "raw nul": b"GET /v1/spaces/a\x00b HTTP/1.1\r\n" + HOST + b"\r\n",
    "overlong utf-8": b"GET /v1/spaces/%c0%ae%c0%ae%c0%af HTTP/1.1\r\n" + HOST + b"\r\n",
    "wide dots": "GET /v1/spaces/．．／etc HTTP/1.1\r\n".encode() + HOST + b"\r\n",
    # too much
    "a thousand headers": GET + b"X: y\r\n" * 1000 + b"\r\n",
    "a header of 100 kB": GET + b"X: " + b"y" * 100_000 + b"\r\n\r\n",
    "a header name of 100 kB": GET + b"X" * 100_000 + b": y\r\n\r\n",
    "a target of 100 kB": b"GET /" + b"a" * 100_000 + b" HTTP/1.1\r\n" + HOST + b"\r\n",
    "a method of 100 kB": b"A" * 100_000 + b" / HTTP/1.1\r\n" + HOST + b"\r\n",
    "20,000 trailers": CHUNKED + b"2\r\n{}\r\n0\r\n" + b"X: y\r\n" * 20_000 + b"\r\n",
    "a body over the limit": PUT + b"Content-Length: 3000000\r\n\r\n",
    "garbage": bytes(range(256)) * 8,
    "a TLS hello": bytes.fromhex("16030100c8010000c40303") + bytes(200),
    # bombs in bodies
    "gzip": PUT + b"Content-Encoding: gzip\r\nContent-Length: 2\r\n\r\n{}",
    "deflate on raw bytes": b"PUT /v1/spaces/a/data?offset=0 HTTP/1.1\r\n"
    + HOST
    + b"Content-Encoding: deflate\r\nContent-Length: 2\r\n\r\nxx",
    "100,000 arrays deep": with_json(b"[" * 100_000),
    "100,000 objects deep": with_json(b'{"a":' * 100_000),
    "deep in a member": with_json(b'{"policy": ' + b"[" * 100_000 + b"]" * 100_000 + b"}"),
    "an integer of 10,000 digits": with_json(b'{"max_pages": ' + b"9" * 10_000 + b"}"),
    "a number of 10,000 digits": with_json(b'{"policy": {"dirty_ratio": 0.' + b"9" * 10_000 + b"e9999}}"),
    "NaN": with_json(b'{"policy": {"dirty_ratio": NaN}}'),
    "infinity": with_json(b'{"policy": {"dirty_ratio": 1e999}}'),
    "a member twice": with_json(b'{"page_size": 4096, "page_size": 8192}'),
    "invalid utf-8": with_json(b'{"policy": "\xff\xfe"}'),
    "a lone surrogate": with_json(b'{"label": "\\ud800"}', b"POST /v1/spaces/attacked/snapshots"),
    "utf-16": with_json('{"page_size": 4096}'.encode("utf-16")),
    "trailing bytes": with_json(b"{} {}"),
}


def frame(opcode: int, payload: bytes, *, final: bool = True, masked: bool = True, reserved: int = 0) -> bytes:
    """A WebSocket frame of a client (RFC 6455 5.2); the mask is zero, so the payload stays readable."""
    head = bytes([(0x80 if final else 0) | reserved | opcode])
    mask = 0x80 if masked else 0
    if len(payload) < 126:
        head += bytes([mask | len(payload)])
    elif len(payload) < 1 << 16:
        head += bytes([mask | 126]) + len(payload).to_bytes(2, "big")
    else:
        head += bytes([mask | 127]) + len(payload).to_bytes(8, "big")
    return head + (bytes(4) if masked else b"") + payload


UPGRADE: Final = (
    b"GET /v1/stream HTTP/1.1\r\n" + HOST + b"Connection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
    b"Sec-WebSocket-Extensions: permessage-deflate\r\n\r\n"
)

# name -> bytes after the upgrade that must end the connection
FRAMES: Final[dict[str, bytes]] = {
    "a frame of 2^63 bytes": b"\x82\xff" + (1 << 63).to_bytes(8, "big") + bytes(4),
    "a frame of 1 GiB": b"\x82\xff" + (1 << 30).to_bytes(8, "big") + bytes(4) + bytes(100_000),
    "a message over the limit in pieces": frame(2, bytes(1 << 20), final=False)
    + frame(0, bytes(1 << 20), final=False) * 4,
    "a compressed frame": frame(2, b"\x00" * 20, reserved=0x40),
    "reserved bits": frame(2, b"x", reserved=0x30),
    "an unknown opcode": frame(5, b"x"),
    "a continuation of nothing": frame(0, b"x"),
    "a long ping": frame(9, bytes(200)),
    "a ping in pieces": frame(9, b"x", final=False),
    "an unmasked frame": frame(2, b"\x90", masked=False),
    "text": frame(1, b"hello"),
    "no msgpack": frame(2, b"\xc1" * 100),
    "an array of 2^32": frame(2, b"\xdd\xff\xff\xff\xff"),
    "100,000 arrays deep": frame(2, b"\x91" * 100_000),
    "bytes of 2^32": frame(2, b"\x91\x93\x01\xa8getSpace\xc6\xff\xff\xff\xff"),
    "too many requests": frame(2, b"\xdc\x20\x00" + b"\x93\x01\xa1x\x80" * 8192),
}
