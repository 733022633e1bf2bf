"""`lastgood backup verify`: reads every byte of the backups."""

from __future__ import annotations

import sys
from collections import defaultdict
from typing import Any

import click

from lastgood_server.node.pages.digest import root_of_data
from lastgood_server.tools.backups import keys, runs
from lastgood_server.tools.backups.documents import Backup, NoBackup, Packed
from lastgood_server.tools.backups.pack_format import Content
from lastgood_server.tools.backups.packs import Packs
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.backups.verifying import check
from lastgood_server.tools.cli.client import REFUSED
from lastgood_server.tools.cli.output import Output, paced, readable
from lastgood_server.tools.cli.send import CAUGHT
from lastgood_server.tools.streams.format import DamagedStream


class VerifyJob:
    """Executes one `lastgood backup verify` command. Call `check`, and then `print_summary`."""

    def __init__(self, out: Output) -> None:
        self._out = out
        self._documents: list[dict[str, Any]] = []
        self._problems: list[str] = []
        self._is_intact = defaultdict[str, dict[str, bool]](dict)  # by id and space

    async def check(self, repository: Repository, ref: tuple[str, str | None] | None) -> None:
        """Checks the whole repository, the backups of one space, or one backup and its bases.

        Raises NoBackup if there is nothing to check.
        """
        space, backup_id = ref or (None, None)
        selected_backup = await repository.backup(space, backup_id) if space and backup_id else None
        if not isinstance(selected_backup, Packed):
            for name in [space] if space else await repository.spaces():
                await self._check_space(repository, name, selected_backup)
        async for packs in repository.walk_packs():
            await self._check_packs(packs, space, backup_id)
        if ref is None:
            damaged_keys = set()
            async for name, wrong in keys.check(repository):
                self._record_result(None, name, wrong)
                damaged_keys |= {f"{name}/"} if wrong else set()
            async for broken in runs.broken_runs(repository, self._is_intact, damaged_keys):
                self._record_result(*broken)
        if not self._is_intact:
            raise NoBackup(f"{repository.objects.place} has no backup" + (f" of {space}" if space else ""))

    async def _check_space(self, repository: Repository, space: str, selected_backup: Backup | None) -> None:
        backups, damaged = await repository.shelf(space)
        for backup_id, damage in damaged.items() if selected_backup is None else ():
            self._record_result(space, backup_id, damage)
        corrupt_ids = set[str]()
        for backup in backups if selected_backup is None else repository.chain(selected_backup, backups):
            problem: Exception | None = None
            try:
                with paced(self._out, f"verify {backup.space}@{backup.id}") as progress:
                    await check(repository, backup, backups, progress)
                if backup.base in corrupt_ids:
                    raise DamagedStream(f"builds on {backup.base}, which is damaged")
            except CAUGHT as error:
                problem = error
                corrupt_ids.add(backup.id)
            self._record_result(backup.space, backup.id, problem, backup.root)

    async def _check_packs(self, packs: Packs, space: str | None, backup_id: str | None) -> None:
        explained, summary_only = set[object](), self._out.terminal and space is None
        async for index in packs.indexes():
            backups = [
                backup for backup in index.living() if space in (None, backup.space) and backup_id in (None, backup.id)
            ]
            for backup, content in await packs.contents(index, backups):
                problem: object = None
                if not isinstance(content, Content):
                    explained.add(problem := content)
                elif (root := root_of_data(content.data, backup.page_size).hex()) != backup.root:
                    problem = f"its content has root {root}, expected {backup.root}"
                if problem or backup.space not in self._is_intact[backup.id]:  # two clients may have copied it
                    self._record_result(backup.space, backup.id, problem, backup.root, is_brief=summary_only)
            if summary_only:
                self._out.say(f"{packs.prefix}{index.pack}.pack: read {len(backups):,} backups")
        for name, damage in packs.damaged.items():
            is_pack = name.endswith(".pack")
            if damage not in explained and backup_id is None and (is_pack or space is None):
                self._record_result(
                    None, name, damage if is_pack else f"{damage}; this alone does not affect any backup"
                )

    def _record_result(
        self, space: str | None, backup_id: str, problem: object, root: str | None = None, *, is_brief: bool = False
    ) -> None:
        """Reports the result for one backup of a space, or for another object."""
        name, words = backup_id if space is None else f"{space}@{backup_id}", problem and str(problem)
        if self._out.as_json:
            self._documents.append(
                {"space": space, "id": backup_id, "root": root, "ok": words is None, "problem": words}
            )
        self._is_intact[backup_id].setdefault(sys.intern(space or ""), words is None)
        if words is not None:
            self._problems.append(f"{name}: {words}")
        if words or not is_brief:
            self._out.say(f"{name}: {words or f'good, root {root}' if space else words or 'good'}")

    def print_summary(self) -> None:
        """Prints the result. Exits with status 1 if anything is damaged."""
        bad, checked = self._problems, sum(map(len, self._is_intact.values()))
        self._out.document(self._documents, lambda: None)
        if bad:
            broken = sum(backup.startswith("runs/") for backup in bad)
            found = [f"{len(bad) - broken} of {checked - broken} backups are damaged"] if len(bad) > broken else []
            found += [f"{broken} runs cannot be restored"] if broken else []
            click.echo(readable(f"Error: {', '.join(found)}: {bad[0]}"), err=True)
            click.echo("`lastgood backup run … --full` creates intact backups of the cluster's current data", err=True)
            raise SystemExit(REFUSED)
        self._out.say(f"{checked} backups are good")
