"""A small S3 server that verifies signatures, and can simulate outages, throttling and interrupted uploads.

Its check of signatures starts from the request as it came over the wire and shares nothing with the client's.
"""

import asyncio
import base64
import hashlib
import hmac
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from urllib.parse import unquote
from xml.sax.saxutils import escape

from aiohttp import web

KEY_ID = "AKIDTESTTESTTEST"
SECRET = "very/secret+key=="


def mac(key: bytes, text: str) -> bytes:
    return hmac.new(key, text.encode(), hashlib.sha256).digest()


def signature_fault(method: str, target: str, headers: dict[str, str], body: bytes) -> str | None:
    """An S3 error code, or None."""
    said = headers.get("authorization", "")
    if not said.startswith("AWS4-HMAC-SHA256 "):
        return "AccessDenied"
    parts = dict(piece.strip().split("=", 1) for piece in said.split(" ", 1)[1].split(","))
    key_id, day, region, service, end = parts["Credential"].split("/")
    if key_id != KEY_ID:
        return "InvalidAccessKeyId"
    if headers["x-amz-content-sha256"] != hashlib.sha256(body).hexdigest():
        return "XAmzContentSHA256Mismatch"
    path, _, query = target.partition("?")
    names = parts["SignedHeaders"].split(";")
    assert names == sorted(names) and {"host", "x-amz-date", "x-amz-content-sha256"} <= set(names)
    pairs = sorted(piece if "=" in piece else piece + "=" for piece in query.split("&")) if query else []
    request = [method, path, "&".join(pairs), *(f"{name}:{headers[name].strip()}" for name in names), ""]
    request += [";".join(names), headers["x-amz-content-sha256"]]
    scope = f"{day}/{region}/{service}/{end}"
    digest = hashlib.sha256("\n".join(request).encode()).hexdigest()
    text = "\n".join(("AWS4-HMAC-SHA256", headers["x-amz-date"], scope, digest))
    key = mac(mac(mac(mac(b"AWS4" + SECRET.encode(), day), region), service), end)
    return None if hmac.compare_digest(mac(key, text).hex(), parts["Signature"]) else "SignatureDoesNotMatch"


class BucketServer:
    """One bucket named `bucket`, in memory. `faults` are taken by requests one after the other."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.puts: list[str] = []
        self.faults: list[str] = []
        self.dies_after_puts: int | None = None
        self.page = 1000
        self.requests = 0
        self.knows_conditions = True
        self.ahead = timedelta()  # its clock
        self.region: str | None = None  # the only one for which requests may be signed
        self.url = ""

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        self.requests += 1
        fault = self.faults.pop(0) if self.faults else None
        if self.dies_after_puts is not None and len(self.puts) >= self.dies_after_puts:
            fault = "gone"
        if request.headers.get("Expect") == "100-continue" and fault != "gone" and request.transport is not None:
            request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        if fault == "half":
            await request.content.read(1000)
        if fault in ("gone", "half") and request.transport is not None:
            request.transport.abort()
            raise asyncio.CancelledError
        body = await request.content.read()
        if fault == "slow":
            return self._error(503, "SlowDown", "Reduce your request rate.")
        if fault == "conflict":
            return self._error(409, "ConditionalRequestConflict", "A conflicting operation occurred during this one.")
        headers = {name.lower(): value for name, value in request.headers.items()}
        wrong = signature_fault(request.method, request.raw_path, headers, body)
        if wrong is not None:
            return self._error(403, wrong, "The request signature we calculated does not match")
        now = datetime.now(UTC) + self.ahead
        asked = datetime.strptime(headers["x-amz-date"], "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC)
        if abs(now - asked) > timedelta(minutes=15):
            skewed = self._error(403, "RequestTimeTooSkewed", "The difference between the clocks is too large.")
            skewed.headers["Date"] = format_datetime(now, usegmt=True)
            return skewed
        if self.region is not None and f"/{self.region}/" not in headers["authorization"]:
            moved = self._error(301, "PermanentRedirect", "The bucket must be asked at its own endpoint.")
            moved.headers["x-amz-bucket-region"] = self.region
            return moved
        path = request.raw_path.partition("?")[0]
        bucket, _, key = unquote(path.lstrip("/")).partition("/")
        if bucket != "bucket":
            return self._error(404, "NoSuchBucket", "The specified bucket does not exist")
        if (
            request.method == "PUT"
            and headers.get("content-md5") != base64.b64encode(hashlib.md5(body).digest()).decode()
        ):
            return self._error(400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required")
        if "if-none-match" in headers and not self.knows_conditions:
            return self._error(501, "NotImplemented", "A header you provided implies functionality not implemented")
        if headers.get("if-none-match") == "*" and key in self.objects:
            return self._error(412, "PreconditionFailed", "At least one of the pre-conditions did not hold")
        return self._answer(request.method, key, dict(request.query), body)

    def _answer(self, method: str, key: str, query: dict[str, str], body: bytes) -> web.Response:
        if method == "PUT":
            self.objects[key] = body
            self.puts.append(key)
            return web.Response(headers={"ETag": f'"{hashlib.md5(body).hexdigest()}"'})
        if method == "DELETE":
            self.objects.pop(key, None)
            return web.Response(status=204)
        if key:
            if key not in self.objects:
                return self._error(404, "NoSuchKey", "The specified key does not exist.")
            return web.Response(body=self.objects[key])
        start = query.get("continuation-token", "")
        names = sorted(name for name in self.objects if name.startswith(query["prefix"]) and name > start)
        shown = names[: self.page]
        rows = "".join(
            f"<Contents><Key>{escape(name)}</Key><Size>{len(self.objects[name])}</Size></Contents>" for name in shown
        )
        more = len(names) > len(shown)
        following = f"<NextContinuationToken>{escape(shown[-1])}</NextContinuationToken>" if more else ""
        text = (
            '<?xml version="1.0"?><ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">'
            f"<IsTruncated>{str(more).lower()}</IsTruncated>{following}{rows}</ListBucketResult>"
        )
        return web.Response(text=text, content_type="application/xml")

    def _error(self, status: int, code: str, message: str) -> web.Response:
        text = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
        return web.Response(status=status, text=text, content_type="application/xml")


@contextmanager
def serving() -> Iterator[BucketServer]:
    """The server in a thread of its own, so that it serves whatever loop or process asks."""
    made = BucketServer()
    loop = asyncio.new_event_loop()
    ready = threading.Event()
    stop = asyncio.Event()

    async def run() -> None:
        runner = web.ServerRunner(web.Server(made.handle))
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        made.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        ready.set()
        await stop.wait()
        await runner.cleanup()

    thread = threading.Thread(target=loop.run_until_complete, args=(run(),))
    thread.start()
    try:
        assert ready.wait(60)
        yield made
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()
        loop.close()
