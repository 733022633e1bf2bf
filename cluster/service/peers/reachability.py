"""Reachability: each node tells all others to whom it has a Raft connection, and which addresses don't answer it.

One connection, dialled by either side, keeps a member ready. So nothing else would show that one of its addresses is
wrong, or that two followers can't reach each other, until the day when that is needed.

The same note says whether the node has the full history. Releases before 0.7.0 ignore that field.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from lastgood.answers import HistoryStatus
from lastgood.connection.endpoints import origin_of
from lastgood_server.cluster.config import Peer, split_address
from lastgood_server.cluster.consensus.seams import Message
from lastgood_server.cluster.security.tls import NodeTls, node_names
from lastgood_server.cluster.telemetry.logs import get_log

if TYPE_CHECKING:
    from lastgood_server.cluster.consensus.address_book import AddressBook
    from lastgood_server.cluster.consensus.replica import Replica

LOOK_S: Final = 0.5
FAILURES_MIN: Final = 2  # a node that starts has its Raft connections before it listens at all addresses
FAILING_AGAIN_S: Final = 2.0
SOUND_AGAIN_S: Final = 60.0
KNOCK_S: Final = 3.0
HANG_UP_S: Final = 0.1  # a proxy that has nothing behind it accepts a connection, and closes it

Knock = Callable[[str, str, int, ssl.SSLContext | None], Awaitable[str | None]]
"""(member, host, port, TLS) -> why that member does not answer there; None if it does."""

log = get_log("cluster.members")


async def knock(member: str, host: str, port: int, tls: ssl.SSLContext | None) -> str | None:
    """Connects, and sends nothing. See `Knock`."""
    try:
        async with asyncio.timeout(KNOCK_S):
            reader, writer = await asyncio.open_connection(host, port, ssl=tls)
    except TimeoutError:
        return f"timed out after {KNOCK_S:g} s"
    except (socket.gaierror, UnicodeError):
        return "unknown name"
    except ssl.SSLError as error:
        return f"TLS: {error.reason or error}"
    except OSError as error:
        return os.strerror(error.errno) if error.errno else str(error) or type(error).__name__
    try:
        if tls is not None and member not in node_names(writer.get_extra_info("peercert") or {}):
            return "the certificate there names another node"
        with suppress(ConnectionError, ssl.SSLError):
            async with asyncio.timeout(HANG_UP_S):
                await reader.read(1)
        return "the connection is closed immediately"
    except OSError:  # above all TimeoutError: it waits for a request
        return None
    finally:
        writer.close()


class Reachability:
    """Connections and addresses, as this node and the others have found them. Loop thread only."""

    def __init__(self, replica: Replica, addresses: AddressBook, tls: NodeTls | None) -> None:
        self._replica, self._addresses, self._tls = replica, addresses, tls
        self._told: dict[str, Message] = {}  # the last note of each connected member
        self._faults: dict[str, list[str]] = {}  # of each connected member, as this node has found them
        self._due_s: dict[Peer, float] = {}  # when to try these addresses again
        self._failures: dict[Peer, int] = {}
        self.own_history: Callable[[], HistoryStatus | None] = lambda: None
        self._told_history: HistoryStatus | None = None

    # ------------------------------------------------------------ answers

    def are_linked(self, one: str, other: str) -> bool:
        """False if either of these two other members says that it has no connection to the other. Older releases say
        nothing."""
        return all(a not in self._told or b in self._told[a]["links"] for a, b in ((one, other), (other, one)))

    def unanswered(self, member: str) -> list[str]:
        """Addresses of a member that don't answer other members, in words."""
        askers: dict[str, list[str]] = {}
        for asker, note in sorted({**self._told, self._replica.config.node_id: self._note()}.items()):
            for name, fault in note["faults"]:
                if name == member:
                    askers.setdefault(fault, []).append(asker)
        return [f"{fault}, tried by {', '.join(names)}" for fault, names in askers.items()]

    def history_of(self, member: str) -> HistoryStatus | None:
        """What a member has last said of its history. None if it is not connected or runs an older release."""
        return (
            self.own_history() if member == self._replica.config.node_id else self._told.get(member, {}).get("history")
        )

    # ------------------------------------------------------------ notes

    async def report_history(self) -> None:
        """Tells the other members whenever the status of this node's history changes, until cancelled."""
        while True:
            await asyncio.sleep(LOOK_S)
            if self.own_history() != self._told_history:
                self._tell()

    def on_note(self, peer: str, note: Message) -> None:
        self._told[peer] = note

    def on_link(self, peer: str) -> None:
        """Forgets what is known of a member whose connection has begun or ended."""
        self._told.pop(peer, None)
        self._faults.pop(peer, None)
        self._due_s = {place: due_s for place, due_s in self._due_s.items() if place.id != peer}
        self._failures = {place: count for place, count in self._failures.items() if place.id != peer}
        self._tell()

    def _note(self) -> Message:
        faults = [[name, fault] for name, found in sorted(self._faults.items()) for fault in found]
        return {"type": "links", "links": self._replica.linked, "faults": faults, "history": self.own_history()}

    def _tell(self) -> None:
        note = self._note()
        self._told_history = note["history"]
        for peer in note["links"]:
            self._replica.send_note(peer, note)

    # ------------------------------------------------------------ trying addresses

    async def run(self, knock: Knock) -> None:
        """Tries the addresses of connected members, until cancelled: those that are new, and all from time to time."""
        while True:
            await asyncio.sleep(LOOK_S)
            places = [place for place in self._addresses.others if place.id in self._replica.linked]
            self._due_s = {place: self._due_s.get(place, 0.0) for place in places}
            self._failures = {place: self._failures.get(place, 0) for place in places}
            due = [place for place in places if self._due_s[place] <= self._replica.now()]
            await asyncio.gather(*(self._try(place, knock) for place in due))

    async def _try(self, place: Peer, knock: Knock) -> None:
        kinds = ("raft", "bulk", "http")
        reasons = await asyncio.gather(*(self._why_not(place, kind, knock) for kind in kinds))
        if place not in self._failures:  # its connection has ended meanwhile
            return
        faults = [
            f"its {kind} address {getattr(place, kind)} does not answer ({reason})"
            for kind, reason in zip(kinds, reasons, strict=True)
            if reason is not None
        ]
        failures = self._failures[place] = self._failures[place] + 1 if faults else 0
        if 0 < failures < FAILURES_MIN:
            return
        self._due_s[place] = self._replica.now() + (FAILING_AGAIN_S if faults else SOUND_AGAIN_S)
        if faults != self._faults.get(place.id, []):
            self._faults[place.id] = faults
            if faults:
                log.warning("member.unanswered", id=place.id, reason="; ".join(faults))
            self._tell()

    async def _why_not(self, place: Peer, kind: str, knock: Knock) -> str | None:
        tls = self._tls
        if kind != "http":
            address = split_address(getattr(place, kind), name=kind)
            return await knock(place.id, *address, None if tls is None else tls.between_client)
        try:
            _, host, port = origin_of(place.http)
        except ValueError as error:
            return str(error)
        return await knock(place.id, host or "", port or 0, None if tls is None else tls.http_client)
