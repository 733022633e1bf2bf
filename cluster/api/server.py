"""Starts the HTTP listener of a node, and shuts it down gracefully."""

import ssl
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from lastgood_server.cluster.api.access import Access
from lastgood_server.cluster.api.connections import ConnectionServer, configure_tcp_keepalive
from lastgood_server.cluster.api.headers import HostAllowlist
from lastgood_server.cluster.api.http import Api, ApiOptions
from lastgood_server.cluster.security.listeners import Listener, listen_on
from lastgood_server.cluster.service.pace import Outbox
from lastgood_server.cluster.telemetry.metrics import Metrics

if TYPE_CHECKING:
    from lastgood_server.cluster.service.service import NodeService


class ApiRunner:
    """Controls the shutdown of a running listener. `host` and `port` are the address that it has bound."""

    def __init__(
        self, api: Api, server: ConnectionServer, listener: Listener, options: ApiOptions, scheme: str
    ) -> None:
        self._api = api
        self._server = server
        self._listener = listener
        self._options = options
        self._scheme = scheme
        address: tuple[Any, ...] = listener.sockets[0].getsockname()
        self.host: str = address[0]
        self.port: int = address[1]

    @property
    def url(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self._scheme}://{host}:{self.port}"

    def stop_accepting(self) -> None:
        """Stops accepting connections. Open connections, except streams, are closed after their next response."""
        self._listener.close()
        self._api.disable_keepalive()

    async def drain(self, timeout_s: float) -> None:
        """Stops accepting connections, and waits up to `timeout_s` for requests and streams to finish."""
        self.stop_accepting()
        await self._api.drain(timeout_s)
        self._server.close_idle()

    async def stop(self) -> None:
        """Closes the listener and all streams, and gives open requests `stop_s` to finish. It may be called again."""
        self._listener.close()
        await self._api.stop()
        await self._server.close(self._options.stop_s)


async def serve(
    service: NodeService,
    *,
    listen: tuple[str, int],
    metrics: Metrics,
    allowed_hosts: Iterable[str] = (),
    options: ApiOptions | None = None,
    access: Access | None = None,
    tls: ssl.SSLContext | None = None,
    outbox: Outbox | None = None,
) -> ApiRunner:
    """Binds the address `listen` and starts serving requests. Port 0 selects a free port.

    Without `access`, every client has the admin role. `outbox` batches the sending of responses, and is shared with the
    service. `allowed_hosts` lists additional names that the Host header may contain, such as the advertised address.

    Raises OSError if the address cannot be bound, and ValueError if an allowed host is invalid.
    """
    options = options or ApiOptions()
    host, port = listen
    is_wildcard = host in ("", "0.0.0.0", "::")
    hosts = HostAllowlist([*allowed_hosts, *([] if is_wildcard else [host])])
    api = Api(service, metrics, hosts, access or Access(metrics), options, outbox or Outbox())
    server = ConnectionServer(
        api.handle, metrics, options.connections, take_shortcut=api.take_shortcut, uses_tls=tls is not None
    )
    api.unsent_bytes = server.unsent_bytes
    api.connections_max = server.connections_max
    listener = await listen_on(
        server,
        host or None,
        port,
        tls=tls,
        handshake_s=options.handshake_s,
        handshakes_max=server.connections_max,
        backlog=1024,
    )
    configure_tcp_keepalive(listener)
    return ApiRunner(api, server, listener, options, "https" if tls is not None else "http")
