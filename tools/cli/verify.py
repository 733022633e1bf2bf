"""`lastgood verify`: checks everything that a stopped node has stored."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
import msgspec

import lastgood
from lastgood import requests
from lastgood_server.cluster.storage.folder_lock import DataLock, FolderBusy
from lastgood_server.cluster.telemetry.logs import plain
from lastgood_server.node.archive.offline import verify_archive
from lastgood_server.node.checkpoint.verify import VerifyReport
from lastgood_server.node.checkpoint.verify import verify as verify_folder
from lastgood_server.tools.cli.client import (
    REFUSED,
    Client,
    Failure,
    failure,
    make_client,
    raw_client_options,
    wrong_usage,
)
from lastgood_server.tools.cli.output import Output, counted, json_text, size_text
from lastgood_server.tools.localfiles import BadClusterFile, read_cluster
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import RealDisk

FACTS: Final = (
    "checkpoint_index journal_segments journal_frames journal_bytes undo_records undo_bytes rows spaces snapshots "
    "roots leaves pages page_bytes archive_bytes"
)
_MARKS: Final = ("identity", "journal")  # exist only in a node's data directory


@click.command(
    epilog="\b\nExample:\n  lastgood verify /var/lib/lastgood\n  lastgood verify ~/.local/state/lastgood --json"
    "\n  lastgood verify --endpoints 10.0.0.1:7801,10.0.0.2:7801,10.0.0.3:7801   # while they run"
)
@click.argument(
    "folder", metavar="[DIR]", required=False, type=click.Path(exists=True, file_okay=False, path_type=Path)
)
@raw_client_options
def verify(
    folder: Path | None,
    endpoints: str | None,
    token_file: str | None,
    cacert: str | None,
    timeout_s: float,
    as_json: bool,
) -> None:
    """Check all stored data for corruption.

    DIR is the directory of a stopped node or a stopped local cluster, and is not modified. Without DIR, the running
    nodes check their own data and repair corrupt pages from their peers. The exit status is 0 only if all data is
    intact.
    """
    out = Output(as_json=as_json)
    if folder is None:
        verify_running(make_client(endpoints, token_file, cacert, timeout_s, as_json))
        return
    documents: list[dict[str, Any]] = []
    for data in _data_folders(folder):
        report = _check(data)
        documents.append(_document(data, report))
        if not as_json:
            _show(out, data, report)
    whole = all(one["whole"] for one in documents)
    if as_json:
        click.echo(json_text({"whole": whole, "nodes": documents}))
    if not whole:
        raise SystemExit(REFUSED)


def _data_folders(folder: Path) -> list[Path]:
    """Returns the data directories that DIR names. Raises UsageError."""
    with wrong_usage(BadClusterFile):
        cluster = read_cluster(folder)
    if cluster is not None:
        return [Path(node.data) for node in cluster.nodes]
    for data in (folder, folder / "data"):
        if any((data / mark).exists() for mark in _MARKS):
            return [data]
    raise click.UsageError(f"{folder} is neither a node's data directory nor the directory of a local cluster")


def _check(data: Path) -> VerifyReport:
    """Checks a data directory. Holds its lock, so that no node starts meanwhile. Raises Failure if one is running."""
    try:
        lock = DataLock.take(data)
    except FolderBusy as error:
        raise Failure(f"{error}: stop the node first, or verify it while it runs with --endpoints") from None
    except OSError as error:
        raise Failure(f"{data} cannot be checked: {plain(error)}") from None
    try:
        with _progress(data) as progress:
            try:
                report = verify_folder(RealDisk(), str(data), progress=progress)
            except Corrupt as error:  # the damage keeps the rest of the state from being read
                report = VerifyReport(damages=[error])
            report.archive_bytes, damages = verify_archive(data)
            report.damages += damages
            return report
    except OSError as error:
        raise Failure(f"{data} cannot be read: {error}") from None
    finally:
        lock.release()


@contextmanager
def _progress(data: Path) -> Iterator[Callable[[VerifyReport], None] | None]:
    if not sys.stderr.isatty():
        yield None
        return
    from rich.console import Console

    with Console(stderr=True).status(f"verifying {data}") as status:
        yield lambda report: status.update(f"verifying {data}: {report.pages} pages, {report.journal_frames} frames")


def _document(data: Path, report: VerifyReport) -> dict[str, Any]:
    torn = report.torn
    return {
        "folder": str(data),
        "whole": not report.damages,
        **{name: getattr(report, name) for name in FACTS.split()},
        "torn_tail": None if torn is None else {"path": torn.path, "offset": torn.offset, "bytes": torn.nbytes},
        "damages": [
            {"path": str(one.path), "offset": one.offset, "expected": str(one.expected), "found": str(one.found)}
            for one in report.damages
        ],
    }


def _show(out: Output, data: Path, report: VerifyReport) -> None:
    read = report.journal_bytes + report.undo_bytes + report.page_bytes + report.archive_bytes
    out.say(f"{data}: {_verdict(out, report.damages, read)}")
    if not out.terminal:
        out.show(report, FACTS)
    if report.torn is not None:
        what = "incomplete last write" if out.terminal else "torn tail"
        out.say(f"{what}, never acknowledged: {report.torn.nbytes} bytes at {report.torn.path}:{report.torn.offset}")
    for damage in report.damages:
        out.say(f"DAMAGED {damage}")


# ------------------------------------------------------------------
# `lastgood verify --endpoints`: running nodes check what they have stored.

LOOK_S: Final = 0.2
_decode: Final = msgspec.msgpack.Decoder(dict[str, Any]).decode
RUNNING_FACTS: Final = (
    "applied_index journal_segments journal_frames journal_bytes undo_records undo_bytes rows row_bytes pages "
    "page_bytes pages_unhashed pages_rotten"
)


def verify_running(client: Client) -> None:
    """Lets every endpoint check all that it has stored, and waits for the results. Exits with 1 if any damage is
    found."""
    doing = f"checking all data stored on {counted(len(client.endpoints), 'node')}"
    try:
        found = client.at_each(partial(_one, client), doing=doing)
    except (lastgood.LastgoodError, OSError) as error:
        raise failure(error) from None
    whole = all(one["whole"] for one in found)
    if client.out.as_json:
        click.echo(json_text({"whole": whole, "nodes": found}))
    else:
        for one in found:
            _show_running(client, one)
    if not whole:
        raise SystemExit(REFUSED)


async def _one(client: Client, endpoint: str) -> dict[str, Any]:
    async with client.connect([endpoint]) as store:
        begun: dict[str, Any] = await store.stream.call("postVerify", requests.Nothing(), _decode, changing=False)
        while True:
            found: dict[str, Any] = await store.stream.call("getVerify", requests.Nothing(), _decode, changing=False)
            if found["state"] == "done" and found["pass"] >= begun["pass"]:
                return found
            if found["pass"] < begun["pass"]:
                raise lastgood.Unavailable(f"{endpoint} was restarted during verification; run the command again")
            await asyncio.sleep(LOOK_S)


def _verdict(out: Output, damages: Sequence[object], read_bytes: int, corrupt_pages: int = 0) -> str:
    size = size_text(read_bytes)
    if not out.terminal:  # scripts look for the released wording
        pages = f", {corrupt_pages} corrupt pages found" if corrupt_pages else ""
        return f"{f'{len(damages)} damages' if damages else 'whole'}; {size} read{pages}"
    if damages:
        return f"CORRUPT: {counted(len(damages), 'error')} in {size}"
    if corrupt_pages:
        return f"{counted(corrupt_pages, 'corrupt page')} found in {size}; no corruption remains"
    return f"no corruption in {size}"


def _show_running(client: Client, found: dict[str, Any]) -> None:
    out = client.out
    read = found["journal_bytes"] + found["undo_bytes"] + found["row_bytes"] + found["page_bytes"]
    out.say(f"{found['node']}: {_verdict(out, found['damages'], read, found['pages_rotten'])}")
    if not out.terminal:
        out.show(found, RUNNING_FACTS)
    for damage in found["damages"]:
        out.say(f"DAMAGED {damage}")
