"""Creates a certificate authority (CA) and node certificates, for `lastgood certs`.

DIR/ca.pem                   trusted by nodes and clients; contains several certificates during a CA rotation
DIR/ca.key                   signs certificates; must not be copied to the nodes
DIR/<id>.pem, DIR/<id>.key   the certificate and key of a node
"""

import ipaddress
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from shlex import quote
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from lastgood_server.cluster.config import ID_PATTERN
from lastgood_server.cluster.security.tls import NODE_URI
from lastgood_server.tools.localfiles import CA_CERT, write_atomically

CA_KEY: Final = "ca.key"
CA_DAYS: Final = 3650
VALIDITY_DAYS_DEFAULT: Final = 365
VALIDITY_DAYS_MAX: Final = 3650
APPLE_DAYS: Final = 825  # macOS and iOS reject a node certificate that is valid for this long or longer
CLOCK_SKEW_MARGIN: Final = timedelta(days=1)  # certificates are backdated, for machines whose clocks are behind
_DNS_NAME_PATTERN: Final = re.compile(
    r"(?=.{1,253}\Z)[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?(\.[A-Za-z0-9_-]{1,63})*"
)

Key = ec.EllipticCurvePrivateKey


class CertsError(Exception):
    """The request was rejected, and no file was changed. The message gives the reason."""


@dataclass(frozen=True)
class IssuedCertificate:
    """Describes a new node certificate. `names` are its host names and IP addresses, and `expires` is in UTC."""

    id: str
    cert: Path
    key: Path
    names: tuple[str, ...]
    expires: datetime


def utc_now() -> datetime:
    return datetime.now(UTC).replace(microsecond=0)


def create_certificates(
    directory: Path, nodes: Mapping[str, Sequence[str]], *, days: int = VALIDITY_DAYS_DEFAULT, now: datetime
) -> list[IssuedCertificate]:
    """Issues a certificate for each node, and creates a CA if the directory has none.

    `nodes` maps node IDs to their hosts. Raises CertsError instead of overwriting a file.
    """
    for node_id, hosts in nodes.items():
        _check_node(node_id, hosts)
    paths = [directory / f"{node_id}{suffix}" for node_id in nodes for suffix in (".pem", ".key")]
    has_ca = (directory / CA_KEY).exists()
    if not has_ca:
        paths += [directory / CA_CERT]
    existing_files = [path.name for path in paths if path.exists()]
    if existing_files:
        raise CertsError(
            f"{directory} already has {', '.join(existing_files)}; "
            f"run `lastgood certs renew {quote(str(directory))}` to renew node "
            "certificates for the same hosts, or delete them first to change the hosts"
        )
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if has_ca:
        ca, ca_key = _load_ca(directory)
    else:
        ca, ca_key = make_ca(now)
        _write_key(directory / CA_KEY, ca_key)
        write_atomically(directory / CA_CERT, _pem(ca))
    return [_issue(directory, node_id, hosts, ca, ca_key, days=days, now=now) for node_id, hosts in nodes.items()]


def renew(
    directory: Path, node_ids: Sequence[str] = (), *, days: int = VALIDITY_DAYS_DEFAULT, now: datetime
) -> list[IssuedCertificate]:
    """Issues new keys and certificates for the same hosts. By default, it renews every node in the directory."""
    ca, ca_key = _load_ca(directory)
    existing_ids = sorted(path.stem for path in directory.glob("*.pem") if path.name != CA_CERT)
    missing_ids = [node_id for node_id in node_ids if node_id not in existing_ids]
    if missing_ids or not existing_ids:
        raise CertsError(f"{directory} has no certificate for {', '.join(missing_ids) or 'a node'}")
    hosts_by_node = {
        node_id: hosts_of(_load_certificates(directory / f"{node_id}.pem")[0], node_id)
        for node_id in node_ids or existing_ids
    }
    return [
        _issue(directory, node_id, names, ca, ca_key, days=days, now=now) for node_id, names in hosts_by_node.items()
    ]


def add_ca(directory: Path, *, now: datetime) -> int:
    """Adds a new CA to ca.pem, which signs all future certificates. Returns the number of CAs in the file."""
    _load_ca(directory)  # fails unless the directory has a usable CA
    trusted_cas = _load_certificates(directory / CA_CERT)
    ca, key = make_ca(now)
    # The bundle is written first, because a key is useless without its certificate.
    write_atomically(directory / CA_CERT, "".join(_pem(certificate) for certificate in (ca, *trusted_cas)))
    _write_key(directory / CA_KEY, key)
    return len(trusted_cas) + 1


def drop_old_cas(directory: Path) -> int:
    """Removes all CAs except the newest from ca.pem, and returns how many it removed.

    Raises CertsError if a node's certificate is still signed by an old CA.
    """
    ca, _ = _load_ca(directory)
    trusted_cas = _load_certificates(directory / CA_CERT)
    for path in sorted(directory.glob("*.pem")):
        if path.name != CA_CERT and _load_certificates(path)[0].issuer != ca.subject:
            raise CertsError(f"{path} is signed by an old CA; run `lastgood certs renew {quote(str(directory))}` first")
    write_atomically(directory / CA_CERT, _pem(ca))
    return len(trusted_cas) - 1


def make_ca(now: datetime) -> tuple[x509.Certificate, Key]:
    """Creates a self-signed CA that can sign node certificates, but no intermediate CAs."""
    key = ec.generate_private_key(ec.SECP256R1())
    serial = x509.random_serial_number()
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"lastgood CA {serial & 0xFFFFFFFF:08x}")])
    usage = _key_usage(is_ca=True)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), serial)
        .not_valid_before(now - CLOCK_SKEW_MARGIN)
        .not_valid_after(now + timedelta(days=CA_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return certificate, key


def _key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )


def sign(
    node_id: str, hosts: Sequence[str], ca: x509.Certificate, ca_key: Key, *, start: datetime, end: datetime
) -> tuple[x509.Certificate, Key]:
    """Creates a key and a certificate that a node can use both as a TLS server and as a client."""
    key = ec.generate_private_key(ec.SECP256R1())
    alternative_names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(f"{NODE_URI}{node_id}")]
    alternative_names += [_general_name(host) for host in dict.fromkeys((node_id, *hosts)) if _is_host(host)]
    usage = _key_usage(is_ca=False)
    extended_usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    authority_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, node_id)])
    certificate = (
        x509.CertificateBuilder(ca.subject, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(min(end, ca.not_valid_after_utc))
        .add_extension(x509.SubjectAlternativeName(alternative_names), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(extended_usage, critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(authority_key_id, critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    return certificate, key


def hosts_of(certificate: x509.Certificate, node_id: str) -> tuple[str, ...]:
    """Returns the hosts and addresses in a certificate, without the node's id."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    hosts = names.get_values_for_type(x509.DNSName)
    addresses = [str(address) for address in names.get_values_for_type(x509.IPAddress)]
    return tuple(name for name in (*hosts, *addresses) if name != node_id)


def _issue(
    directory: Path, node_id: str, hosts: Sequence[str], ca: x509.Certificate, ca_key: Key, *, days: int, now: datetime
) -> IssuedCertificate:
    if ca.not_valid_after_utc <= now:
        raise CertsError(
            f"the CA expired at {ca.not_valid_after_utc:%Y-%m-%d %H:%M:%S} UTC; "
            f"run `lastgood certs renew {quote(str(directory))} --new-ca` first"
        )
    certificate, node_key = sign(
        node_id, hosts, ca, ca_key, start=now - CLOCK_SKEW_MARGIN, end=now + timedelta(days=days)
    )
    # A node that reloads between the two writes finds a mismatched pair. It keeps the old pair and retries later.
    _write_key(directory / f"{node_id}.key", node_key)
    write_atomically(directory / f"{node_id}.pem", _pem(certificate))
    names = hosts_of(certificate, node_id)
    return IssuedCertificate(
        node_id, directory / f"{node_id}.pem", directory / f"{node_id}.key", names, certificate.not_valid_after_utc
    )


def _check_node(node_id: str, hosts: Sequence[str]) -> None:
    if not ID_PATTERN.match(node_id) or node_id == "ca":
        raise CertsError(
            f"{node_id!r} is not a valid node ID: it must match [A-Za-z0-9][A-Za-z0-9._-]{{0,63}} and must not be `ca`"
        )
    for host in hosts:
        if not _is_host(host):
            raise CertsError(f"{host!r} is not a valid host name or IP address")


def _is_host(host: str) -> bool:
    return isinstance(_general_name(host), x509.IPAddress) or _DNS_NAME_PATTERN.fullmatch(host) is not None


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _load_certificates(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except OSError as error:
        raise CertsError(f"{path}: {error.strerror}") from None
    except ValueError:
        raise CertsError(f"{path}: not a certificate in PEM format") from None


def _load_ca(directory: Path) -> tuple[x509.Certificate, Key]:
    path = directory / CA_KEY
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except OSError as error:
        raise CertsError(f"{path}: {error.strerror}; use the directory in which the CA was created") from None
    except ValueError, TypeError:
        raise CertsError(f"{path}: not an unencrypted private key in PEM format") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CertsError(f"{path}: not an elliptic curve key")
    for ca in _load_certificates(directory / CA_CERT):
        if ca.public_key() == key.public_key():
            return ca, key
    raise CertsError(f"{path}: its certificate is not in {directory / CA_CERT}")


def _write_key(path: Path, key: Key) -> None:
    text = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()
    write_atomically(path, text, mode=0o600)


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()
