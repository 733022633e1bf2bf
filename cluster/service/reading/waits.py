"""Long polls: clients ask for keys or spaces, and are answered when one of them changes. Clients with the same question
share one answer.

Apply reports the names that changed. Clients that wait for one of them are answered a few in each tick of the loop,
because consensus needs the loop too. Changes are not queued: a slow client gets the newest state.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Collection
from functools import partial
from math import inf
from typing import Final, NamedTuple

from lastgood_server.cluster.answer import Answer, ProblemError, Reply, parse_wait_ms, problem
from lastgood_server.cluster.service.reading.barrier import Barrier

WAITS_MAX: Final = 10_000
NAMES_LOOKED_AT: Final = 1_000  # of one change; if it has more, all clients are answered
ANSWERS_A_TICK: Final = 64  # each answer takes about 0.1 ms
UNKNOWN: Final = -1  # an index before all others

Waiter = asyncio.Future[Answer]


class Question(NamedTuple):
    """Subject of a long poll: the name `text` if `exact`, else all names that begin with `text`."""

    text: str
    exact: bool
    with_values: bool = True  # of keys, which a client may not need


class Waits:
    """Clients that wait for changes of `what`, for example "keys". `has_changed(question, index)`: whether any of these
    names has changed since `index`. `answer(question, index)` makes the answer. `newest()`: the highest index that this
    cluster has given out, if a higher one must count as unknown."""

    def __init__(
        self,
        barrier: Barrier,
        what: str,
        has_changed: Callable[[Question, int], bool],
        answer: Callable[[Question, int], Answer],
        newest: Callable[[], float] = lambda: inf,
    ) -> None:
        self._barrier = barrier
        self._what = what
        self._has_changed = has_changed
        self._answer = answer
        self._newest = newest
        self._waiting: dict[Question, dict[Waiter, int]] = {}  # question -> client -> the index that it knows
        self._lengths: Counter[int] = Counter()  # lengths of the prefixes in use
        self._changed: dict[Question, None] = {}  # to be answered in the next tick
        self._answers: deque[tuple[Waiter, Answer]] = deque()  # to be sent, a few in each tick
        self._open = 0  # waiting clients
        self._ended = False

    def wait(self, question: Question, index: int, wait: str, consistency: str, reply: Reply) -> Waiter | None:
        """Replies after a change that is newer than entry `index`, or after `wait` with the present state. To cancel
        the wait, cancel the future. Returns None if it was refused. Uses no task, because thousands may wait."""
        if self._open >= WAITS_MAX:
            reply(
                problem(
                    "rate_limited", f"{self._open} requests are waiting for {self._what}, which is this node's limit"
                )
            )
            return None
        loop = asyncio.get_running_loop()
        waiter: Waiter = loop.create_future()
        answer_once = partial(_answer_once, waiter)

        def check(*, last: bool = False) -> None:
            if (
                consistency != "stale" and index > self._newest()
            ):  # of another history; for a stale read, of a later one
                answer_once(self._answer(question, UNKNOWN))
            elif last or self._ended or self._has_changed(question, index):
                answer_once(self._answer(question, index))
            elif not waiter.done():
                self._join(question, waiter, index)

        def done(answered: Waiter) -> None:
            end.cancel()
            self._open -= 1
            self._leave(question, waiter)
            if not answered.cancelled():
                reply(answered.result())

        self._open += 1
        end = loop.call_later(
            parse_wait_ms(wait) / 1000, self._barrier.run, "stale", partial(check, last=True), answer_once
        )
        waiter.add_done_callback(done)
        self._barrier.run(consistency, check, answer_once)
        return waiter

    def _join(self, question: Question, waiter: Waiter, index: int) -> None:
        if question not in self._waiting:
            self._waiting[question] = {}
            if not question.exact:
                self._lengths[len(question.text)] += 1
        self._waiting[question][waiter] = index

    def _leave(self, question: Question, waiter: Waiter) -> None:
        same = self._waiting.get(question)
        if same is not None:
            same.pop(waiter, None)
            if not same:
                self._forget(question)

    def _forget(self, question: Question) -> dict[Waiter, int]:
        if not question.exact:
            self._lengths[len(question.text)] -= 1
            self._lengths += Counter()  # removes those that are 0
        return self._waiting.pop(question)

    def changed(self, names: Collection[str] | None) -> None:
        """Answers clients that wait for these names, in the next tick. None: anything may have changed."""
        if not self._waiting:
            return
        if not self._changed:
            asyncio.get_running_loop().call_soon(self._barrier.run, "stale", self._answer_changed, lambda refused: None)
        if names is None or len(names) > NAMES_LOOKED_AT:
            self._changed.update(dict.fromkeys(self._waiting))
            return
        for name in names:
            texts = [(name, True), *((name[:length], False) for length in self._lengths if length <= len(name))]
            for text, exact in texts:
                for with_values in (True, False):
                    question = Question(text, exact, with_values)
                    if question in self._waiting:
                        self._changed[question] = None

    def _answer_changed(self) -> None:
        due, self._changed = self._changed, {}
        for question in due:
            if question in self._waiting:
                waiters = self._forget(question)
                try:
                    answer = self._answer(question, min(waiters.values()))
                except ProblemError as refused:
                    answer = refused.answer
                self._answers.extend((waiter, answer) for waiter in waiters)
        self._send()

    def _send(self) -> None:
        """Sends answers, a few in each tick."""
        for _ in range(min(ANSWERS_A_TICK, len(self._answers))):
            waiter, answer = self._answers.popleft()
            _answer_once(waiter, answer)
        if self._answers:
            asyncio.get_running_loop().call_soon(self._send)

    def end(self) -> None:
        """Answers all waiting clients with the present state, because the node stops."""
        self._ended = True
        self.changed(None)


def _answer_once(waiter: Waiter, answer: Answer) -> None:
    if not waiter.done():
        waiter.set_result(answer)
