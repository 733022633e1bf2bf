"""`lastgood cluster restore`: creates the first node of a new cluster from a cluster save."""

from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import click

from lastgood_server.cluster.archive.archivist import default_capacity_bytes
from lastgood_server.cluster.storage.directory_lock import LOCK_NAME, DirectoryLock, FolderBusy
from lastgood_server.cluster.storage.startup_errors import FolderDamaged
from lastgood_server.cluster.system import System, real_system
from lastgood_server.cluster.telemetry.logs import format_error_for_user
from lastgood_server.node.log.levels import NewerLevel
from lastgood_server.tools.cli.client import Failure, json_option
from lastgood_server.tools.cli.cluster.members import MEMBER_ID
from lastgood_server.tools.cli.cluster.restore_report import RestoreReport
from lastgood_server.tools.cli.cluster.restore_storage import (
    RestoredState,
    Save,
    UnusableSave,
    content_of,
    copy_files,
    discard_content,
    open_save,
    start_new_cluster,
)
from lastgood_server.tools.cli.nodes.verify import verify_data
from lastgood_server.tools.cli.output import Output, announce_if_slow, format_count, size_text
from lastgood_server.wal.checks import Corrupt, FailStop

DIRECTORY_MODE: Final = 0o700  # the data includes every secret that is stored in a key


@click.command(
    epilog="\b\nExample:\n  lastgood cluster restore /srv/save --data /var/lib/lastgood --as games-2"
    "\n  lastgood cluster restore /srv/save --data ./staging --as staging --copy"
)
@click.argument("directory", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option(
    "--data",
    "target",
    metavar="NEW",
    required=True,
    type=click.Path(file_okay=False, path_type=Path),
    help="Data directory of the new node. It must be empty or not exist.",
)
@click.option("--as", "cluster_id", metavar="NAME", required=True, type=MEMBER_ID, help="ID of the new cluster.")
@click.option("--copy", "is_copy", is_flag=True, help="Create an independent cluster that no client switches to.")
@json_option
def restore(directory: Path, target: Path, cluster_id: str, is_copy: bool, as_json: bool) -> None:
    """Create a single-member cluster from a cluster save, with its snapshots and history.

    DIR is verified and is not modified. Restore on one machine only, and add the other members afterwards. The new
    cluster replaces the saved one, so clients that reach it switch to it permanently. For staging or a rehearsal, use
    --copy, and start the result with `lastgood up --data NEW`.
    """
    out = Output(as_json=as_json)
    system = real_system()
    directory = directory.resolve()
    target = target.resolve()
    if target.is_relative_to(directory):
        raise click.UsageError(f"--data {target} is inside the cluster save {directory}, which must not change")
    try:
        with open_save(directory) as save:
            _check_request(save, cluster_id, is_copy=is_copy)
            restored_state = _restore_into(system, save, target, cluster_id, is_copy=is_copy, out=out)
    except FolderBusy as error:
        raise Failure(f"{error}: wait until that process has ended") from None
    except Corrupt as error:
        raise _corrupt_save_failure(directory, target, [error]) from None
    except (UnusableSave, NewerLevel, FolderDamaged, FailStop, OSError, MemoryError) as error:
        raise Failure(f"nothing was restored: {format_error_for_user(error)}") from None
    report = RestoreReport(
        save=save,
        state=restored_state,
        target=target,
        cluster_id=cluster_id,
        is_copy=is_copy,
        default_archive_bytes=default_capacity_bytes(system.disk.total_bytes(str(target))),
        now_ms=system.wall_ms(),
    )
    report.show(out)


def _check_request(save: Save, cluster_id: str, *, is_copy: bool) -> None:
    if cluster_id == save.identity.cluster_id:
        raise click.UsageError(f"--as {cluster_id}: that is the ID of the saved cluster; choose another ID")
    if is_copy and save.is_fleet_member:
        raise Failure(
            f"cluster {save.identity.cluster_id} belongs to a fleet, so --copy is not possible: its fleet map would "
            "send the copy's clients and requests to the other clusters of that fleet"
        )


def _restore_into(
    system: System, save: Save, target: Path, cluster_id: str, *, is_copy: bool, out: Output
) -> RestoredState:
    """Copies, verifies and converts the save. After any error, the target is empty or absent, as it was before."""
    is_new = not target.exists()
    system.disk.makedirs(str(target))
    _require_empty(target)
    with ExitStack() as cleanup:
        cleanup.callback(DirectoryLock.take(target).release)
        _require_empty(target)  # Another process may have used the directory before it was locked.
        try:
            _require_disk_space(system, save, target)
            with suppress(PermissionError):  # The root of a volume can belong to another user. The files are private.
                target.chmod(DIRECTORY_MODE)
            with out.progress("copying") as on_progress:
                copy_files(system.disk, save, target, on_progress)
            if damages := verify_data(target, system.disk).damages:
                raise _corrupt_save_failure(save.directory, target, damages)
            with announce_if_slow("archiving the newest changes"):
                return start_new_cluster(system, target, save.identity.node_id, cluster_id, is_copy=is_copy)
        except BaseException:
            discard_content(target)
            if is_new:
                (target / LOCK_NAME).unlink()
                target.rmdir()
            raise


def _require_empty(target: Path) -> None:
    if content := content_of(target):
        raise Failure(f"--data {target} is not empty: it contains {content[0].name}. Empty it, or choose another")


def _require_disk_space(system: System, save: Save, target: Path) -> None:
    needed_bytes = sum(save.files.values())
    free_bytes = system.disk.free_bytes(str(target))
    if free_bytes < needed_bytes:
        raise Failure(
            f"the cluster save has {size_text(needed_bytes)}, but only {size_text(free_bytes)} are free in {target}"
        )


def _corrupt_save_failure(directory: Path, target: Path, damages: list[Corrupt]) -> Failure:
    """The corruption was found in the copy, but the message names the file of the save."""
    first_damage = str(damages[0]).replace(f"{target}/", f"{directory}/")
    return Failure(
        f"the cluster save is corrupt in {format_count(len(damages), 'place')}, so nothing was restored: "
        f"{first_damage}. Restore an earlier copy of it"
    )
