"""Loads and validates the TLS contexts of a node. Nodes use mutual TLS 1.3, with certificates from the cluster's CA.

A certificate identifies a node rather than a host, because nodes can move. The ID comes from the URI
`urn:lastgood:node:<id>`, or from the DNS names if there is no such URI. After `NodeTls.reload`, new connections use the
new files, and open connections are unaffected.
"""

import math
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NoReturn

NODE_URI: Final = "urn:lastgood:node:"


class TlsError(Exception):
    """Raised if a certificate, key or CA is unusable. The message names the setting and file, but quotes no content."""


@dataclass(frozen=True)
class TlsFiles:
    """PEM files: this node's certificate (with its chain), its key, and the accepted CA certificates."""

    cert: str
    key: str
    ca: str


class RotatingContext(ssl.SSLContext):
    """Delegates each new connection to `current`, so that listeners and clients keep one object across reloads.

    Each reload needs a new context, because a CA cannot be removed from a context, and its session tickets would stay
    valid.
    """

    current: ssl.SSLContext

    def __new__(cls, current: ssl.SSLContext) -> RotatingContext:
        context = super().__new__(cls, current.protocol)
        context.current = current
        return context

    def __init__(self, current: ssl.SSLContext) -> None:
        pass

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        return self.current.wrap_bio(*args, **options)

    def wrap_socket(self, *args: Any, **options: Any) -> ssl.SSLSocket:
        return self.current.wrap_socket(*args, **options)


class NodeTls:
    """Provides the TLS contexts of one node, which remain the same objects across reloads.

    - `peer_server` and `peer_client` are for mutual TLS 1.3 between nodes.
    - `http_server` accepts TLS 1.2 or later, and requests no client certificate.
    - `http_client` connects to the HTTP API of other nodes.

    The constructor raises TlsError if the files are unusable.
    """

    def __init__(self, files: TlsFiles, node_id: str) -> None:
        self.files = files
        self._node_id = node_id
        self.on_handshake_failed: Callable[[ssl.SSLError], None] = lambda error: None  # called for asyncio's listeners
        self._ssl_object_class = _reporting_ssl_object(lambda error: self.on_handshake_failed(error))
        self._contexts = [RotatingContext(context) for context in self._load()]
        self.peer_server, self.peer_client, self.http_server, self.http_client = self._contexts

    def reload(self) -> None:
        """Reloads the files for new connections. If it raises TlsError, the previous contexts stay in effect."""
        for context, replacement in zip(self._contexts, self._load(), strict=True):
            context.current = replacement

    def _load(self) -> list[ssl.SSLContext]:
        """Creates all contexts.

        A test handshake validates the certificate's chain, dates, purposes, key and node ID.
        """
        files = self.files
        server, client = create_peer_contexts(cert=files.cert, key=files.key, ca=files.ca)
        http_server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        http_server.minimum_version = ssl.TLSVersion.TLSv1_2
        http_server.options |= ssl.OP_NO_RENEGOTIATION
        _load_certificate(http_server, files)
        http_client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        http_client.check_hostname = False  # the caller compares the node in the certificate after connecting
        http_client.minimum_version = ssl.TLSVersion.TLSv1_3
        _load_ca(http_client, files)
        certificate = _self_test(server, client, files)
        names = node_ids_in_certificate(certificate)
        if self._node_id not in names:
            subjects = ", ".join(sorted(names)) or "no node"
            raise TlsError(f"tls_cert {files.cert}: it was issued for {subjects}, but this node is {self._node_id}")
        server.sslobject_class = http_server.sslobject_class = self._ssl_object_class
        self.ca_expires_s = _earliest_ca_expiry_s(certificate, files)
        self.expires = str(certificate.get("notAfter", ""))  # in OpenSSL's format
        self.expires_s = ssl.cert_time_to_seconds(self.expires)  # seconds since 1970
        return [server, client, http_server, http_client]


def _earliest_ca_expiry_s(certificate: Mapping[str, Any], files: TlsFiles) -> float:
    """Returns when the first of a certificate's issuers expires. Other CAs, such as a replaced one, do not count."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _load_ca(context, files)
    with suppress(OSError):  # the file is being replaced, and will be loaded again
        context.load_verify_locations(files.cert)  # it contains the intermediate CAs
    cas = sorted(context.get_ca_certs(), key=_expiry_s)
    cas_by_subject = {ca["subject"]: ca for ca in cas}  # a CA that was extended counts with its last certificate
    earliest_s = math.inf
    while (issuer := cas_by_subject.pop(certificate["issuer"], None)) is not None:
        earliest_s = min(earliest_s, _expiry_s(issuer))
        certificate = issuer
    return earliest_s


def _expiry_s(certificate: Mapping[str, Any]) -> int:
    return ssl.cert_time_to_seconds(certificate["notAfter"])


def _reporting_ssl_object(on_failure: Callable[[ssl.SSLError], None]) -> type[ssl.SSLObject]:
    class ReportingSSLObject(ssl.SSLObject):
        """Reports failed handshakes, which asyncio ignores."""

        def do_handshake(self) -> None:
            try:
                super().do_handshake()
            except ssl.SSLWantReadError, ssl.SSLWantWriteError:
                raise
            except ssl.SSLError as error:
                on_failure(error)
                raise

    return ReportingSSLObject


def create_peer_contexts(*, cert: str, key: str, ca: str) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Creates the server and client contexts for connections between nodes from PEM files. Raises TlsError."""
    files = TlsFiles(cert, key, ca)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    for context in (server, client):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        _load_ca(context, files)
        _load_certificate(context, files)
    server.num_tickets = 0  # a resumed session would skip the check of the certificate
    return server, client


def node_ids_in_certificate(certificate: Mapping[str, Any]) -> frozenset[str]:
    """Returns the node IDs in a certificate, which has the format of `getpeercert`."""
    alt_names = certificate.get("subjectAltName", ())
    uris = {value for kind, value in alt_names if kind == "URI" and value.startswith(NODE_URI)}
    if uris:
        return frozenset(uri.removeprefix(NODE_URI) for uri in uris)
    # DNS names are only a fallback, because a host may have the same name as another node.
    return frozenset(value for kind, value in alt_names if kind == "DNS")


def _load_certificate(context: ssl.SSLContext, files: TlsFiles) -> None:
    def reject_encrypted_key() -> NoReturn:
        raise TlsError(f"tls_key {files.key}: the key is encrypted; provide one without a password")

    try:
        context.load_cert_chain(files.cert, files.key, password=reject_encrypted_key)
    except ssl.SSLError as error:
        reason = "the key does not match the certificate" if "MISMATCH" in str(error) else (error.reason or "no PEM")
        raise TlsError(f"tls_cert {files.cert}, tls_key {files.key}: {reason}") from None
    except OSError as error:
        raise TlsError(f"tls_cert {files.cert}, tls_key {files.key}: {error.strerror}") from None


def _load_ca(context: ssl.SSLContext, files: TlsFiles) -> None:
    try:
        context.load_verify_locations(files.ca)
    except ssl.SSLError as error:
        raise TlsError(f"tls_ca {files.ca}: {error.reason or 'no PEM'}") from None
    except OSError as error:
        raise TlsError(f"tls_ca {files.ca}: {error.strerror}") from None
    if not context.get_ca_certs():
        raise TlsError(f"tls_ca {files.ca}: the file contains no CA certificate")


def _self_test(server: ssl.SSLContext, client: ssl.SSLContext, files: TlsFiles) -> Mapping[str, Any]:
    """Runs a handshake in memory, and returns this node's certificate as its peers would see it. Raises TlsError."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    client_side = client.wrap_bio(to_client, to_server)
    unfinished_sides = [client_side, server_side]
    for _ in range(10):
        for side in list(unfinished_sides):
            try:
                side.do_handshake()
                unfinished_sides.remove(side)
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLCertVerificationError as error:
                hint = "; `lastgood certs renew DIR` makes a new one" if "expired" in error.verify_message else ""
                raise TlsError(f"tls_cert {files.cert} by tls_ca {files.ca}: {error.verify_message}{hint}") from None
            except ssl.SSLError as error:
                raise TlsError(f"tls_cert {files.cert}: {error.reason}") from None
        if not unfinished_sides:
            return server_side.getpeercert() or {}
    raise TlsError(f"tls_cert {files.cert}: the self-test handshake did not complete")
