"""Tests object storage in directories and buckets, including S3 authentication, errors and retries."""

import asyncio
import errno
import os
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import botocore.auth
import pytest
from aiohttp import web

from lastgood_server.tools.backups.objects import (
    DirectoryStorage,
    ObjectExists,
    ObjectNotFound,
    ObjectStorage,
    ObjectTooLarge,
    StorageFailed,
)
from lastgood_server.tools.backups.s3 import S3, parse_url
from tests.unit.tools.backups.bucket_server import KEY_ID, SECRET, BucketServer, serving


@pytest.fixture(autouse=True)
def configured(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """These credentials, and nothing that the user of this machine has configured."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "no-config"))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "no-credentials"))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)


@pytest.fixture(scope="module")
def shared() -> Iterator[BucketServer]:
    with serving() as server:
        yield server


@pytest.fixture
def server(shared: BucketServer) -> BucketServer:
    shared.objects.clear()
    shared.puts.clear()
    shared.faults.clear()
    shared.dies_after_puts, shared.page, shared.knows_conditions = None, 1000, True
    shared.ahead, shared.region = timedelta(), None
    return shared


def bucket(server: BucketServer, *, retry_s: float = 5.0) -> S3:
    return S3("s3://bucket/pre fix/ü/", endpoint=server.url, retry_s=retry_s)


@pytest.fixture(params=["folder", "bucket"])
async def objects(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[ObjectStorage]:
    made: ObjectStorage = DirectoryStorage(str(tmp_path / "deep" / "er"))
    if request.param == "bucket":
        made = bucket(request.getfixturevalue("server"))
    yield made
    await made.close()


async def names(objects: ObjectStorage, prefix: str) -> list[tuple[str, int]]:
    return [tuple(one) async for one in objects.find(prefix)]


async def test_objects_can_be_stored_read_listed_and_deleted(objects: ObjectStorage) -> None:
    assert await names(objects, "") == []
    with pytest.raises(ObjectNotFound):
        await objects.get("a/b")
    await objects.put("a/b", b"one")
    await objects.put("a/b", b"three")
    await objects.put("a/bc/d", b"")
    await objects.put("e+f g%", b"x" * 100_000)
    assert await objects.get("a/b") == b"three"
    assert await objects.get("a/bc/d") == b""
    assert await objects.get("e+f g%") == b"x" * 100_000
    assert await names(objects, "") == [("a/b", 5), ("a/bc/d", 0), ("e+f g%", 100_000)]
    assert await names(objects, "a/b") == [("a/b", 5), ("a/bc/d", 0)]
    assert await names(objects, "a/bc/") == [("a/bc/d", 0)]
    await objects.delete("a/bc/d")
    await objects.delete("a/bc/d")
    assert await names(objects, "a/") == [("a/b", 5)]


async def test_only_one_concurrent_create_succeeds(objects: ObjectStorage) -> None:
    told = await asyncio.gather(*(objects.create("a/b", b"%d" % who) for who in range(8)), return_exceptions=True)
    assert [type(one) for one in told if one is not None] == [ObjectExists] * 7
    assert await objects.get("a/b") == b"%d" % told.index(None)
    assert await names(objects, "") == [("a/b", 1)]


async def test_create_works_without_conditional_writes_or_hard_links(
    server: BucketServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.knows_conditions = False
    s3 = bucket(server)
    await s3.create("a", b"x")
    assert await s3.get("a") == b"x"
    await s3.close()

    def no_link(*_: object) -> None:
        raise PermissionError("no links here")

    monkeypatch.setattr("os.link", no_link)
    folder = DirectoryStorage(str(tmp_path))
    await folder.create("a", b"x")
    with pytest.raises(ObjectExists):
        await folder.create("a", b"y")
    assert await folder.get("a") == b"x" and await names(folder, "") == [("a", 1)]


async def test_create_is_retried_after_a_conflict_response(server: BucketServer) -> None:
    s3 = bucket(server)
    server.faults = ["conflict"]
    await s3.create("a", b"x")
    assert await s3.get("a") == b"x"
    await s3.close()


@pytest.mark.parametrize(("name", "limit"), [("large", "OBJECT_BYTES_MAX"), ("runs/a/large", "RUN_BYTES_MAX")])
async def test_the_size_limit_is_the_same_for_writing_and_reading(
    objects: ObjectStorage, monkeypatch: pytest.MonkeyPatch, name: str, limit: str
) -> None:
    monkeypatch.setattr(f"lastgood_server.tools.backups.objects.{limit}", 5000)
    await objects.put(name, bytes(5000))
    for write in (objects.put, objects.create):
        with pytest.raises(ObjectTooLarge, match="5001 bytes; the limit is 5000"):
            await write(name, bytes(5001))
    assert await objects.get(name) == bytes(5000)
    monkeypatch.setattr(f"lastgood_server.tools.backups.objects.{limit}", 4999)
    with pytest.raises(ObjectTooLarge, match="5000 bytes; the limit is 4999"):
        await objects.get(name)


async def test_object_names_cannot_escape_the_directory(tmp_path: Path) -> None:
    folder = DirectoryStorage(str(tmp_path))
    for name in ("../x", "a/../../x", "", "a//b", "/etc/x"):
        with pytest.raises(StorageFailed):
            await folder.put(name, b"x")


def rights(root: Path) -> dict[str, str]:
    return {str(path.relative_to(root)): f"{path.stat().st_mode & 0o777:o}" for path in root.rglob("*")}


async def test_new_repository_is_private_to_its_owner(tmp_path: Path) -> None:
    folder = DirectoryStorage(str(tmp_path / "new" / "repository"))
    await folder.put("spaces/a/1", b"x")
    await folder.create("runs/1", b"x")
    folders = ("new", "new/repository", "new/repository/spaces", "new/repository/spaces/a", "new/repository/runs")
    files = ("new/repository/spaces/a/1", "new/repository/runs/1")
    assert rights(tmp_path) == dict.fromkeys(folders, "700") | dict.fromkeys(files, "600")


async def test_new_files_inherit_the_group_access_of_the_repository(tmp_path: Path) -> None:
    (tmp_path / "spaces").mkdir()
    (tmp_path / "spaces").chmod(0o775)
    before = os.umask(0o002)
    try:
        await DirectoryStorage(str(tmp_path)).put("doomed/a/1", b"x")
    finally:
        os.umask(before)
    assert rights(tmp_path) == {"spaces": "775", "doomed": "770", "doomed/a": "770", "doomed/a/1": "660"}


async def test_staging_files_are_not_listed(tmp_path: Path) -> None:
    (tmp_path / ".staged-0011").write_bytes(b"half")
    assert await names(DirectoryStorage(str(tmp_path)), "") == []


async def test_listing_an_unreadable_directory_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A disk that fails, a server that is away, somebody else's files."""
    folder = DirectoryStorage(str(tmp_path))
    await folder.put("spaces/a/1/backup.json", b"x")
    await folder.put("spaces/a/2/backup.json", b"x")
    scan = os.scandir

    def scandir(path: str | int) -> object:
        if str(path).rstrip("/").endswith("a/1"):
            raise OSError(errno.EIO, os.strerror(errno.EIO), path)
        return scan(path)

    monkeypatch.setattr("os.scandir", scandir)
    with pytest.raises(StorageFailed, match="Input/output error"):
        await names(folder, "spaces/a/")
    assert await names(folder, "spaces/a/2/") == [("spaces/a/2/backup.json", 1)]


async def test_concurrent_writes_survive_the_removal_of_empty_directories(tmp_path: Path) -> None:
    """A folder goes with the last object in it, and comes back with the next one."""
    folder = DirectoryStorage(str(tmp_path))

    async def work(who: int) -> None:
        for _ in range(100):
            await folder.put(f"a/b/{who}", b"x")
            assert (f"a/b/{who}", 1) in await names(folder, "a/b/")
            await folder.delete(f"a/b/{who}")

    await asyncio.gather(*map(work, range(8)))
    assert list(tmp_path.iterdir()) == []


async def test_paginated_listing_returns_all_objects(server: BucketServer) -> None:
    server.page = 3
    s3 = bucket(server)
    for number in range(10):
        await s3.put(f"part-{number:08d}", b"x")
    server.objects["other"] = b"not below the prefix"
    assert [name for name, _ in await names(s3, "part-")] == [f"part-{number:08d}" for number in range(10)]
    await s3.close()


async def test_truncated_listing_without_continuation_token_fails() -> None:
    """What is not seen would be taken for deleted."""
    rows = "<Contents><Key>a</Key><Size>1</Size></Contents>"
    text = f"<ListBucketResult><IsTruncated>true</IsTruncated><NextMarker>a</NextMarker>{rows}</ListBucketResult>"

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(text=text, content_type="application/xml")

    async with answering(handle, retry_s=0) as s3:
        with pytest.raises(StorageFailed, match="no continuation token"):
            await names(s3, "")


async def test_malformed_listing_response_fails() -> None:
    """The page of a network that wants a login first."""

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(text="<html><body>Welcome<br></body></html>", content_type="text/html")

    async with answering(handle, retry_s=0) as s3:
        with pytest.raises(StorageFailed, match="s3://bucket"):
            await names(s3, "")


@pytest.mark.parametrize(
    ("key_id", "secret", "code"),
    [(KEY_ID, "not-the-secret", "SignatureDoesNotMatch"), ("AKNOBODY", SECRET, "InvalidAccessKeyId")],
)
async def test_authentication_error_does_not_reveal_the_secret(
    server: BucketServer, monkeypatch: pytest.MonkeyPatch, key_id: str, secret: str, code: str
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key_id)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", secret)
    s3 = bucket(server)
    with pytest.raises(StorageFailed, match=rf"s3://bucket/pre fix/ü: HTTP 403, {code}.*check the credentials") as told:
        await s3.put("a", b"x")
    assert secret not in str(told.value) + repr(told.value) + repr(vars(s3))
    assert server.objects == {}
    await s3.close()


@pytest.mark.parametrize("body", ["404 page not found", "", "<Error><Message>no route</Message></Error>"])
async def test_status_404_of_a_proxy_is_not_a_missing_object(body: str) -> None:
    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(status=404, text=body)

    async with answering(handle, retry_s=0) as s3:
        for request in (s3.get("a"), s3.delete("a"), names(s3, "")):
            with pytest.raises(StorageFailed, match=r"HTTP 404.*any proxy") as raised:
                await request
            assert not isinstance(raised.value, ObjectNotFound)


@pytest.mark.parametrize("body", ["", "<html><body>Welcome</body></html>"])
async def test_page_of_another_server_is_not_an_empty_listing(body: str) -> None:
    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(text=body)

    async with answering(handle, retry_s=0) as s3:
        with pytest.raises(StorageFailed, match="not a listing"):
            await names(s3, "")


def test_endpoint_without_a_scheme_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match=r"no scheme: use https://127\.0\.0\.1:9,"):
        S3("s3://bucket", endpoint="127.0.0.1:9")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "127.0.0.1:9")
    with pytest.raises(ValueError, match="no scheme"):
        S3("s3://bucket")


async def test_credentials_file_replaces_only_the_credentials_of_the_configuration(
    server: BucketServer, tmp_path: Path
) -> None:
    role = "role_arn = arn:aws:iam::123456789012:role/other\nsource_profile = missing"
    Path(os.environ["AWS_CONFIG_FILE"]).write_text(f"[default]\nendpoint_url = {server.url}\n{role}\n")
    file = tmp_path / "keys"
    file.write_text(f"[default]\naws_access_key_id = {KEY_ID}\naws_secret_access_key = {SECRET}\n")
    s3 = S3("s3://bucket", credentials_file=str(file))
    assert s3._client.meta.endpoint_url == server.url  # before any request could go elsewhere
    await s3.put("a", b"x")
    assert await s3.get("a") == b"x"
    await s3.close()


async def test_expired_credentials_are_reported(server: BucketServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_CREDENTIAL_EXPIRATION", "2020-01-01T00:00:00Z")
    s3 = bucket(server)
    with pytest.raises(StorageFailed, match=r"s3://bucket.*expired"):
        await s3.get("a")
    await s3.close()


async def test_missing_bucket_is_an_error(server: BucketServer) -> None:
    s3 = S3("s3://other", endpoint=server.url)
    for ask in (s3.get("a"), s3.delete("a"), names(s3, "")):
        with pytest.raises(StorageFailed, match=r"s3://other: .*NoSuchBucket.*create the bucket"):
            await ask
    await s3.close()


def test_instance_credentials_are_used_only_without_explicit_configuration(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    asked: list[object] = []
    monkeypatch.setattr("botocore.credentials.InstanceMetadataProvider.load", lambda self: asked.append(self))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    file = tmp_path / "who"
    file.write_text("[default]\nregion = eu-west-1\n")
    for named in ({"endpoint": "http://127.0.0.1:9"}, {"credentials_file": str(file)}):
        with pytest.raises(ValueError, match="no credentials: set"):
            S3("s3://bucket", **named)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    with pytest.raises(ValueError, match="no credentials: set"):
        S3("s3://bucket")
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    assert asked == []
    with pytest.raises(ValueError, match="no credentials: set"):
        S3("s3://bucket")
    assert len(asked) == 1


async def test_credentials_file_overrides_the_environment(
    server: BucketServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    monkeypatch.setenv("AWS_PROFILE", "b")
    file = tmp_path / "who"
    file.write_text(f"[b]\naws_access_key_id = {KEY_ID}\naws_secret_access_key = {SECRET}\n")
    s3 = S3("s3://bucket", endpoint=server.url, credentials_file=str(file))
    await s3.put("a", b"x")
    await s3.close()
    monkeypatch.setenv("AWS_PROFILE", "c")
    with pytest.raises(ValueError, match=r"\(c\)"):
        S3("s3://bucket", endpoint=server.url, credentials_file=str(file))


async def test_throttled_or_interrupted_request_is_retried(server: BucketServer) -> None:
    s3 = bucket(server)
    server.faults = ["slow", "gone", "slow"]
    await s3.put("a", b"x" * 200_000)
    server.faults = ["half", "slow"]
    await s3.put("b", b"y" * 3_000_000)
    server.faults = ["gone"]
    assert await s3.get("a") == b"x" * 200_000
    assert await s3.get("b") == b"y" * 3_000_000
    await s3.close()


async def test_retries_stop_at_the_time_limit(server: BucketServer) -> None:
    s3 = bucket(server, retry_s=0.3)
    server.faults = ["slow"] * 50
    with pytest.raises(StorageFailed, match=r"SlowDown.*tried \d+ times in 0.3 s"):
        await s3.get("a")
    await s3.close()


@asynccontextmanager
async def answering(
    handle: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], *, retry_s: float
) -> AsyncIterator[S3]:
    """A bucket whose server does what `handle` does."""
    runner = web.ServerRunner(web.Server(handle))
    await runner.setup()
    listening = socket.socket()
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)  # what a slow server leaves
    listening.bind(("127.0.0.1", 0))
    await web.SockSite(runner, listening).start()
    url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    s3 = S3("s3://bucket", endpoint=url, retry_s=retry_s, silence_s=1.5)
    try:
        yield s3
    finally:
        await s3.close()
        await runner.cleanup()


@pytest.mark.parametrize("method", ["put", "get"])
async def test_slow_transfer_does_not_time_out_while_it_progresses(method: str) -> None:
    """A part has 16 MiB: on a slow line that is minutes."""

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse()
        if method == "put":
            async for _ in request.content.iter_chunked(1 << 18):
                await asyncio.sleep(0.03)
        await response.prepare(request)
        for _ in range(10 if method == "get" else 0):
            await response.write(b"x")
            await asyncio.sleep(0.1)
        return response

    async with answering(handle, retry_s=0) as s3:
        if method == "put":
            await s3.put("part", bytes(24 << 20))
        else:
            assert await s3.get("part") == b"x" * 10


async def test_retry_period_starts_at_the_first_failure() -> None:
    """What had been on its way for longer than that when the line broke was given up at once."""
    tried: list[web.BaseRequest] = []

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        tried.append(request)
        response = web.StreamResponse()
        await response.prepare(request)
        if len(tried) == 1:
            for _ in range(11):
                await response.write(b"x")
                await asyncio.sleep(0.1)
            request.transport.abort()
        return response

    async with answering(handle, retry_s=1) as s3:
        assert await s3.get("part") == b""
    assert len(tried) == 2


async def test_clock_skew_is_corrected(server: BucketServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server's word counts."""
    monkeypatch.setattr("botocore.auth.get_current_datetime", botocore.auth.get_current_datetime)  # and back
    server.ahead = timedelta(hours=2)
    s3 = bucket(server)
    await asyncio.gather(*(s3.put(name, b"x") for name in "abcd"))
    assert len(server.objects) == 4
    await s3.close()


async def test_region_redirect_is_followed(server: BucketServer) -> None:
    server.region = "eu-west-1"
    s3 = bucket(server)
    await s3.put("a", b"x")
    assert await s3.get("a") == b"x"
    await s3.close()


async def test_unresponsive_server_blocks_neither_the_event_loop_nor_exit() -> None:
    """A line may be silent for a minute; nobody waits so long after Ctrl-C."""
    program = """
import asyncio, sys
from lastgood_server.tools.backups.s3 import S3

async def main():
    server = await asyncio.start_server(lambda *_: asyncio.sleep(600), "127.0.0.1", 0)
    s3 = S3("s3://bucket", endpoint=f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    try:
        await asyncio.wait_for(s3.get("a"), 0.5)
    except TimeoutError:
        print("ended", flush=True)

asyncio.run(main())
"""
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, stdout=asyncio.subprocess.PIPE)
    said, _ = await asyncio.wait_for(process.communicate(), 50)
    assert (said, process.returncode) == (b"ended\n", 0)


@pytest.mark.parametrize(
    "text", ["s3:/a/b", "http://a/b", "s3://", "s3://A_b/c", "s3://abc/../d", "s3://abc/a//b", "s3://abc/d?x=1"]
)
def test_invalid_url_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="s3"):
        parse_url(text)


def test_url_is_split_into_bucket_and_prefix() -> None:
    assert parse_url("s3://my-bucket.x") == ("my-bucket.x", "")
    assert parse_url("s3://abc/d/e/") == ("abc", "d/e/")
