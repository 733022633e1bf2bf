"""Handles the requests that acquire, hold and release locks, on the leader. holders.py detects lost holders."""

from msgspec import UNSET
from msgspec.structs import astuple

from lastgood.api import answers, requests
from lastgood_server.cluster.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.log_operations import build_log_op
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.writing.holders import HolderMonitor
from lastgood_server.cluster.service.writing.writes import WriteHandlers
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.results import HolderRecord
from lastgood_server.node.machine import StateMachine

log = get_log("cluster.locks")


class LockHandlers:
    """Each successful acquisition or heartbeat promises the holder `lost_s` from when it sent that request."""

    def __init__(
        self,
        barrier: Barrier,
        writes: WriteHandlers,
        *,
        holders: HolderMonitor,
        machine: StateMachine,
        replica: Replica,
    ) -> None:
        self._barrier = barrier
        self._writes = writes
        self._holders = holders
        self._locks = machine.lock_reader
        self._replica = replica

    def acquire_lock(self, args: requests.AcquireLock, reply: Reply) -> None:
        """Leaves the decision to apply, because an earlier attempt of this request may still be committed."""
        holder = HolderRecord(args.holder.id, round(args.holder.lost_s * 1000))
        operation = build_log_op(ops.AcquireLockOp, args, holder=holder)
        # The lock must not join a lease that ends a moment later.
        if (lease_id := self._locks.lease_id_of(holder)) is not None:
            if self._holders.is_ending(lease_id):
                operation.lost_lease = lease_id
            else:
                self._holders.record_heartbeat(lease_id, lambda: None, self._replica.now())
        self._writes.submit(operation, lambda done: Answer(200, answers.LockAcquired(done.token, done.lease)), reply)

    def release_lock(self, args: requests.ReleaseLock, reply: Reply) -> None:
        def build_response(_result: object) -> Answer:
            if args.token is None:
                token_name, program, address = astuple(args.author) if args.author else (None,) * 3
                log.info("lock.broken", lock=args.name, by=token_name, program=program, address=address)
            return Answer(204, None)

        self._writes.submit(build_log_op(ops.ReleaseLockOp, args), build_response, reply)

    def hold_lock(self, args: requests.HoldLock, reply: Reply) -> None:
        def accept_heartbeat() -> None:
            lease, tokens = self._locks.find_lease(args.lease) or (None, {})
            if lease is None or lease.holder.id != args.holder or self._holders.is_ending(lease.id):
                detail = f"lease {args.lease} of holder {args.holder!r} has ended, so its locks are lost"
                raise ProblemError("not_found", detail, lease=args.lease)
            listed_tokens = UNSET if args.broken == lease.broken_count else dict(tokens)
            response = Answer(200, answers.LeaseState(len(tokens), lease.broken_count, listed_tokens))
            self._holders.record_heartbeat(lease.id, lambda: reply(response), self._replica.now())

        self._barrier.run("linearizable", accept_heartbeat, reply)
