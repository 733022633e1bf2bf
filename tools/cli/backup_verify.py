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


class Verifying:
    """One verify command: call `check`, then `conclude`."""

    def __init__(self, out: Output) -> None:
        self._out = out
        self._documents: list[dict[str, Any]] = []
        self._bad: list[str] = []
        self._sound = defaultdict[str, dict[str, bool]](dict)  # by id and space

    async def check(self, repository: Repository, ref: tuple[str, str | None] | None) -> None:
        """Checks all, a space, or one backup with those that it builds on. Raises NoBackup."""
        space, identity = ref or (None, None)
        named = await repository.backup(space, identity) if space and identity else None
        if not isinstance(named, Packed):
            for name in [space] if space else await repository.spaces():
                await self._check_space(repository, name, named)
        async for packs in repository.walk_packs():
            await self._check_packs(packs, space, identity)
        if ref is None:
            damaged_keys = set()
            async for name, wrong in keys.check(repository):
                self._tell(None, name, wrong)
                damaged_keys |= {f"{name}/"} if wrong else set()
            async for broken in runs.broken_runs(repository, self._sound, damaged_keys):
                self._tell(*broken)
        if not self._sound:
            raise NoBackup(f"{repository.objects.place} has no backup" + (f" of {space}" if space else ""))

    async def _check_space(self, repository: Repository, space: str, named: Backup | None) -> None:
        backups, damaged = await repository.shelf(space)
        for identity, damage in damaged.items() if named is None else ():
            self._tell(space, identity, damage)
        rotten = set[str]()
        for one in backups if named is None else repository.chain(named, backups):
            problem: Exception | None = None
            try:
                with paced(self._out, f"verify {one.space}@{one.id}") as progress:
                    await check(repository, one, backups, progress)
                if one.base in rotten:
                    raise DamagedStream(f"builds on {one.base}, which is damaged")
            except CAUGHT as error:
                problem = error
                rotten.add(one.id)
            self._tell(one.space, one.id, problem, one.root)

    async def _check_packs(self, packs: Packs, space: str | None, identity: str | None) -> None:
        explained, is_brief = set[object](), self._out.terminal and space is None
        async for index in packs.indexes():
            wanted = [one for one in index.living() if space in (None, one.space) and identity in (None, one.id)]
            for one, content in await packs.contents(index, wanted):
                problem: object = None
                if not isinstance(content, Content):
                    explained.add(problem := content)
                elif (root := root_of_data(content.data, one.page_size).hex()) != one.root:
                    problem = f"its content has root {root}, expected {one.root}"
                if problem or one.space not in self._sound[one.id]:  # two clients may have copied it
                    self._tell(one.space, one.id, problem, one.root, is_brief=is_brief)
            if is_brief:
                self._out.say(f"{packs.prefix}{index.pack}.pack: read {len(wanted):,} backups")
        for name, damage in packs.damaged.items():
            is_pack = name.endswith(".pack")
            if damage not in explained and identity is None and (is_pack or space is None):
                self._tell(None, name, damage if is_pack else f"{damage}; this alone does not affect any backup")

    def _tell(
        self, space: str | None, identity: str, problem: object, root: str | None = None, *, is_brief: bool = False
    ) -> None:
        """Reports the result for one backup of a space, or for another object."""
        name, words = identity if space is None else f"{space}@{identity}", problem and str(problem)
        if self._out.as_json:
            self._documents.append(
                {"space": space, "id": identity, "root": root, "ok": words is None, "problem": words}
            )
        self._sound[identity].setdefault(sys.intern(space or ""), words is None)
        if words is not None:
            self._bad.append(f"{name}: {words}")
        if words or not is_brief:
            self._out.say(f"{name}: {words or f'good, root {root}' if space else words or 'good'}")

    def conclude(self) -> None:
        """Prints the result. Exits with status 1 if anything is damaged."""
        bad, checked = self._bad, sum(map(len, self._sound.values()))
        self._out.document(self._documents, lambda: None)
        if bad:
            broken = sum(one.startswith("runs/") for one in bad)
            found = [f"{len(bad) - broken} of {checked - broken} backups are damaged"] if len(bad) > broken else []
            found += [f"{broken} runs cannot be restored"] if broken else []
            click.echo(readable(f"Error: {', '.join(found)}: {bad[0]}"), err=True)
            click.echo("`lastgood backup run … --full` creates intact backups of the cluster's current data", err=True)
            raise SystemExit(REFUSED)
        self._out.say(f"{checked} backups are good")
