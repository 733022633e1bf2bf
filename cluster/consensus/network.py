"""Connections to the other members, one for each pair: dialling, hellos, epochs, redialling."""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from itertools import count
from typing import TYPE_CHECKING, Final

from lastgood import linux
from lastgood_server.cluster.consensus.frames import (
    BRIEF,
    MESSAGE_BYTES_MAX,
    MESSAGE_PARTS_MAX,
    PING_FRAME,
    PROTOCOL_VERSION,
    BadFrame,
    EntryEncoder,
    FrameReader,
    Hello,
    RaftFrameKind,
    brief_ack,
    brief_append,
    brief_ping,
    decode_hello,
    decode_message,
    decode_not_a_member,
    encode_hello,
    encode_message,
    encode_not_a_member,
    frame_head,
    into_frames,
    read_ack,
    read_append,
    read_ping,
    whole,
)
from lastgood_server.cluster.consensus.seams import Addressee, Message
from lastgood_server.cluster.security.tls import Listener, listen_on, node_names
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.node.log.levels import CLUSTER_LINEAGE
from lastgood_server.node.log.members import Configuration, MemberRecord

if TYPE_CHECKING:
    from lastgood_server.cluster.consensus.membership import Membership
    from lastgood_server.cluster.consensus.replica import Replica, ReplicaConfig


# ------------------------------------------------------------------
# Connections: dialling, greeting, replacing.

log = get_log("cluster.consensus")

CONNECT_S: Final = 1.0  # time for a connection, and again for its hello
REDIAL_S: Final = 0.2  # longest pause between two attempts
# The same for the member with the smaller id. Both dial, because perhaps only one knows the other, or can reach it. A
# node with an empty disk must be called within `founding_wait_ms`.
KNOCK_S: Final = 0.5
STEADY_S: Final = 1.0  # after a connection that lasted this long, the next attempt follows quickly
WATCH_S: Final = 0.05
OPENING_MAX: Final = 64  # connections without a hello; a further one replaces the oldest
HELLO_LEAST_S: Final = 0.1  # minimum that every connection has for its hello, however many there are
HOSTS_S: Final = 60.0  # for which the IP addresses in a hello are tried; twice the usual time to live in Kubernetes

Address = tuple[str, int]


def address_of(text: str) -> Address | None:
    """Parses `host:port` or `[v6]:port`. Returns None for anything else."""
    host, _, port = text.rpartition(":")
    if not host or not port.isdecimal() or not port.isascii() or not 0 < int(port) < 65_536:
        return None
    return host.strip("[]"), int(port)


def _ip_of(host: str) -> str | None:
    """Returns an IP address in its plain form; None for a name."""
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return str(getattr(address, "ipv4_mapped", None) or address)


def addresses_of(own: Mapping[str, Address], contacts: Mapping[str, MemberRecord | None]) -> dict[str, list[Address]]:
    """Addresses to dial in turn. For initial members that of this node's own file counts. For later ones both that of
    the log and that of the file: if they have all moved, there is no majority that could change the log.

    Members without any address are left out: they have to dial this node.
    """
    found: dict[str, list[Address]] = {}
    for name, member in contacts.items():
        logged = address_of(member.raft) if member is not None else None
        known = own.get(name)
        both = [known or logged] if member is None or not member.since else [logged, known]
        if addresses := [address for address in dict.fromkeys(both) if address is not None]:
            found[name] = addresses
    return found


class RaftNetwork:
    """Connections of this node, on one event loop. Either member of a pair dials; if both succeed, the connection that
    the greater id has dialled stays."""

    def __init__(
        self,
        config: ReplicaConfig,
        events: Replica,
        *,
        now: Callable[[], float],
        random: Callable[[], float],
        members: Membership,
    ) -> None:
        self._config, self._events = config, events
        self._now, self._random, self._members = now, random, members
        self._addresses = {peer: [address] for peer, address in config.peers.items()}
        self._dialling: dict[str, asyncio.Task[None]] = {}
        self._encoder = EntryEncoder()
        self._links: dict[str, PeerSession] = {}  # peer -> its present connection, after the hello
        self._opening: dict[PeerSession, None] = {}  # connections without a hello, oldest first
        self._heard: dict[str, tuple[str, int]] = {}  # peer -> (run, epoch) of its newest connection
        self._cid = 0
        self._epoch = 0
        self._server: Listener | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._complained: dict[str, list[str]] = {}  # the last reasons, one for each address
        self.error: str | None = None  # the last unexpected one while a link was set up, until a link comes up
        self._closing = False
        # A closed connection starts an election at once, so it must outlast the times that the settings allow.
        self._dead_s = max(DEAD_S, config.election_max_s, config.fallback_s)
        self._run = config.run or f"{int(random() * 2**64):016x}"

    # ---------------------------------------------------------------- life
    async def start(self) -> None:
        """Starts listening and dialling. Raises OSError when the address can't be bound."""
        loop = asyncio.get_running_loop()
        host, port = self._config.listen
        self._server = await listen_on(
            lambda: PeerSession(self, self._encoder, self._now, None),
            host,
            port,
            tls=self._config.server_tls,
            handshake_s=CONNECT_S,
            greeting_max=OPENING_MAX,
        )
        self._tasks.append(loop.create_task(self._watch()))
        for peer in self._addresses:
            self._dial(peer)

    async def stop(self) -> None:
        """Closes all connections. Their last events are still delivered."""
        self._closing = True
        tasks = [*self._tasks, *self._dialling.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._server is not None:
            self._server.close()
        for link in [*self._links.values(), *self._opening]:
            link.close("this node stops")
        await asyncio.sleep(0)
        if self._server is not None:
            await self._server.wait_closed()

    @property
    def port(self) -> int:
        """Port that is really bound."""
        if self._server is None:
            return self._config.listen[1]
        bound: int = self._server.sockets[0].getsockname()[1]
        return bound

    # ---------------------------------------------------------------- contacts
    def set_contacts(self, addresses: Mapping[str, list[Address]]) -> None:
        """Sets the members with which connections are kept; others are closed. Dials again where an address has
        changed."""
        before, self._addresses = self._addresses, dict(addresses)
        if self._closing or not self._tasks:
            return
        for peer in [peer for peer in before if before[peer] != addresses.get(peer)]:
            task = self._dialling.pop(peer, None)
            if task is not None:
                task.cancel()
        for peer in addresses:
            self._dial(peer)
        told = self._members.configuration
        for peer, link in list(self._links.items()):
            if peer not in addresses and not self._members.admits(peer, "", None) and told is not None:
                link.turn_away(told)

    def _dial(self, peer: str) -> None:
        if peer not in self._dialling:
            self._dialling[peer] = asyncio.get_running_loop().create_task(self._keep_dialling(peer))

    # ---------------------------------------------------------------- use
    def send(self, peer: str, cid: int, message: Message) -> None:
        """Sends `message` on connection `cid`, if it still exists."""
        link = self._links.get(peer)
        if link is not None and link.cid == cid:
            link.send(message)

    def send_to_all(self, to: Sequence[Addressee], message: Message) -> None:
        """Sends one append to several followers, encoded once if possible, and adds the sequence number of each."""
        brief = brief_append(message)
        for peer, cid, seq in to:
            link = self._links.get(peer)
            if link is not None and link.cid == cid:
                if brief is not None and link.takes_brief:
                    link.write(brief.frame(seq))
                else:
                    link.send(message | {"seq": seq})

    def hang_up(self, peer: str, cid: int, reason: str) -> None:
        """Closes connection `cid`, if it still exists. The members dial again."""
        link = self._links.get(peer)
        if link is not None and link.cid == cid:
            link.close(reason)

    def heard_at(self, peer: str) -> float | None:
        """Time of the last byte from this peer; None without a connection."""
        link = self._links.get(peer)
        return None if link is None else link.heard_at

    def silent_s(self, peer: str | None) -> float | None:
        """Seconds since the last byte from this peer; None without a connection."""
        heard_at = self.heard_at(peer or "")
        return None if heard_at is None else self._now() - heard_at

    def run_of(self, peer: str) -> str | None:
        """Random id of this peer's running process, which it tells only to members; None if it has never connected."""
        return self._heard.get(peer, (None, 0))[0]

    def complaint(self, peer: str) -> str | None:
        """Reason why there is no connection, as far as it is known."""
        return None if peer in self._links else "; ".join(self._complained.get(peer, ())) or None

    # ---------------------------------------------------------------- dialling
    def _ways_to(self, peer: str) -> list[Address]:
        """Returns the addresses of a member, and for a name also the IP addresses at which others have just met it.

        A name service remembers for a while that a name did not exist, or what it meant before. Two new members would
        stay apart for so long, and if one of them came to lead, the other would serve nobody.
        """
        known, now = self._addresses.get(peer, []), self._now()
        told = [link.hosts.get(peer, "") for link in self._links.values() if now - link.opened_at < HOSTS_S]
        ports = [port for host, port in known if _ip_of(host) is None]
        return list(dict.fromkeys([*known, *((ip, port) for ip in map(_ip_of, told) if ip for port in ports)]))

    async def _keep_dialling(self, peer: str) -> None:
        first = self._config.node_id > peer
        pause_s = 0.0 if first else REDIAL_S
        for attempt in count():
            addresses = self._ways_to(peer)
            address = addresses[attempt % len(addresses)]
            await asyncio.sleep(pause_s * (0.25 + 0.75 * self._random()) / len(addresses))
            started, pause_s = self._now(), REDIAL_S if first else KNOCK_S
            try:
                link = self._links.get(peer) or await self._connect(peer, address)
            except (OSError, TimeoutError) as error:
                self._complain(peer, getattr(error, "strerror", None) or str(error) or type(error).__name__)
            except Exception as error:
                self._complain(peer, self.on_error(error))
            else:
                await link.lost.wait()
                if first and self._now() - started > STEADY_S:
                    pause_s = REDIAL_S / 10  # it was good for a while, so the next attempt follows at once

    async def _connect(self, peer: str, address: Address) -> PeerSession:
        """Opens a connection. `_watch` closes it if no hello comes. Raises OSError, or TimeoutError after CONNECT_S."""
        link = PeerSession(self, self._encoder, self._now, peer)
        try:
            async with asyncio.timeout(CONNECT_S) as link.dial_ends:
                loop = asyncio.get_running_loop()
                await loop.create_connection(lambda: link, *address, ssl=self._config.client_tls)
        except BaseException:
            link.dial_failed()
            raise
        return link

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(WATCH_S)
            now = self._now()
            for link in list(self._links.values()):
                link.watch(now, self._dead_s)
            for link in list(self._opening):
                if now - link.opened_at > CONNECT_S:
                    link.close("no hello")

    # ---------------------------------------------------------------- links
    def on_open(self, link: PeerSession) -> None:
        if len(self._opening) >= OPENING_MAX and link.dialled is None:
            # Members send their hello at once, so the connection that has been silent for longest is not from one.
            oldest = next((other for other in self._opening if other.dialled is None), None)
            if oldest is None or link.opened_at - oldest.opened_at < HELLO_LEAST_S:
                link.close("too many connections without a hello")
                return
            oldest.close("too many connections without a hello")
            del self._opening[oldest]
        self._opening[link] = None
        if link.dialled is not None:
            reason = self._wrong_certificate(link, link.dialled)
            if reason is not None:  # tell nothing to another node
                link.close(reason)
                return
            self._epoch += 1
            link.write(encode_hello(self._hello(link.dialled)))

    def _hello(self, to: str) -> Hello:
        config = self._config
        return Hello(
            PROTOCOL_VERSION,
            config.cluster_id,
            config.node_id,
            to,
            config.incarnation,
            self._run,
            self._epoch,
            self._members.introduction(to),
            config.levels.own,
            config.levels.needed,
            config.succession is not None and config.succession.goes_on,
            {peer: host for peer, link in self._links.items() if peer != to and (host := link.host)},
        )

    def on_hello(self, link: PeerSession, hello: Hello) -> None:
        if self._has_replaced(link, hello):
            return
        reason = self._why_not(link, hello)
        if reason is not None:
            link.refuse(reason)
            return
        if not self._members.admits(hello.node_id, hello.incarnation, hello.members):
            told = self._members.configuration
            if told is not None:
                link.turn_away(told)
            else:
                link.refuse(f"node {hello.node_id} is not expected here")
            return
        peer = hello.node_id
        reason = self._config.levels.meet(peer, hello.build, hello.needed)
        if reason is not None:
            # The peer knows feature levels, and exits when it sees this node's.
            if link.dialled is None and hello.build.release:
                link.write(encode_hello(self._hello(peer)))
            link.refuse(reason)
            self._complain(peer, reason)
            return
        old = self._links.pop(peer, None)
        if old is not None:
            self._gone(old, "a newer connection")
            old.close("a newer connection")
        self._opening.pop(link, None)
        self._cid += 1
        link.limit_unacknowledged(max(UNACKNOWLEDGED_S, self._dead_s))
        link.peer, link.cid, link.reads_brief = peer, self._cid, hello.build.level >= BRIEF
        link.hosts = hello.hosts
        self._heard[peer] = (hello.run, hello.epoch)
        self._links[peer] = link
        self._complained.pop(peer, None)
        if link.dialled is None:
            link.write(encode_hello(self._hello(peer)))
        log.info("raft.connected", peer=peer, cid=link.cid, incarnation=hello.incarnation)
        if hello.serves and self._config.succession is not None:
            self._config.succession.vouched()
        self._events.on_connect(peer, link.cid, hello.incarnation, hello.members)
        self.error = None

    def on_error(self, error: Exception) -> str:
        """Logs an unexpected error while a link is set up, once however often it repeats. Returns it as a reason."""
        reason = f"{type(error).__name__}: {error}"
        if reason != self.error:
            self.error = reason
            log.error("raft.link_failed", error=error)
        return reason

    def _has_replaced(self, link: PeerSession, hello: Hello) -> bool:
        """True if the caller belongs to the cluster that this one has replaced. Then it refuses the caller, with that
        reason."""
        ours = self._config.succession
        before = ours.replaced(hello.incarnation) if ours is not None else None
        if ours is None or before is None or self._wrong_certificate(link, hello.node_id) is not None:
            return False
        ours.heard(before.name, hello.node_id, successor=False)
        if hello.build.level >= CLUSTER_LINEAGE:
            link.refuse(self._config.cluster_id, RaftFrameKind.SUCCEEDED)
        else:
            link.refuse(f"`lastgood recover` has made cluster {self._config.cluster_id} of cluster {before.name}")
        return True

    def on_succeeded(self, link: PeerSession, cluster_id: str) -> None:
        if link.dialled is not None and self._config.succession is not None:
            self._config.succession.heard(cluster_id, link.dialled, successor=True)

    def _why_not(self, link: PeerSession, hello: Hello) -> str | None:
        """Reason to refuse this hello; None if it is valid."""
        config, peer = self._config, hello.node_id
        if hello.version != PROTOCOL_VERSION:
            return f"protocol version {hello.version}, this node speaks {PROTOCOL_VERSION}"
        if hello.cluster_id != config.cluster_id:
            return f"this is cluster {config.cluster_id}, not {hello.cluster_id}"
        if hello.to != config.node_id:
            return f"this is node {config.node_id}, not {hello.to}"
        if peer == config.node_id or (link.dialled is not None and link.dialled != peer):
            return f"node {peer} is not expected here"
        run, epoch = self._heard.get(peer, ("", 0))
        present = self._links.get(peer)
        if present is not None and run == hello.run and self._is_first(present, peer) > self._is_first(link, peer):
            return "there is a connection already"
        if link.dialled is None and run == hello.run and hello.epoch <= epoch:
            return "an older connection"
        return self._wrong_certificate(link, peer)

    def _is_first(self, link: PeerSession, peer: str) -> bool:
        """True if the member with the greater id has dialled."""
        return (link.dialled is not None) == (self._config.node_id > peer)

    def _wrong_certificate(self, link: PeerSession, peer: str) -> str | None:
        certificate = link.certificate_names()
        if certificate is not None and peer not in certificate:
            return f"the certificate names {', '.join(sorted(certificate)) or 'nobody'}, not {peer}"
        return None

    def on_turned_away(self, link: PeerSession, configuration: Configuration) -> None:
        if link.peer is not None or link.dialled is not None:
            self._events.on_turned_away(configuration)

    def on_message(self, link: PeerSession, message: Message) -> None:
        if link.peer is not None and self._links.get(link.peer) is link:
            self._events.on_message(link.peer, link.cid, message)

    def on_life(self, link: PeerSession, in_message: bool) -> None:
        if link.peer is not None and self._links.get(link.peer) is link:
            self._events.on_life(link.peer, in_message)

    def on_lost(self, link: PeerSession, reason: str) -> None:
        self._opening.pop(link, None)
        if link.peer is not None and self._links.get(link.peer) is link:
            del self._links[link.peer]
            self._gone(link, reason)
        peer = link.peer or link.dialled
        if peer is not None:
            self._complain(peer, reason)

    def _gone(self, link: PeerSession, reason: str) -> None:
        if link.peer is not None:
            log.info("raft.disconnected", peer=link.peer, cid=link.cid, reason=reason)
            self._events.on_disconnect(link.peer, link.cid)

    def _complain(self, peer: str, reason: str) -> None:
        known = self._complained.get(peer, [])
        if reason not in known and not self._closing and peer not in self._links:
            self._complained[peer] = [*known, reason][-len(self._ways_to(peer)) or -1 :]
            log.warning("raft.no_connection", peer=peer, reason=reason)


# ------------------------------------------------------------------
# One connection between two members: sends and receives frames and signs of life. Decides nothing about consensus.

PING_S: Final = 0.1  # silence of this node after which it sends a ping
DEAD_S: Final = 1.5  # least silence of the other side after which the connection is closed
LIFE_S: Final = 0.04  # shortest interval at which the core is told of arriving bytes
UNSENT_BYTES_MAX: Final = 128 * 1024  # limit for the kernel's send buffer, beyond what the network takes
UNACKNOWLEDGED_S: Final = 5.0  # least time after which the kernel closes a connection whose data is not acknowledged
SOCKET_BYTES_MAX: Final = 128 * 1024  # bytes handed to the socket; the rest waits here, so that pings can overtake it
QUEUE_BYTES_MAX: Final = 64 * 1024 * 1024
COMPRESS_BACKLOG_BYTES: Final = 512 * 1024  # with this much waiting, entries are compressed
URGENT: Final = frozenset({"ping", "pong"})


class PeerSession(asyncio.Protocol):
    """Connection with another member. `peer` and `cid` are set by the network after a valid hello; until then no other
    message is accepted."""

    def __init__(
        self, events: RaftNetwork, encoder: EntryEncoder, now: Callable[[], float], dialled: str | None
    ) -> None:
        self._events, self._encoder, self._now = events, encoder, now
        self.dialled = dialled  # the member that this node has dialled; None if the other side has dialled
        self.dial_ends: asyncio.Timeout | None = None  # limits the dialling until the connection is up
        self.peer: str | None = None
        self.cid = 0
        self.reads_brief = False
        self.hosts: Mapping[str, str] = {}  # from its hello
        self.opened_at = now()
        self.heard_at = self.opened_at
        self._written_at = self.opened_at
        self._told_at = self.opened_at
        self._transport: asyncio.Transport | None = None
        self._reader = FrameReader()
        self._message: list[memoryview] = []  # parts of an incomplete message
        self._message_bytes = 0
        self._waiting: deque[list[bytes | memoryview]] = deque()
        self._waiting_bytes = 0
        self._paused = False
        self.lost = asyncio.Event()
        self._reason = ""

    # ---------------------------------------------------------------- asyncio's side
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The dialling is done; only the hello is missing. A busy loop must not break off a good connection:
        # tests/unit/cluster/consensus/test_network.py::test_a_loop_that_is_busy_while_it_dials_keeps_the_connection
        if self.dial_ends is not None and not self.dial_ends.expired():
            self.dial_ends.reschedule(None)
        self.opened_at = self._now()
        self._transport = transport  # type: ignore[assignment]
        with self._setting_up():
            transport.set_write_buffer_limits(high=SOCKET_BYTES_MAX, low=SOCKET_BYTES_MAX // 2)  # type: ignore[attr-defined]
            raw = transport.get_extra_info("socket")
            if raw is not None:
                with suppress(OSError):
                    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    raw.setsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)
            self._events.on_open(self)

    @contextmanager
    def _setting_up(self) -> Iterator[None]:
        """Reports an unexpected error and closes the connection. The event loop may drop both in silence."""
        try:
            yield
        except Exception as error:
            self.close(self._events.on_error(error))

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.lost.is_set():
            self.lost.set()
            self._transport = None
            self._waiting.clear()
            self._events.on_lost(self, self._reason or (str(exc) if exc else "closed by the other side"))

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self._pump()

    def data_received(self, received: bytes) -> None:
        self.heard_at = self._now()
        try:
            for kind, parts, more in self._reader.take(received):
                self._on_frame(kind, parts, more)
                if self._transport is None:
                    return
            if self.peer is not None and self.heard_at - self._told_at >= LIFE_S:
                self._told_at = self.heard_at
                self._events.on_life(self, bool(self._message) or self._reader.in_frame)
        except BadFrame as error:
            self.close(f"bad frame: {error}")

    def _on_frame(self, kind: RaftFrameKind, parts: list[memoryview], more: bool) -> None:
        if kind is RaftFrameKind.PING:
            return
        if self.peer is not None and kind is RaftFrameKind.APPEND:
            self._events.on_message(self, read_append(whole(parts)))
        elif self.peer is not None and kind is RaftFrameKind.ACK:
            self._events.on_message(self, read_ack(whole(parts)))
        elif self.peer is not None and kind in (RaftFrameKind.ASK, RaftFrameKind.ANSWER):
            self._events.on_message(self, read_ping(kind, whole(parts)))
        elif self.peer is not None and kind is RaftFrameKind.MESSAGE:
            self._on_piece(parts, more)
        elif self.peer is not None and kind is RaftFrameKind.URGENT:
            self._events.on_message(self, decode_message(whole(parts)))
        elif kind is RaftFrameKind.HELLO and self.peer is None:
            hello = decode_hello(b"".join(parts))
            with self._setting_up():
                self._events.on_hello(self, hello)
        elif kind is RaftFrameKind.REFUSED and self.peer is None:
            self.close(f"refused: {b''.join(parts).decode(errors='replace')[:300]}")
        elif kind is RaftFrameKind.SUCCEEDED and self.peer is None:
            cluster_id = b"".join(parts).decode(errors="replace")
            self._events.on_succeeded(self, cluster_id)
            self.close(f"refused: cluster {cluster_id} has replaced this one")
        elif kind is RaftFrameKind.NOT_A_MEMBER:
            configuration = decode_not_a_member(b"".join(parts))
            self._events.on_turned_away(self, configuration)
            self.close(f"turned away: not a member by configuration {configuration.number}")
        else:
            raise BadFrame(f"{kind.name} out of turn")

    def _on_piece(self, parts: list[memoryview], more: bool) -> None:
        if more or self._message:
            self._message += parts
            self._message_bytes += sum(map(len, parts))
            if self._message_bytes > MESSAGE_BYTES_MAX or len(self._message) > MESSAGE_PARTS_MAX:
                raise BadFrame("a message without an end")
            if more:
                return
            parts, self._message, self._message_bytes = self._message, [], 0
        self._events.on_message(self, decode_message(whole(parts)))

    # ---------------------------------------------------------------- this node's side
    def certificate_names(self) -> frozenset[str] | None:
        """Node ids in the other side's certificate; None without TLS."""
        if self._transport is None or self._transport.get_extra_info("ssl_object") is None:
            return None
        return node_names(self._transport.get_extra_info("peercert") or {})

    @property
    def host(self) -> str | None:
        """IP address of the other side; None once the connection is closed."""
        name = self._transport.get_extra_info("peername") if self._transport is not None else None
        return _ip_of(name[0]) if name else None

    def limit_unacknowledged(self, seconds: float) -> None:
        """Has the kernel close the connection if sent data is not acknowledged for so long."""
        raw = self._transport.get_extra_info("socket") if self._transport is not None else None
        if raw is not None:
            with suppress(OSError):
                raw.setsockopt(socket.IPPROTO_TCP, linux.TCP_USER_TIMEOUT, round(seconds * 1000))

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    def send(self, message: Message) -> None:
        """Queues a message. Pings and pongs go between the pieces of a large one. Closes the connection if too much
        waits."""
        urgent = message["type"] in URGENT
        if urgent and self.reads_brief:
            self.write(brief_ping(message))
            return
        if message["type"] == "next_node_idx" and self.takes_brief and (ack := brief_ack(message)) is not None:
            self.write(ack)
            return
        if not self.is_open:
            return
        kind = RaftFrameKind.URGENT if urgent else RaftFrameKind.MESSAGE
        compress = self._waiting_bytes > COMPRESS_BACKLOG_BYTES
        parts = encode_message(message, self._encoder, compress=compress)
        if kind is RaftFrameKind.URGENT:
            for frame in into_frames(kind, parts):
                self._write(frame)
            return
        for frame in into_frames(kind, parts):
            self._waiting.append(frame)
            self._waiting_bytes += sum(map(len, frame))
        if self._waiting_bytes > QUEUE_BYTES_MAX:
            self.close("the other side does not read")
        else:
            self._pump()

    @property
    def takes_brief(self) -> bool:
        """True if a frame in short form may be sent now: it must not overtake waiting messages."""
        return self.reads_brief and not self._waiting and not self._paused

    def write(self, frame: bytes) -> None:
        """Writes a whole frame, ahead of all waiting messages."""
        if self._transport is not None and not self._transport.is_closing():
            self._written_at = self._now()
            self._transport.write(frame)

    def refuse(self, reason: str, kind: RaftFrameKind = RaftFrameKind.REFUSED) -> None:
        """Tells the other side the reason, and closes."""
        body = reason.encode()[:300]
        self.write(frame_head(kind, len(body)) + body)
        self._reason = self._reason or reason
        if self._transport is not None:
            self._transport.close()

    def turn_away(self, configuration: Configuration) -> None:
        """Tells the other side that it is no member, and closes. Drops messages that still wait."""
        self._waiting.clear()
        self._waiting_bytes = 0
        self.write(encode_not_a_member(configuration))
        self._reason = self._reason or f"not a member by configuration {configuration.number}"
        if self._transport is not None:
            self._transport.close()

    def close(self, reason: str) -> None:
        """Closes at once. Drops messages that still wait."""
        self._reason = self._reason or reason
        if self._transport is not None:
            self._transport.abort()

    def dial_failed(self) -> None:
        """Ends a dial that was broken off.

        The dialling task has to call this: uvloop closes the connection of a cancelled dial, but tells so neither by
        `is_closing` nor by `connection_lost`, and writing to it raises.
        """
        if self._transport is not None:
            self.close("the dial was broken off")
            self.connection_lost(None)

    def watch(self, now: float, dead_s: float = DEAD_S) -> None:
        """Sends a ping after PING_S of own silence, and closes after `dead_s` of the other side's. Called every few
        milliseconds."""
        if not self.is_open:
            return
        if now - self.heard_at > dead_s:
            self.close(f"silent for {now - self.heard_at:.1f} s")
        elif self.peer is not None and now - self._written_at >= PING_S:
            self._write([PING_FRAME])

    def _pump(self) -> None:
        waiting = self._waiting
        while waiting and not self._paused and self.is_open:
            frame = waiting.popleft()
            self._waiting_bytes -= sum(map(len, frame))
            self._write(frame)

    def _write(self, frame: Sequence[bytes | memoryview]) -> None:
        if self._transport is not None:
            self._written_at = self._now()
            self._transport.writelines(frame)
