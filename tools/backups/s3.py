"""Stores objects in an S3-compatible bucket. botocore handles credentials, addresses, regions, proxies and signatures.

Credentials never appear in a URL, log or error.
"""

from __future__ import annotations

import asyncio
import io
import os
import re
import ssl
from base64 import b64encode
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import partial
from hashlib import md5
from types import MappingProxyType
from typing import Any, Final, TypeVar

import botocore.auth
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, ConnectionError, HTTPClientError, IncompleteReadError
from botocore.parsers import ResponseParserError
from botocore.session import Session

from lastgood_server.cluster.threads import REAL_THREADS
from lastgood_server.tools.backups.objects import (
    AlreadyThere,
    Found,
    NoObject,
    ObjectTooLarge,
    StorageFailed,
    bytes_max,
    check_size,
)

T = TypeVar("T")
_PIECE: Final = r"(?!\.{1,2}(?:/|$))[^/?#]+"
_PLACE: Final = re.compile(rf"s3://([a-z0-9][a-z0-9.-]{{1,61}}[a-z0-9])(?:/+({_PIECE}(?:/{_PIECE})*))?/*")
_RETRIED: Final = frozenset({408, 409, 429, 500, 502, 503, 504})
_AWAY: Final = (ConnectionError, HTTPClientError, IncompleteReadError, OSError)
_ADVICE: Final = {403: "; check the credentials and their permissions", 404: "; create the bucket or correct its name"}
_PAUSE_MAX_S: Final = 5.0


class _NoConditions(Exception):
    """The server does not support conditional writes."""


def parse_url(text: str) -> tuple[str, str]:
    """Splits `s3://bucket/prefix` into bucket and prefix (empty, or with a / at its end). Raises ValueError."""
    found = _PLACE.fullmatch(text)
    if found is None:
        raise ValueError(f"{text!r} is not of the form s3://bucket/prefix")
    return found[1], f"{found[2]}/" if found[2] else ""


def _client(endpoint: str | None, region: str | None, credentials_file: str | None, silence_s: float) -> Any:
    """Makes a client with the same configuration as all AWS tools. Raises ValueError, BotoCoreError."""
    env = os.environ
    endpoint = endpoint or env.get("AWS_ENDPOINT_URL_S3") or env.get("AWS_ENDPOINT_URL") or None
    if endpoint is not None and "@" in endpoint:
        raise ValueError("the endpoint must be of the form http://host:port or https://host")
    session = Session(profile=(env.get("AWS_PROFILE") or "default") if credentials_file else None)
    if credentials_file:
        session.set_config_variable("credentials_file", credentials_file)
        session.set_config_variable("config_file", credentials_file)
    if credentials_file or endpoint or session.get_scoped_config().get("endpoint_url"):
        # Credentials of the machine, from its metadata address, are only used if the user has named nothing else.
        for name in ("container-role", "iam-role"):
            session.get_component("credential_provider").remove(name)
    if session.get_credentials() is None:
        raise ValueError("no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or --s3-credentials FILE")
    authorities = session.get_config_variable("ca_bundle")
    if authorities:
        try:
            ssl.create_default_context(cafile=authorities)
        except OSError as error:
            raise ValueError(f"AWS_CA_BUNDLE, {authorities}: {error}") from None
    return session.create_client(
        "s3",
        region or env.get("AWS_REGION") or session.get_config_variable("region") or "us-east-1",
        endpoint_url=endpoint if endpoint is None or "://" in endpoint else f"http://{endpoint}",
        # Trusts the authorities of this machine, not botocore's own list.
        verify=authorities or ssl.get_default_verify_paths().cafile,
        config=Config(
            connect_timeout=silence_s,
            read_timeout=silence_s,
            retries={"total_max_attempts": 1},  # `_ask` repeats requests, and limits the time instead
            request_checksum_calculation="when_required",  # other servers only know Content-MD5
            response_checksum_validation="when_required",
        ),
    )


class S3:
    """One bucket, below one prefix. `close` ends its connections."""

    def __init__(
        self,
        place: str,
        *,
        endpoint: str | None = None,
        region: str | None = None,
        credentials_file: str | None = None,
        retry_s: float = 60.0,
        silence_s: float = 60.0,
    ) -> None:
        """`retry_s`: how long a failed request is repeated. `silence_s`: a request without progress for so long has
        failed.

        Raises ValueError for a wrong configuration.
        """
        self._bucket, self._prefix = parse_url(place)
        self.place = f"s3://{self._bucket}/{self._prefix}".rstrip("/")
        self._retry_s = retry_s
        try:
            self._client = _client(endpoint, region, credentials_file, silence_s)
        except BotoCoreError as error:
            raise ValueError(str(error)) from None

    async def sweep(self, prefix: str, before: datetime) -> None:
        """Does nothing: an interrupted upload leaves no partial object."""

    async def close(self) -> None:
        self._client.close()

    async def put(self, name: str, body: bytes, **condition: str) -> None:
        check_size(self.place, name, len(body))

        def work() -> None:
            digest = b64encode(md5(body, usedforsecurity=False).digest()).decode()  # for buckets with locks
            # As a file it is sent in pieces, each with its own time limit.
            self._client.put_object(**self._at(name), Body=io.BytesIO(body), ContentMD5=digest, **condition)

        await self._ask(name, work, {412: AlreadyThere, 501: _NoConditions} if condition else {})

    async def create(self, name: str, body: bytes) -> None:
        try:
            await self.put(name, body, IfNoneMatch="*")
        except _NoConditions:
            await self.put(name, body)

    async def get(self, name: str) -> bytes:
        def work() -> bytes:
            answer = self._client.get_object(**self._at(name))
            length, body, limit = answer.get("ContentLength"), answer["Body"], bytes_max(name)
            if length is None or length <= limit:
                raw: bytes = body.read(None if length else limit + 1)
                if len(raw) <= limit:
                    return raw
            body.close()
            raise ObjectTooLarge(f"{self.place}: {name} has {length or 'more'} bytes; the limit is {limit}")

        return await self._ask(name, work, {404: NoObject})

    async def find(self, prefix: str) -> AsyncIterator[Found]:
        asked: dict[str, str] | None = {"Bucket": self._bucket, "Prefix": self._prefix + prefix}
        while asked is not None:
            answer = await self._ask(prefix, partial(self._client.list_objects_v2, **asked))
            token = answer.get("NextContinuationToken")
            if answer.get("IsTruncated") and not token:  # missing objects would be taken for deleted
                raise StorageFailed(
                    f"{self.place}: a truncated listing has no continuation token; the server is too old"
                )
            asked = {**asked, "ContinuationToken": token} if answer.get("IsTruncated") else None
            for key, nbytes in sorted((one["Key"], one["Size"]) for one in answer.get("Contents", ())):
                if key.startswith(self._prefix + prefix):
                    yield Found(key.removeprefix(self._prefix), nbytes)

    async def delete(self, name: str) -> None:
        with suppress(NoObject):
            await self._ask(name, partial(self._client.delete_object, **self._at(name)), {404: NoObject})

    def _at(self, name: str) -> dict[str, str]:
        return {"Bucket": self._bucket, "Key": self._prefix + name}

    async def _ask(
        self, name: str, work: Callable[[], T], known: Mapping[int, type[Exception]] = MappingProxyType({})
    ) -> T:
        """Runs `work`, and repeats it while the server is overloaded or can't be reached. All requests may be sent
        twice.

        `known`: exceptions for statuses.
        """
        now = asyncio.get_running_loop().time
        deadline, pause, tried, corrected = 0.0, 0.1, 0, False
        while True:
            try:
                return await _beside(work)
            except ClientError as error:
                said, about = error.response["Error"], error.response["ResponseMetadata"]
                status, code = about["HTTPStatusCode"], said["Code"]
                failure = f"HTTP {status}, {code}: {said.get('Message', 'no details')}"
                if code == "RequestTimeTooSkewed" and not corrected and "date" in about["HTTPHeaders"]:
                    _sign_by(about["HTTPHeaders"]["date"])
                    corrected = True
                    continue
                if status not in _RETRIED and code != "RequestTimeout":
                    kind = StorageFailed if code == "NoSuchBucket" else known.get(status, StorageFailed)
                    advice = _ADVICE.get(status, "") if kind is StorageFailed else ""
                    raise kind(f"{self.place}: {failure} ({name}){advice}") from None
            except (BotoCoreError, ResponseParserError, OSError) as error:
                failure = str(error)
                if not isinstance(error, _AWAY) or "CERTIFICATE_VERIFY_FAILED" in failure:
                    raise StorageFailed(f"{self.place}: {failure}") from None
            tried += 1
            pause = min(_PAUSE_MAX_S, 2 * pause)
            deadline = deadline or now() + self._retry_s
            if now() + pause >= deadline:
                raise StorageFailed(f"{self.place}: {failure}; tried {tried} times in {self._retry_s:g} s")
            await asyncio.sleep(pause)


async def _beside(work: Callable[[], T]) -> T:
    """Runs `work` in a thread that does not keep the program from ending: a connection may be silent for a minute."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    REAL_THREADS.spawn(run, name="bucket")
    return await asyncio.wrap_future(future)


def _sign_by(date: str) -> None:
    """Uses the server's clock for signatures. botocore has no setting for that."""
    ahead = parsedate_to_datetime(date) - datetime.now(UTC)

    def current(remove_tzinfo: bool = True) -> datetime:
        return (datetime.now(UTC) + ahead).replace(tzinfo=None if remove_tzinfo else UTC)

    botocore.auth.get_current_datetime = current
