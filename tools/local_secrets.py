"""Creates and reads the certificates and tokens of a secured local cluster.

DIR/certs/         a certificate authority (CA) and a certificate for each node, as created by `lastgood certs`
DIR/tokens         the role and digest of each token, which the nodes read
DIR/token.<role>   the token itself (mode 0600), for users and programs on this machine

Every command imports this module. `certs` loads a slow library, so it is imported only where it is needed.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from lastgood_server.cluster.security.tokens import ROLES, new_token, token_line
from lastgood_server.tools.localfiles import CA_CERT, write_atomically

CERTS_DIRECTORY: Final = "certs"
TOKEN_TABLE_FILE: Final = "tokens"
HOSTS: Final = ("localhost", "127.0.0.1", "::1")


@dataclass(frozen=True)
class Secrets:
    """The CA bundle and the token with which a client connects to a cluster."""

    cafile: str | None = None
    token: str | None = field(default=None, repr=False)
    token_file: str | None = None  # the file from which `token` was read


def make_secrets(root: Path, node_ids: Sequence[str], copy_from: Path | None = None) -> None:
    """Creates the certificates and tokens for a new cluster. Raises certs.CertsError if certificates already exist.

    With `copy_from`, the CA and the tokens are copied from the cluster in that directory.
    """
    from lastgood_server.tools import certs

    if copy_from is not None:
        (root / CERTS_DIRECTORY).mkdir(mode=0o700, parents=True)
        for name in (
            f"{CERTS_DIRECTORY}/{CA_CERT}",
            f"{CERTS_DIRECTORY}/{certs.CA_KEY}",
            TOKEN_TABLE_FILE,
            *(f"token.{role}" for role in ROLES),
        ):
            write_atomically(root / name, (copy_from / name).read_text(encoding="utf-8"), mode=0o600)
        certs.create_certificates(root / CERTS_DIRECTORY, dict.fromkeys(node_ids, HOSTS), now=certs.utc_now())
        return
    certs.create_certificates(root / CERTS_DIRECTORY, dict.fromkeys(node_ids, HOSTS), now=certs.utc_now())
    lines = ["# role, SHA-256 of the token, name; the tokens themselves are in token.<role>"]
    for role in ROLES:
        token = new_token()
        write_atomically(root / f"token.{role}", token + "\n", mode=0o600)
        lines.append(token_line(token, role, f"local-{role}"))
    write_atomically(root / TOKEN_TABLE_FILE, "\n".join(lines) + "\n", mode=0o600)


def add_certificate(root: Path, node_id: str) -> None:
    """Issues a certificate for an additional node, signed by the cluster's CA."""
    from lastgood_server.tools import certs

    certs.create_certificates(root / CERTS_DIRECTORY, {node_id: HOSTS}, now=certs.utc_now())


def security_settings(root: Path, node_id: str) -> dict[str, Any]:
    """Returns the settings for certificates and tokens in a node's configuration."""
    directory = root / CERTS_DIRECTORY
    return {
        "token_file": str(root / TOKEN_TABLE_FILE),  # for a node, this is the table of digests
        "tls_cert": str(directory / f"{node_id}.pem"),
        "tls_key": str(directory / f"{node_id}.key"),
        "tls_ca": str(directory / CA_CERT),
    }


def is_secured(root: Path) -> bool:
    """Returns whether the cluster in this directory has certificates and tokens."""
    return (root / CERTS_DIRECTORY / CA_CERT).exists() and (root / TOKEN_TABLE_FILE).exists()


def read_client_secrets(root: Path, role: str = "admin") -> Secrets:
    """Returns the credentials for a client with this role. They are empty if the cluster is not secured."""
    if not is_secured(root):
        return Secrets()
    path = root / f"token.{role}"
    try:
        token = path.read_text(encoding="utf-8").strip()
    except OSError:  # it belongs to another user, or was deleted
        return Secrets(str(root / CERTS_DIRECTORY / CA_CERT))
    return Secrets(str(root / CERTS_DIRECTORY / CA_CERT), token, str(path))
