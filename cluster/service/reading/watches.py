"""Answers `WatchSpaces`: a client waits until spaces change, and gets the newest version of each."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterator
from typing import Final

from lastgood import requests
from lastgood.answers import SpacesWatched, SpaceVersion
from lastgood_server.cluster.answer import Answer, Reply
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.reading.waits import Question, Waiter, Waits
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.machine import StateMachine

CHANGES_KEPT: Final = 16_384  # names of spaces, each with its last change
NAMED_MAX: Final = 1_000  # spaces in one answer


class Watches:
    """Index of the last change of each space, in memory, from the first request on. If a client asks for older changes,
    the answer names no spaces, and the client must read all of its spaces once."""

    def __init__(self, barrier: Barrier, *, machine: StateMachine) -> None:
        self._machine = machine
        self._barrier = barrier
        self._changes: OrderedDict[str, int] = OrderedDict()  # name -> index of its last change, newest last
        self._complete_from: int | None = None  # all changes after that index are known
        self.waits = Waits(barrier, "spaces", self._has_changed, self._answer, machine.of_cluster.watch_index)

    def watch_spaces(self, args: requests.WatchSpaces, reply: Reply) -> Waiter | None:
        if self._complete_from is None:
            self._machine.on_spaces(self._changed)
            self._complete_from = self._machine.of_cluster.watch_index()
        exact = args.space is not None
        question = Question((args.space if exact else args.prefix) or "", exact)
        if args.index is not None:
            return self.waits.wait(question, args.index, args.wait, args.consistency, reply)
        self._barrier.run(args.consistency, lambda: reply(self._answer(question, None)), reply)
        return None

    def _changed(self, names: Collection[str] | None) -> None:
        index = self._machine.of_cluster.watch_index()
        if names is None or len(names) > CHANGES_KEPT:
            self._changes.clear()
            self._complete_from = index
        else:
            for name in names:
                self._changes[name] = index
                self._changes.move_to_end(name)
            while len(self._changes) > CHANGES_KEPT:
                self._complete_from = self._changes.popitem(last=False)[1]
        self.waits.changed(names)

    def _since(self, question: Question, index: int) -> Iterator[str]:
        """Names of spaces that match the question and have changed after `index`, newest first."""
        for name in reversed(self._changes):
            if self._changes[name] <= index:
                return
            if name == question.text if question.exact else name.startswith(question.text):
                yield name

    def _has_all_since(self, index: int | None) -> bool:
        return index is not None and index >= (self._complete_from or 0)

    def _has_changed(self, question: Question, index: int) -> bool:
        return not self._has_all_since(index) or next(self._since(question, index), None) is not None

    def _answer(self, question: Question, index: int | None) -> Answer:
        """Versions of the spaces that have changed after `index`; None instead of them if that is not known, or
        they are too many."""
        names: list[str] | None = None
        if index is not None and self._has_all_since(index):
            names = list(self._since(question, index))
        elif question.exact:
            names = [question.text]
        spaces = None if names is None or len(names) > NAMED_MAX else [self._version(name) for name in names]
        return Answer(200, SpacesWatched(self._machine.of_cluster.watch_index(), spaces))

    def _version(self, name: str) -> SpaceVersion:
        found = self._machine.space(name)
        if isinstance(found, Refusal):
            return SpaceVersion(name, 0, 0, 0, "deleted")
        return SpaceVersion(name, found.uid, found.epoch, found.lvc, found.state)
