"""Handles the requests that read, list and wait for locks. Waiting never acquires a lock, so it can be cancelled."""

from urllib.parse import urlencode

from msgspec import UNSET, UnsetType

from lastgood.api import answers, requests
from lastgood_server.cluster.answer import Answer, Reply, rfc3339
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.reading.waits import LongPolls, Waiter, WatchTarget
from lastgood_server.node.machine import StateMachine


class LockReads:
    """Serves the reads of locks on any node. Event loop only."""

    def __init__(self, barrier: Barrier, *, machine: StateMachine) -> None:
        self._barrier = barrier
        self._machine = machine
        self._locks = machine.lock_reader
        self.waits = LongPolls(barrier, "locks", self._has_changed, self._build_response)
        machine.set_lock_listener(self.waits.notify_changed)

    def get_lock(self, args: requests.GetLock, reply: Reply) -> Waiter | None:
        target = WatchTarget(args.name, exact=True)
        if args.index is not None:
            return self.waits.wait(target, args.index, args.wait, args.consistency, reply)
        self._barrier.run(args.consistency, lambda: reply(self._build_response(target, 0)), reply)
        return None

    def list_locks(self, args: requests.ListLocks, reply: Reply) -> None:
        def read_page() -> None:
            names = self._locks.names_after(args.after or "", args.prefix, args.limit + 1)
            page = [_lock_body(self._machine, name) for name in names[: args.limit]]
            reply(Answer(200, page, next=urlencode({"after": page[-1].name}) if len(names) > args.limit else None))

        self._barrier.run(args.consistency, read_page, reply)

    def _has_changed(self, target: WatchTarget, token: int) -> bool:
        return self._locks.token_of(target.name_or_prefix) != token

    def _build_response(self, target: WatchTarget, _token: int) -> Answer:
        return Answer(200, _lock_body(self._machine, target.name_or_prefix))


def held_lock_body(machine: StateMachine, name: str) -> answers.LockInfo | UnsetType:
    return _lock_body(machine, name) if machine.lock_reader.find(name) else UNSET


def _lock_body(machine: StateMachine, name: str) -> answers.LockInfo:
    if (lock_and_lease := machine.lock_reader.find(name)) is None:
        return answers.LockInfo(name, machine.lock_reader.token_of(name))
    lock, lease = lock_and_lease
    if (author := lease.author) is None:
        return answers.LockInfo(name, lock.token, rfc3339(lock.since_ms))
    return answers.LockInfo(name, lock.token, rfc3339(lock.since_ms), author.program, author.address, author.token)
