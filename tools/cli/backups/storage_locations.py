"""Interprets the locations of streams and backups: a file, `-`, a directory or `s3://bucket/prefix`.

Secrets come from the environment or a file, never from the command line, which every user of the machine can read.
"""

import functools
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import click

from lastgood_server.tools.backups.objects import DirectoryStorage, ObjectStorage
from lastgood_server.tools.cli.argument_types import Duration
from lastgood_server.tools.cli.client import as_usage_error


@dataclass(frozen=True)
class BucketOptions:
    """The command-line options for accessing a bucket."""

    endpoint: str | None
    region: str | None
    credentials_file: str | None
    retry_s: float


def bucket_options[T](function: Callable[..., T]) -> Callable[..., T]:
    """Adds the options for buckets to a command, which receives their values as its `bucket` argument."""

    @click.option("--s3-endpoint", help="http(s)://host:port of an S3-compatible server.  [default: AWS_ENDPOINT_URL]")
    @click.option("--s3-region", help="Region that requests are signed for.  [default: AWS_REGION, us-east-1]")
    @click.option(
        "--s3-credentials",
        type=click.Path(exists=True, dir_okay=False),
        help="File in the format of ~/.aws/credentials.  [default: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, then "
        "~/.aws/credentials]",
    )
    @click.option(
        "--retry-s",
        "--retry",
        type=Duration(0, 86400),
        default="60s",
        show_default=True,
        help="How long to retry an unreachable or overloaded bucket.",
    )
    @functools.wraps(function)
    def command(
        *, s3_endpoint: str | None, s3_region: str | None, s3_credentials: str | None, retry_s: float, **kwargs: Any
    ) -> T:
        return function(bucket=BucketOptions(s3_endpoint, s3_region, s3_credentials, retry_s), **kwargs)

    return command


def is_bucket(location: str) -> bool:
    """Raises UsageError for a URL with a scheme other than `s3`, which would otherwise be mistaken for a path."""
    if location.startswith("s3://"):
        return True
    if re.match(r"[A-Za-z][\w+.-]*:/", location):
        raise click.UsageError(f"{location!r} is neither a path nor s3://bucket/prefix")
    return False


def is_directory(location: str) -> bool:
    """A directory that does not exist yet is recognized by its trailing slash."""
    return location.endswith("/") or os.path.isdir(location)


def open_objects(location: str, options: BucketOptions) -> ObjectStorage:
    """Opens a directory or bucket. Raises UsageError, which contains no secrets."""
    if not is_bucket(location):
        return DirectoryStorage(location)
    from lastgood_server.tools.backups.s3 import S3

    with as_usage_error(ValueError):
        return S3(location, **vars(options))
