"""`lastgood backup verify`: reads every byte of the backups."""

import sys
from collections import defaultdict
from typing import Any

import click

from lastgood_server.node.pages.digest import root_of_data
from lastgood_server.tools.backups import keys, runs
from lastgood_server.tools.backups.documents import Backup, BackupNotFound, PackedBackup
from lastgood_server.tools.backups.pack_format import Content
from lastgood_server.tools.backups.packs import Packs
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.backups.verifying import verify_standalone_backup
from lastgood_server.tools.cli.backups.send import STREAM_ERRORS
from lastgood_server.tools.cli.byte_progress import show_byte_progress
from lastgood_server.tools.cli.client import EXIT_REFUSED
from lastgood_server.tools.cli.output import Output, escape_controls
from lastgood_server.tools.streams.format import DamagedStream


class VerifyJob:
    """Executes one `lastgood backup verify` command. Call `check`, and then `print_summary`."""

    def __init__(self, out: Output) -> None:
        self._out = out
        self._documents: list[dict[str, Any]] = []
        self._problems: list[tuple[str, str]] = []  # the name of each corrupt object, and its problem
        self._is_intact = defaultdict[str, dict[str, bool]](dict)  # by backup ID, then by space

    async def check(self, repository: Repository, ref: tuple[str, str | None] | None) -> None:
        """Checks the whole repository, the backups of one space, or one backup and its bases.

        Raises BackupNotFound if there is nothing to check.
        """
        space, backup_id = ref or (None, None)
        selected_backup = await repository.backup(space, backup_id) if space and backup_id else None
        if not isinstance(selected_backup, PackedBackup):
            for name in [space] if space else await repository.spaces():
                await self._check_space(repository, name, selected_backup)
        async for packs in repository.walk_packs():
            await self._check_packs(packs, space, backup_id)
        if ref is None:
            corrupt_key_backups = set()
            async for name, problem in keys.check(repository):
                self._record_result(None, name, problem)
                if problem:
                    corrupt_key_backups.add(f"{name}/")
            async for broken_run in runs.broken_runs(repository, self._is_intact, corrupt_key_backups):
                self._record_result(*broken_run)
        if not self._is_intact:
            raise BackupNotFound(f"{repository.objects.location} has no backup" + (f" of {space}" if space else ""))

    async def _check_space(self, repository: Repository, space: str, selected_backup: Backup | None) -> None:
        backups, errors_by_id = await repository.list_standalone_backups(space)
        if selected_backup is None:
            for backup_id, metadata_error in errors_by_id.items():
                self._record_result(space, backup_id, metadata_error)
        backups_to_check = backups if selected_backup is None else repository.chain(selected_backup, backups)
        corrupt_ids = set[str]()
        for backup in backups_to_check:
            problem: Exception | None = None
            try:
                with show_byte_progress(self._out, f"verify {backup.space}@{backup.id}") as progress:
                    await verify_standalone_backup(repository, backup, backups, progress)
                if backup.base in corrupt_ids:
                    raise DamagedStream(f"builds on {backup.base}, which is damaged")
            except STREAM_ERRORS as error:
                problem = error
                corrupt_ids.add(backup.id)
            self._record_result(backup.space, backup.id, problem, backup.root)

    async def _check_packs(self, packs: Packs, space: str | None, backup_id: str | None) -> None:
        reported_errors = set[object]()
        summary_only = self._out.terminal and space is None
        async for index in packs.indexes():
            backups = [
                backup
                for backup in index.remaining_backups()
                if space in (None, backup.space) and backup_id in (None, backup.id)
            ]
            for backup, content in await packs.contents(index, backups):
                problem: object = None
                if not isinstance(content, Content):
                    problem = content  # the error that prevented reading it
                    reported_errors.add(problem)
                elif (root := root_of_data(content.data, backup.page_size).hex()) != backup.root:
                    problem = f"its content has root {root}, expected {backup.root}"
                is_duplicate = backup.space in self._is_intact[backup.id]  # two clients may each have copied it
                if problem or not is_duplicate:
                    self._record_result(backup.space, backup.id, problem, backup.root, quiet_if_intact=summary_only)
            if summary_only:
                self._out.say(f"{packs.prefix}{index.pack}.pack: read {len(backups):,} backups")
        for name, error in packs.damaged.items():
            is_pack = name.endswith(".pack")
            is_in_scope = backup_id is None and (is_pack or space is None)
            if error not in reported_errors and is_in_scope:
                self._record_result(None, name, error if is_pack else f"{error}; this alone does not affect any backup")

    def _record_result(
        self,
        space: str | None,
        object_id: str,
        problem: object,
        root: str | None = None,
        *,
        quiet_if_intact: bool = False,
    ) -> None:
        """Records and prints the result for a backup of `space`, or for another object if `space` is None."""
        name = object_id if space is None else f"{space}@{object_id}"
        problem_text = problem and str(problem)
        is_intact = problem_text is None
        if self._out.as_json:
            self._documents.append(
                {"space": space, "id": object_id, "root": root, "ok": is_intact, "problem": problem_text}
            )
        self._is_intact[object_id].setdefault(sys.intern(space or ""), is_intact)
        if not is_intact:
            self._problems.append((name, str(problem_text)))
        if problem_text:
            self._out.say(f"{name}: {problem_text}")
        elif not quiet_if_intact:
            self._out.say(f"{name}: good, root {root}" if space else f"{name}: good")

    def print_summary(self) -> None:
        """Prints the overall result. Exits with status 1 if anything is corrupt."""
        checked_count = sum(map(len, self._is_intact.values()))
        self._out.document(self._documents, lambda: None)
        if self._problems:
            broken_run_count = sum(name.startswith("runs/") for name, _ in self._problems)
            corrupt_backup_count = len(self._problems) - broken_run_count
            findings = []
            if corrupt_backup_count:
                findings.append(f"{corrupt_backup_count} of {checked_count - broken_run_count} backups are damaged")
            if broken_run_count:
                findings.append(f"{broken_run_count} runs cannot be restored")
            click.echo(escape_controls(f"Error: {', '.join(findings)}: {': '.join(self._problems[0])}"), err=True)
            click.echo("`lastgood backup create … --full` creates intact backups of the current data", err=True)
            raise SystemExit(EXIT_REFUSED)
        self._out.say(f"{checked_count} backups are good")
