"""Implements long polls, in which a client waits until one of the keys, spaces or locks that it watches changes.

A poll first passes the read barrier, and completes immediately if its target has already changed. Otherwise it waits
until apply reports a matching name, the poll times out, or the node stops. Each poll gets at most one response.

Clients with the same target share one response. Only a few responses are sent in each iteration of the event loop,
because consensus needs the loop too. Changes are not queued: a slow client gets the newest state.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Collection
from functools import partial
from math import inf
from typing import Final, NamedTuple

from lastgood_server.cluster.answer import Answer, ProblemError, Reply, parse_wait_ms, problem
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.replies import log_callback_failure

WAITS_MAX: Final = 10_000
MATCHED_NAMES_MAX: Final = 1_000  # if one change affects more names, all clients get a response
RESPONSES_PER_TICK: Final = 64  # each response takes about 0.1 ms
WAKE_UP_RETRY_S: Final = 0.1
UNKNOWN_INDEX: Final = -1  # precedes every real index

Waiter = asyncio.Future[Answer]


class WatchTarget(NamedTuple):
    """What a long poll watches: one name if `exact` is set, and otherwise all names with a prefix."""

    name_or_prefix: str
    exact: bool
    with_values: bool = True  # whether the response includes the values of keys


class LongPolls:
    """Manages the long polls for one `subject`, which is "keys", "spaces" or "locks".

    `has_changed` and `build_response` receive the target and the index that the client last saw. `newest_index` returns
    the highest index that this cluster has issued, and a higher index from a client is treated as unknown.
    """

    def __init__(
        self,
        barrier: Barrier,
        subject: str,
        has_changed: Callable[[WatchTarget, int], bool],
        build_response: Callable[[WatchTarget, int], Answer],
        newest_index: Callable[[], float] = lambda: inf,
    ) -> None:
        self._barrier = barrier
        self._subject = subject
        self._has_changed = has_changed
        self._build_response = build_response
        self._newest_index = newest_index
        self._waiters: dict[WatchTarget, dict[Waiter, int]] = {}  # each with the index that its client last saw
        self._prefix_lengths: Counter[int] = Counter()  # the number of watched prefixes of each length
        self._changed_targets: dict[WatchTarget, None] = {}  # an ordered set, handled in the next iteration of the loop
        self._is_wake_up_scheduled = False  # `_respond_to_changes` will be called, unless the barrier refuses it
        self._unsent_responses: deque[tuple[Waiter, Answer]] = deque()
        self._open_count = 0
        self._is_stopping = False

    def wait(self, target: WatchTarget, index: int, timeout: str, consistency: str, reply: Reply) -> Waiter | None:
        """Replies with the current state as soon as the target has changed after `index`, or when `timeout` expires.

        Returns a future with which the caller can cancel the poll, or None if there are too many polls. No task is
        created, because thousands of clients may be waiting.
        """
        if self._open_count >= WAITS_MAX:
            reply(
                problem(
                    "rate_limited",
                    f"{self._open_count} requests are waiting for {self._subject}, which is this node's limit",
                )
            )
            return None
        loop = asyncio.get_running_loop()
        waiter: Waiter = loop.create_future()
        respond_once = partial(_respond_once, waiter)

        def check(*, timed_out: bool = False) -> None:
            # In a stale read, a higher index may only mean that this node is lagging.
            is_from_other_history = consistency != "stale" and index > self._newest_index()
            if is_from_other_history:
                respond_once(self._build_response(target, UNKNOWN_INDEX))
            elif timed_out or self._is_stopping or self._has_changed(target, index):
                respond_once(self._build_response(target, index))
            elif not waiter.done():
                self._add_waiter(target, waiter, index)

        def on_done(completed_waiter: Waiter) -> None:
            timer.cancel()
            self._open_count -= 1
            self._remove_waiter(target, waiter)
            if not completed_waiter.cancelled():
                reply(completed_waiter.result())

        self._open_count += 1
        timeout_s = parse_wait_ms(timeout) / 1000
        timer = loop.call_later(timeout_s, self._barrier.run, "stale", partial(check, timed_out=True), respond_once)
        waiter.add_done_callback(on_done)
        self._barrier.run(consistency, check, respond_once)
        return waiter

    def _add_waiter(self, target: WatchTarget, waiter: Waiter, index: int) -> None:
        if target not in self._waiters:
            self._waiters[target] = {}
            if not target.exact:
                self._prefix_lengths[len(target.name_or_prefix)] += 1
        self._waiters[target][waiter] = index

    def _remove_waiter(self, target: WatchTarget, waiter: Waiter) -> None:
        target_waiters = self._waiters.get(target)
        if target_waiters is not None:
            target_waiters.pop(waiter, None)
            if not target_waiters:
                self._remove_target(target)

    def _remove_target(self, target: WatchTarget) -> dict[Waiter, int]:
        if not target.exact:
            self._prefix_lengths[len(target.name_or_prefix)] -= 1
            self._prefix_lengths += Counter()  # removes the entries whose count is zero
        return self._waiters.pop(target)

    def notify_changed(self, names: Collection[str] | None) -> None:
        """Schedules responses to the clients that watch these names. None means that anything may have changed."""
        if not self._waiters:
            return
        if not self._is_wake_up_scheduled:
            self._is_wake_up_scheduled = True
            asyncio.get_running_loop().call_soon(
                self._barrier.run, "stale", self._respond_to_changes, self._on_wake_up_refused
            )
        if names is None or len(names) > MATCHED_NAMES_MAX:
            self._changed_targets.update(dict.fromkeys(self._waiters))
            return
        for name in names:
            prefixes = [(name[:length], False) for length in self._prefix_lengths if length <= len(name)]
            for text, exact in [(name, True), *prefixes]:
                for with_values in (True, False):
                    target = WatchTarget(text, exact, with_values)
                    if target in self._waiters:
                        self._changed_targets[target] = None

    def _on_wake_up_refused(self, refusal: Answer) -> None:
        """Tries again later, because this node cannot serve reads now and no further change may follow."""
        self._is_wake_up_scheduled = False
        asyncio.get_running_loop().call_later(WAKE_UP_RETRY_S, self.notify_changed, ())

    def _respond_to_changes(self) -> None:
        self._is_wake_up_scheduled = False
        changed_targets = self._changed_targets
        self._changed_targets = {}
        for target in changed_targets:
            if target in self._waiters:
                waiters = self._remove_target(target)
                try:
                    response = self._build_response(target, min(waiters.values()))
                except ProblemError as error:
                    response = error.answer
                except Exception as error:
                    log_callback_failure(error)
                    response = problem("internal", "the read failed; see the node's log")
                self._unsent_responses.extend((waiter, response) for waiter in waiters)
        self._send_responses()

    def _send_responses(self) -> None:
        """Sends a few responses, and leaves the rest for the next iteration of the event loop."""
        for _ in range(min(RESPONSES_PER_TICK, len(self._unsent_responses))):
            waiter, response = self._unsent_responses.popleft()
            _respond_once(waiter, response)
        if self._unsent_responses:
            asyncio.get_running_loop().call_soon(self._send_responses)

    def end(self) -> None:
        """Responds to all waiting clients with the current state, because the node is stopping."""
        self._is_stopping = True
        self.notify_changed(None)


def _respond_once(waiter: Waiter, response: Answer) -> None:
    if not waiter.done():
        waiter.set_result(response)
