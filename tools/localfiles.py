"""Files of a local cluster: `cluster.json`, a `node.toml` for each node, and a note of which cluster was started last.

DIR/cluster.json      the nodes and their addresses; written atomically
DIR/<id>/node.toml    configuration for `lastgood node --config`
DIR/<id>/node.log     stdout and stderr of the node
DIR/<id>/data/        data folder of the node, with its lock

A cluster's folder may be moved or copied: readers derive all paths from its present place. The stored paths only show
where it was before.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from string import ascii_lowercase
from typing import Any, Final

import msgspec

from lastgood.files.durable import sync_folder
from lastgood_server.cluster.security.tokens import ROLES, new_token, token_line

CLUSTER_FILE: Final = "cluster.json"
LAST_FILE: Final = "last"
CA_CERT: Final = "ca.pem"  # in a folder with certificates
FORMAT: Final = 1


class LocalNode(msgspec.Struct, frozen=True):
    """One node of a local cluster. `http` is a URL, `raft` and `bulk` are `host:port`, `data` an absolute folder."""

    id: str
    pid: int | None
    http: str
    raft: str
    bulk: str
    data: str


class ClusterFile(msgspec.Struct, frozen=True):
    """Content of `cluster.json`: the nodes, in order of id. Has no secrets."""

    cluster_id: str
    nodes: list[LocalNode]
    format: int = FORMAT


class BadClusterFile(Exception):
    """`cluster.json` exists but can't be read."""


def state_folder() -> Path:
    """Returns the default for `DIR`: `${XDG_STATE_HOME:-~/.local/state}/lastgood`. Raises OSError if there is no
    home."""
    base = os.environ.get("XDG_STATE_HOME") or ""
    if base.startswith("/"):  # the XDG specification says to ignore relative paths
        return Path(base) / "lastgood"
    try:
        return Path.home() / ".local" / "state" / "lastgood"
    except RuntimeError:  # a user without an entry, as in containers
        raise OSError("this user has no home directory; set HOME or XDG_STATE_HOME") from None


def write_atomically(path: Path, text: str, *, mode: int = 0o644) -> None:
    """Replaces a file (stage, fsync, rename, fsync of the folder): readers see the old or the new content, even after a
    power cut.

    The new file has `mode` from the start, whatever mode the old one had.
    """
    staged = path.with_name(f".{path.name}.{os.getpid()}")
    staged.unlink(missing_ok=True)
    fd = os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with os.fdopen(fd, "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        os.rename(staged, path)
    except BaseException:
        staged.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)


def write_cluster(folder: Path, cluster: ClusterFile) -> None:
    write_atomically(folder / CLUSTER_FILE, json.dumps(msgspec.to_builtins(cluster), indent=2) + "\n")


def read_cluster(folder: Path) -> ClusterFile | None:
    """Reads the cluster in that folder, None if there is none. Raises BadClusterFile."""
    found = _read(folder)
    if found is None:
        return None
    rows = [msgspec.structs.replace(row, data=str(folder / row.id / "data")) for row in found.nodes]
    return msgspec.structs.replace(found, nodes=rows)


def former_folder(folder: Path) -> Path | None:
    """Returns the folder in which the cluster was when its file was written. None if that is this folder, under any
    name."""
    found = _read(folder)
    former = Path(found.nodes[0].data).parents[1] if found is not None else folder
    try:
        return None if former.samefile(folder) else former
    except OSError:  # nothing is there, or nothing that we may read
        return former


def _read(folder: Path) -> ClusterFile | None:
    path = folder / CLUSTER_FILE
    try:
        raw = path.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return None
    try:
        cluster = msgspec.json.decode(raw, type=ClusterFile)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BadClusterFile(f"{path}: {error}") from None
    if cluster.format != FORMAT or not cluster.nodes:
        raise BadClusterFile(
            f"{path}: found format {cluster.format} with {len(cluster.nodes)} nodes, expected format {FORMAT}"
        )
    return cluster


def note_last(folder: Path) -> None:
    """Notes this folder as that of the cluster started last by `lastgood up`."""
    state = state_folder()
    state.mkdir(parents=True, exist_ok=True)
    write_atomically(state / LAST_FILE, f"{folder}\n")


def last_folder() -> Path | None:
    """Returns the folder of the cluster started last by `lastgood up`. None if there is no note."""
    try:
        return Path((state_folder() / LAST_FILE).read_text(encoding="utf-8").strip())
    except OSError:  # also if we may not read it
        return None


def last_cluster() -> ClusterFile | None:
    """Reads the cluster started last by `lastgood up`, running or not. None if there is none that can be read."""
    folder = last_folder()
    if folder is None:
        return None
    try:
        return read_cluster(folder)
    except (BadClusterFile, OSError):
        return None


def default_folder() -> Path:
    """Returns the folder for commands that name none: that of the cluster started last, else the default `DIR`."""
    folder = last_folder()
    return folder if folder is not None and last_cluster() is not None else state_folder()


def clusters_in(root: Path) -> list[Path]:
    """Returns the folders of a fleet's clusters below `root`: `a`, `b` and so on. Empty if it has no fleet."""
    there = [] if (root / CLUSTER_FILE).exists() else [root / letter for letter in ascii_lowercase]
    return [folder for folder in there if (folder / CLUSTER_FILE).exists()]


def last_endpoints() -> list[str]:
    """Returns the URLs of the cluster started last by `lastgood up`. Empty if there is none."""
    cluster = last_cluster()
    return [node.http for node in cluster.nodes] if cluster is not None else []


# ------------------------------------------------------------------
# Certificates and tokens of a secured local cluster: an authority, a certificate for each node, a token for each role.
#
# DIR/certs/ has the certificates, as made by `lastgood certs`. DIR/tokens has roles and digests, and is read by the
# nodes. DIR/token.<role> has the token itself (mode 0600), for people and programs on this machine.
#
# Every command reads this module. So it imports the library that makes certificates, which loads slowly, only where it
# makes some.

CERTS: Final = "certs"
TOKENS: Final = "tokens"
HOSTS: Final = ("localhost", "127.0.0.1", "::1")


@dataclass(frozen=True)
class Secrets:
    """Certificates to trust and a token, for clients of the cluster."""

    cafile: str | None = None
    token: str | None = field(default=None, repr=False)
    token_file: str | None = None


def make_secrets(root: Path, node_ids: Sequence[str], like: Path | None = None) -> None:
    """Makes certificates and tokens for a new cluster. Raises certs.CertsError if there are some already.

    `like`: folder of another cluster, whose CA and tokens are copied instead of making new ones.
    """
    from lastgood_server.tools import certs

    if like is not None:
        (root / CERTS).mkdir(mode=0o700, parents=True)
        for name in (f"{CERTS}/{CA_CERT}", f"{CERTS}/{certs.CA_KEY}", TOKENS, *(f"token.{role}" for role in ROLES)):
            write_atomically(root / name, (like / name).read_text(encoding="utf-8"), mode=0o600)
        certs.make(root / CERTS, dict.fromkeys(node_ids, HOSTS), now=certs.utc_now())
        return
    certs.make(root / CERTS, dict.fromkeys(node_ids, HOSTS), now=certs.utc_now())
    lines = ["# role, SHA-256 of the token, name; the tokens themselves are in token.<role>"]
    for role in ROLES:
        token = new_token()
        write_atomically(root / f"token.{role}", token + "\n", mode=0o600)
        lines.append(token_line(token, role, f"local-{role}"))
    write_atomically(root / TOKENS, "\n".join(lines) + "\n", mode=0o600)


def add_certificate(root: Path, node_id: str) -> None:
    """Makes a certificate for another node, signed by the authority of the cluster."""
    from lastgood_server.tools import certs

    certs.make(root / CERTS, {node_id: HOSTS}, now=certs.utc_now())


def settings_of(root: Path, node_id: str) -> dict[str, Any]:
    """Returns the settings for certificates and tokens in a node's configuration."""
    folder = root / CERTS
    return {
        "token_file": str(root / TOKENS),
        "tls_cert": str(folder / f"{node_id}.pem"),
        "tls_key": str(folder / f"{node_id}.key"),
        "tls_ca": str(folder / CA_CERT),
    }


def is_secured(root: Path) -> bool:
    """Tells whether the cluster in this folder has certificates and tokens."""
    return (root / CERTS / CA_CERT).exists() and (root / TOKENS).exists()


def trust_of(root: Path, role: str = "admin") -> Secrets:
    """Returns certificates and token for a client of the cluster in this folder; empty if the cluster is not
    secured."""
    if not is_secured(root):
        return Secrets()
    path = root / f"token.{role}"
    try:
        token = path.read_text(encoding="utf-8").strip()
    except OSError:  # it belongs to another user, or was deleted
        return Secrets(str(root / CERTS / CA_CERT))
    return Secrets(str(root / CERTS / CA_CERT), token, str(path))
