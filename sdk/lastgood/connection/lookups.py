"""Looks up host names, so that a slow name server blocks neither other names nor the exit of the process.

A lookup cannot be cancelled, and takes several seconds if a name server is down. An event loop would run it in a small
thread pool, which it waits for when it ends. Here each name has its own daemon thread, and callers wait only briefly.
They then get the previous outcome or `LookupPending`, and find the new outcome when they retry.
"""

import asyncio
import os
import socket
import threading
import time
from concurrent.futures import Future
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Any, Final

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from lastgood.process.forks import fork_lock

LOOKUP_WAIT_S: Final = 0.25  # how long after the start of a lookup its callers wait for it
# How long an outcome can stand in for a slow lookup. Nodes look up each member's names once a minute, to probe them.
OUTCOME_REUSE_S: Final = 120.0

AddressInfo = tuple[Any, ...]
"""An item of the list that `socket.getaddrinfo` returns."""


class LookupFailed(socket.gaierror):
    """Raised if no address is known for a host name. The message contains the name."""

    def __str__(self) -> str:
        return str(self.strerror)


class LookupPending(LookupFailed):
    """Raised if a lookup is still running, which says nothing about the host. The caller should retry."""


@dataclass(frozen=True)
class _Outcome:
    finished_at_s: float
    addresses: list[AddressInfo]
    error: Exception | None = None


class _Lookup:
    """One lookup of a name, which all callers share while it runs."""

    def __init__(self, host: str, previous_outcome: _Outcome | None) -> None:
        self.started_at_s = time.monotonic()
        self.previous_outcome = previous_outcome
        self.outcome: Future[_Outcome] = Future()
        self.outcome.set_running_or_notify_cancel()  # A caller that stops waiting must not cancel it for the others.
        try:
            threading.Thread(target=self._run, args=(host,), name="lastgood-lookup", daemon=True).start()
        except RuntimeError as error:  # The process is at its limit of threads. The next caller tries again.
            self.outcome.set_result(_Outcome(time.monotonic(), [], error))

    def _run(self, host: str) -> None:
        try:
            addresses = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except Exception as error:  # An invalid name raises UnicodeError.
            self.outcome.set_result(_Outcome(time.monotonic(), [], error))
        else:
            self.outcome.set_result(_Outcome(time.monotonic(), addresses))


_latest_lookups: Final[dict[str, _Lookup]] = {}  # by host name

if hasattr(os, "register_at_fork"):  # A forked child does not inherit the threads, so its lookups would never end.
    os.register_at_fork(after_in_child=_latest_lookups.clear)


def _start_or_join_lookup(host: str) -> _Lookup:
    with fork_lock:
        lookup = _latest_lookups.get(host)
        if lookup is None or lookup.outcome.done():
            previous_outcome = None if lookup is None else lookup.outcome.result()
            lookup = _latest_lookups[host] = _Lookup(host, previous_outcome)
        return lookup


async def _wait_for_outcome(host: str, wait_s: float) -> _Outcome:
    lookup = _start_or_join_lookup(host)
    remaining_s = lookup.started_at_s + wait_s - time.monotonic()
    if remaining_s > 0:
        waiter = asyncio.wrap_future(lookup.outcome)
        try:
            await asyncio.wait([waiter], timeout=remaining_s)
        finally:
            waiter.cancel()
    if lookup.outcome.done():
        return lookup.outcome.result()
    previous_outcome = lookup.previous_outcome
    if previous_outcome is not None and time.monotonic() - previous_outcome.finished_at_s < OUTCOME_REUSE_S:
        return previous_outcome
    raise LookupPending(socket.EAI_AGAIN, f"the lookup of {host} has not finished")


async def look_up(host: str, port: int, wait_s: float = LOOKUP_WAIT_S) -> list[AddressInfo]:
    """Returns the TCP addresses of a host name or an IP address. Raises LookupFailed, in particular LookupPending."""
    if _is_ip_address(host):
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    outcome = await _wait_for_outcome(host, wait_s)
    if outcome.error is not None:
        reason = getattr(outcome.error, "strerror", None) or outcome.error
        error_number = getattr(outcome.error, "errno", socket.EAI_NONAME)
        raise LookupFailed(error_number, f"the lookup of {host} failed: {reason}")
    return [(*kind, (ip, port, *ipv6_fields)) for *kind, (ip, _, *ipv6_fields) in outcome.addresses]


def _is_ip_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def is_lookup_pending(error: BaseException) -> bool:
    """Returns whether a request of aiohttp failed only because the lookup of its host is still running."""
    return isinstance(error, aiohttp.ClientConnectorError) and isinstance(error.os_error, LookupPending)


class Resolver(AbstractResolver):
    """Makes an aiohttp connector use `look_up`."""

    def __init__(self, wait_s: float = LOOKUP_WAIT_S) -> None:
        self._wait_s = wait_s

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        numeric_flags = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
        return [
            ResolveResult(
                hostname=host,
                host=socket.getnameinfo(address, numeric_flags)[0],  # includes the scope of a link-local address
                port=port,
                family=address_family,
                proto=protocol,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for address_family, _, protocol, _, address in await look_up(host, port, self._wait_s)
        ]

    async def close(self) -> None:
        """Does nothing, because running lookups belong to the process."""
