"""`lastgood cluster save`: copies a running cluster, with its snapshots and history, into a directory."""

import asyncio
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import click

from lastgood_server.cluster.config import ConfigError, NodeConfig, load_config
from lastgood_server.cluster.memory import release_free_memory, release_large_buffers_when_freed
from lastgood_server.cluster.saving.errors import ClusterUnavailable, SaveFailed
from lastgood_server.cluster.saving.saver import SaveProgress, Saver, SaveResult
from lastgood_server.cluster.security.tls import NodeTls, TlsError, TlsFiles
from lastgood_server.cluster.storage.directory_lock import FolderBusy
from lastgood_server.cluster.system import real_system
from lastgood_server.cluster.telemetry import logs
from lastgood_server.cluster.telemetry.memory_usage import find_malloc_trim
from lastgood_server.node.log.levels import NewerLevel
from lastgood_server.tools.cli.argument_types import Duration
from lastgood_server.tools.cli.byte_progress import show_byte_progress
from lastgood_server.tools.cli.client import EXIT_NO_RESPONSE, Failure, as_usage_error, json_option
from lastgood_server.tools.cli.output import (
    Output,
    Progress,
    escape_controls,
    format_count,
    size_text,
    warn,
)
from lastgood_server.tools.localfiles import BadClusterFile, clusters_in, default_cluster_directory, read_cluster
from lastgood_server.wal.checks import FailStop

PHASE_TEXTS: Final = {"state": "copying the state", "history": "copying history", "verification": "verifying"}
MEMORY_CHECK_INTERVAL_S: Final = 0.1
RESUME_ADVICE: Final = "Run the command again to resume"
NON_LOCAL_DESTINATION: Final = re.compile(r"-$|s3:|[\w@.+-]+:/")  # stdout, a bucket, a URL, or host:/path


@click.command(epilog="\b\nExample:\n  lastgood cluster save /srv/save --config /etc/lastgood/node.toml")
@click.argument("destination", metavar="DIR", type=click.Path(file_okay=False))
@click.option(
    "--config",
    "config_path",
    metavar="FILE",
    help="Configuration of a current member.  [default: that of the most recently started local cluster]",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=Duration(minimum_s=1),
    default="5m",
    show_default=True,
    help="Give up after waiting this long for unreachable members.",
)
@json_option
def save(destination: str, config_path: str | None, timeout_s: float, as_json: bool) -> None:
    """Copy a running cluster into DIR, with its snapshots, history, keys and deleted spaces.

    FILE supplies the addresses, the certificate and the limit transfer_bytes_per_s_max. The member keeps running, and
    its data directory is not used. If DIR holds an earlier or interrupted save of the same cluster, only what is
    missing is transferred. The exit status is 0 only if the save is complete and verified.
    """
    out = Output(as_json=as_json)
    directory = _local_directory(destination)
    with as_usage_error(ConfigError, TlsError):
        config = load_config(config_path or _local_config_path(), os.environ)
        tls = _load_tls(config)
    release_large_buffers_when_freed()
    try:
        with open(os.devnull, "w") as discarded_log, _show_progress(out) as on_progress:
            logs.configure(stream=discarded_log)  # Every problem that matters is shown as progress or as an error.
            result = asyncio.run(_save(config, directory, tls, timeout_s, on_progress))
    except ClusterUnavailable as error:
        advice = f". {RESUME_ADVICE}" if directory.exists() else ""
        raise Failure(f"{error}{advice}", exit_code=EXIT_NO_RESPONSE) from None
    except FolderBusy as error:
        raise Failure(f"{error}: wait until that process has ended") from None
    except (SaveFailed, NewerLevel, FailStop, OSError) as error:
        raise Failure(logs.format_error_for_user(error)) from None
    _print_result(out, directory, config, result)


async def _save(
    config: NodeConfig,
    directory: Path,
    tls: NodeTls | None,
    timeout_s: float,
    on_progress: Callable[[SaveProgress], None],
) -> SaveResult:
    saver = Saver(
        config=config,
        directory=str(directory),
        system=real_system(),
        tls=tls,
        timeout_s=timeout_s,
        on_progress=on_progress,
    )
    trimming = asyncio.create_task(release_free_memory(find_malloc_trim(), interval_s=MEMORY_CHECK_INTERVAL_S))
    try:
        return await saver.run()
    finally:
        trimming.cancel()


def _local_directory(destination: str) -> Path:
    """Raises UsageError for a destination that would otherwise become a local directory with a misleading name."""
    if NON_LOCAL_DESTINATION.match(destination):
        raise click.UsageError(
            f"'{destination}' is not a local directory. Make the cluster save in one, and then upload that with a "
            "tool such as restic or tar (docs/cluster-saves.md#upload-and-schedule). `lastgood backup create` writes "
            "to a bucket directly, but without snapshots and history"
        )
    return Path(destination).absolute()


def _local_config_path() -> str:
    """Returns the configuration of a node of the local cluster. Raises UsageError if there is none."""
    if os.environ.get("LASTGOOD_ENDPOINTS"):
        raise click.UsageError(
            "a cluster save cannot use LASTGOOD_ENDPOINTS; pass the configuration of a member with --config"
        )
    directory = default_cluster_directory()
    with as_usage_error(BadClusterFile):
        cluster = read_cluster(directory)
    is_fleet = len(fleet := clusters_in(directory.parent)) > 1 and directory in fleet
    if cluster is None or is_fleet:
        raise click.UsageError("pass the configuration of a current member with --config FILE")
    return str(directory / cluster.nodes[0].id / "node.toml")


def _load_tls(config: NodeConfig) -> NodeTls | None:
    if not (config.tls_cert and config.tls_key and config.tls_ca):
        return None
    return NodeTls(TlsFiles(config.tls_cert, config.tls_key, config.tls_ca), config.id)


@contextmanager
def _show_progress(out: Output) -> Iterator[Callable[[SaveProgress], None]]:
    """Shows the progress of each phase, and reports each new obstacle on stderr."""
    previous: SaveProgress | None = None
    report_bytes: Progress | None = None
    with ExitStack() as phase_display:

        def on_progress(progress: SaveProgress) -> None:
            nonlocal previous, report_bytes
            if report_bytes is None or previous is None or progress.phase != previous.phase:
                phase_display.close()
                display = show_byte_progress(out, PHASE_TEXTS[progress.phase], json_to=sys.stderr)
                report_bytes = phase_display.enter_context(display)
            if progress.obstacle and (previous is None or progress.obstacle != previous.obstacle):
                # Unlike `click.echo`, this uses the current stderr, which a progress bar replaces.
                print(escape_controls(f"waiting: {progress.obstacle}"), file=sys.stderr)
            report_bytes(progress.done_bytes, progress.total_bytes)
            previous = progress

        yield on_progress


def _print_result(out: Output, directory: Path, config: NodeConfig, result: SaveResult) -> None:
    if result.lost_gaps:
        warn(f"the cluster save lacks {format_count(result.lost_gaps, 'range')} of history that no member has")
    if not result.recorded:
        warn("no member has recorded this cluster save, so `lastgood status` and the metrics do not show it")
    received_bytes = result.state_received_bytes + result.history_received_bytes

    def print_text() -> None:
        out.paragraph(
            f"Saved and verified cluster {config.cluster_id} in {directory}: {format_count(result.spaces, 'space')}, "
            f"{format_count(result.deleted_spaces, 'deleted space')} and {format_count(result.snapshots, 'snapshot')}. "
            f"With history, the cluster save holds {size_text(result.stored_bytes)}; this run transferred "
            f"{size_text(received_bytes)}."
        )

    document = {"directory": str(directory), "cluster_id": config.cluster_id, **result._asdict()}
    out.document(document, print_text)
