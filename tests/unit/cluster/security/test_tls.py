"""Creation, renewal, validation and reloading of certificates."""

import os
import ssl
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from lastgood_server.cluster.config import ConfigError, NodeConfig
from lastgood_server.cluster.security.reload import POLLS_PER_RETRY, NodeSecurity
from lastgood_server.cluster.security.tls import NodeTls, RotatingContext, TlsError, TlsFiles, node_ids_in_certificate
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.tools import certs
from lastgood_server.tools.certs import CertsError
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.localfiles import write_atomically

NOW = certs.utc_now()


def files(folder: Path, node_id: str = "n1") -> TlsFiles:
    return TlsFiles(str(folder / f"{node_id}.pem"), str(folder / f"{node_id}.key"), str(folder / "ca.pem"))


@pytest.fixture
def pki(tmp_path: Path) -> Path:
    certs.create_certificates(tmp_path / "pki", {"n1": ("127.0.0.1", "db1.example"), "n2": ()}, now=NOW)
    return tmp_path / "pki"


def shake(server: ssl.SSLContext, client: ssl.SSLContext) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """A handshake in memory. Raises what either side says."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    here, there = server.wrap_bio(up, down, server_side=True), client.wrap_bio(down, up)
    left = [there, here]
    for _ in range(10):
        for side in list(left):
            try:
                side.do_handshake()
                left.remove(side)
            except ssl.SSLWantReadError:
                continue
        if not left:
            return here, there
    raise AssertionError("no end")


# ---------------------------------------------------------------- making


def test_new_keys_are_private_and_certificates_contain_all_names(pki: Path) -> None:
    for name in ("ca.key", "n1.key", "n2.key"):
        assert os.stat(pki / name).st_mode & 0o777 == 0o600
    assert os.stat(pki).st_mode & 0o777 == 0o700
    contexts = NodeTls(files(pki), "n1")
    _, there = shake(contexts.peer_server, contexts.peer_client)
    shown = there.getpeercert()
    assert shown is not None and node_ids_in_certificate(shown) == {"n1"}
    assert set(shown["subjectAltName"]) == {
        ("URI", "urn:lastgood:node:n1"), ("DNS", "n1"), ("DNS", "db1.example"), ("IP Address", "127.0.0.1"),
    }  # fmt: skip
    assert there.version() == "TLSv1.3"


@pytest.mark.parametrize(("mode", "warned"), [(0o600, False), (0o640, False), (0o644, True), (0o604, True)])
def test_only_world_readable_key_causes_a_warning(pki: Path, capsys: Any, mode: int, warned: bool) -> None:
    """As docs/install.md installs it: files of root, and a group for the node."""
    own = files(pki)
    os.chmod(own.key, mode)
    config = NodeConfig(id="n1", data="/d", tls_cert=own.cert, tls_key=own.key, tls_ca=own.ca)
    NodeSecurity(config).warn_if_insecure(config)
    assert ("key_is_readable_by_others" in capsys.readouterr().err) == warned


def test_adding_a_node_never_overwrites_existing_files(pki: Path) -> None:
    before = {path.name: path.read_bytes() for path in pki.iterdir()}
    with pytest.raises(CertsError, match=r"already has n1.pem, n1.key"):
        certs.create_certificates(pki, {"n9": (), "n1": ()}, now=NOW)
    assert {path.name: path.read_bytes() for path in pki.iterdir()} == before
    certs.create_certificates(pki, {"n3": ()}, now=NOW)
    assert (pki / "ca.pem").read_bytes() == before["ca.pem"]
    shake(NodeTls(files(pki, "n3"), "n3").peer_server, NodeTls(files(pki), "n1").peer_client)


@pytest.mark.parametrize("node", [{"ca": ()}, {"a/b": ()}, {"": ()}, {"n1": ("http://x",)}, {"n1": ("a b",)}])
def test_invalid_node_id_or_host_is_rejected(tmp_path: Path, node: dict[str, tuple[str, ...]]) -> None:
    with pytest.raises(CertsError):
        certs.create_certificates(tmp_path / "new", node, now=NOW)
    assert not (tmp_path / "new").exists()


def test_nodes_can_connect_during_every_step_of_ca_rotation(pki: Path) -> None:
    other = NodeTls(files(pki, "n2"), "n2")
    assert certs.add_ca(pki, now=NOW) == 2
    with pytest.raises(CertsError, match="renew"):
        certs.drop_old_cas(pki)
    # Step 1: the bundle is everywhere, all certificates are still old.
    bundled = NodeTls(files(pki, "n2"), "n2")
    shake(bundled.peer_server, NodeTls(files(pki), "n1").peer_client)
    # Step 2: one has a new certificate, the other not yet.
    certs.renew(pki, ["n1"], now=NOW)
    renewed = NodeTls(files(pki), "n1")
    shake(bundled.peer_server, renewed.peer_client)
    shake(renewed.peer_server, bundled.peer_client)
    with pytest.raises(ssl.SSLError):  # who has not got the bundle does not know it
        shake(other.peer_server, renewed.peer_client)
    certs.renew(pki, now=NOW)
    # Step 3.
    assert certs.drop_old_cas(pki) == 1
    new = NodeTls(files(pki), "n1")
    shake(new.peer_server, NodeTls(files(pki, "n2"), "n2").peer_client)
    with pytest.raises(ssl.SSLError):  # the old authority counts no more
        shake(new.peer_server, other.peer_client)


def test_renewal_keeps_the_names_and_changes_the_key(pki: Path) -> None:
    before = (pki / "n1.key").read_bytes()
    issued = certs.renew(pki, ["n1"], days=7, now=NOW)
    assert issued[0].names == ("db1.example", "127.0.0.1") and issued[0].expires == NOW + timedelta(days=7)
    assert (pki / "n1.key").read_bytes() != before and os.stat(pki / "n1.key").st_mode & 0o777 == 0o600
    with pytest.raises(CertsError, match="n7"):
        certs.renew(pki, ["n7"], now=NOW)


def test_certs_and_token_commands_report_status_without_leaking_secrets(tmp_path: Path) -> None:
    def run(*arguments: object) -> Any:
        return CliRunner().invoke(cli, [str(argument) for argument in arguments])

    done = run("certs", tmp_path / "pki", "--node", "n1=10.0.0.1,a.example", "--node", "n2=::1", "--days", 30)
    assert done.exit_code == 0, done.output
    assert f'tls_key = "{tmp_path}/pki/n1.key"' in done.stdout and "a.example" in done.stdout
    assert "PRIVATE" not in done.output
    again = run("certs", tmp_path / "pki", "--node", "n1", "--json")
    assert again.exit_code == 1 and '"code":"conflict"' in again.stdout
    assert run("certs", "renew", tmp_path / "pki", "--json").exit_code == 0
    assert run("certs", "renew", tmp_path / "pki", "--new-ca").exit_code == 0
    assert run("certs", "renew", tmp_path / "pki", "--drop-old-cas").exit_code == 1
    assert run("certs", "renew", tmp_path / "nothing").exit_code == 1
    assert run("certs", tmp_path / "x", "--days", 0).exit_code == 2
    made = run("token", "new", "--role", "read", "--name", "grafana", "--out", tmp_path / "t")
    assert made.exit_code == 0 and (tmp_path / "t").read_text().strip() not in made.output
    assert os.stat(tmp_path / "t").st_mode & 0o777 == 0o600
    assert run("token", "new", "--role", "read", "--name", "grafana", "--out", tmp_path / "t").exit_code == 1
    assert run("token", "new", "--role", "root", "--name", "x").exit_code == 2


# ---------------------------------------------------------------- refusing


def break_key(pki: Path) -> None:
    (pki / "n1.key").write_text("-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n")


def encrypt_key(pki: Path) -> None:
    from cryptography.hazmat.primitives import serialization as ser

    key = ser.load_pem_private_key((pki / "n1.key").read_bytes(), None)
    kept = ser.BestAvailableEncryption(b"pass")
    (pki / "n1.key").write_bytes(key.private_bytes(ser.Encoding.PEM, ser.PrivateFormat.PKCS8, kept))


def expire(pki: Path) -> None:
    ca, key = certs._load_ca(pki)
    made, own = certs.sign("n1", (), ca, key, start=NOW - timedelta(days=9), end=NOW - timedelta(hours=1))
    certs._write_key(pki / "n1.key", own)
    write_atomically(pki / "n1.pem", certs._pem(made))


def other_ca(pki: Path) -> None:
    ca, _ = certs.make_ca(NOW)
    write_atomically(pki / "ca.pem", certs._pem(ca))


BROKEN = {
    "missing": (lambda pki: (pki / "n1.pem").unlink(), "No such file"),
    "key of another": (lambda pki: (pki / "n1.key").write_bytes((pki / "n2.key").read_bytes()), "does not match"),
    "key no PEM": (break_key, "n1.key"),
    "key encrypted": (encrypt_key, "encrypted"),
    "cut off": (lambda pki: (pki / "n1.pem").write_bytes((pki / "n1.pem").read_bytes()[:200]), "n1.pem"),
    "empty CA": (lambda pki: (pki / "ca.pem").write_text(""), "ca.pem"),
    "CA is none": (lambda pki: (pki / "ca.pem").write_bytes((pki / "n2.pem").read_bytes()), "tls_ca"),
    "another CA": (other_ca, "self-signed|unable to get local issuer"),
    "expired": (expire, "expired.*certs renew"),
}


@pytest.mark.parametrize("what", BROKEN)
def test_unusable_files_are_reported_and_previous_certificates_stay_in_use(pki: Path, what: str) -> None:
    tls = NodeTls(files(pki), "n1")
    secret = (pki / "n1.key").read_text().splitlines()[1]
    breaks, says = BROKEN[what]
    breaks(pki)
    with pytest.raises(TlsError, match=says) as refused:
        tls.reload()
    assert secret not in str(refused.value)
    shake(tls.peer_server, tls.peer_client)
    config = NodeConfig(id="n1", data="/d", tls_cert=tls.files.cert, tls_key=tls.files.key, tls_ca=tls.files.ca)
    with pytest.raises(ConfigError, match=says):
        NodeSecurity(config)


def test_the_certificate_of_another_node_is_refused_at_start(pki: Path) -> None:
    with pytest.raises(TlsError, match="it was issued for n2, but this node is n1"):
        NodeTls(files(pki, "n2"), "n1")


def test_dns_name_does_not_override_node_uri(tmp_path: Path) -> None:
    certs.create_certificates(tmp_path, {"n3": ("n1",)}, now=NOW)
    with pytest.raises(TlsError, match="it was issued for n3, but this node is n1"):
        NodeTls(files(tmp_path, "n3"), "n1")
    assert node_ids_in_certificate({"subjectAltName": (("DNS", "n1"), ("URI", "https://x/"))}) == {"n1"}
    assert node_ids_in_certificate({"subject": ((("commonName", "n1"),),)}) == frozenset()


# ---------------------------------------------------------------- connecting


def test_peer_handshake_requires_a_certificate_from_the_cluster_ca(pki: Path, tmp_path: Path) -> None:
    certs.create_certificates(tmp_path / "other", {"n2": ()}, now=NOW)
    contexts = NodeTls(files(pki), "n1")
    stranger = NodeTls(files(tmp_path / "other", "n2"), "n2").peer_client
    believes = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    believes.check_hostname = False
    believes.load_verify_locations(pki / "ca.pem")
    with pytest.raises(ssl.SSLError, match="CERTIFICATE_VERIFY_FAILED"):
        shake(contexts.peer_server, stranger)
    with pytest.raises(ssl.SSLError, match="PEER_DID_NOT_RETURN_A_CERTIFICATE"):
        shake(contexts.peer_server, believes)
    shake(contexts.http_server, believes)  # HTTP asks for tokens, not for certificates


@pytest.mark.parametrize(
    ("side", "version"), [("peer_server", ssl.TLSVersion.TLSv1_2), ("http_server", ssl.TLSVersion.TLSv1_1)]
)
@pytest.mark.filterwarnings("ignore:ssl.TLSVersion:DeprecationWarning")
def test_older_protocols_are_refused(pki: Path, side: str, version: ssl.TLSVersion) -> None:
    contexts = NodeTls(files(pki), "n1")
    client = contexts.peer_client.current
    client.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    client.maximum_version = version
    client.set_ciphers("ALL:@SECLEVEL=0")
    with pytest.raises(ssl.SSLError, match=r"UNSUPPORTED_PROTOCOL|VERSION|NO_PROTOCOLS"):
        shake(getattr(contexts, side), client)


def test_reload_drops_old_ca_only_for_new_connections(pki: Path) -> None:
    tls = NodeTls(files(pki), "n1")
    old_peer = NodeTls(files(pki, "n2"), "n2").peer_client
    open_before = shake(tls.peer_server, old_peer)
    server = tls.peer_server
    certs.add_ca(pki, now=NOW)
    certs.renew(pki, now=NOW)
    certs.drop_old_cas(pki)
    tls.reload()
    assert tls.peer_server is server and isinstance(server, RotatingContext)
    with pytest.raises(ssl.SSLError):
        shake(server, old_peer)
    shake(server, NodeTls(files(pki, "n2"), "n2").peer_client)
    here, there = open_before
    there.write(b"still here")
    assert here.read(99) == b"still here"


def test_changed_files_are_reloaded_once_they_are_stable(pki: Path, tmp_path: Path) -> None:
    tokens = tmp_path / "tokens"
    tokens.write_text("admin " + "a" * 64 + " one\n")
    names = files(pki)
    config = NodeConfig(
        id="n1", data="/d", tls_cert=names.cert, tls_key=names.key, tls_ca=names.ca, token_file=str(tokens)
    )
    security, metrics, told = NodeSecurity(config), Metrics(), []
    security.on_tokens_changed = told.append

    def poll() -> tuple[int, int]:
        for what, watched in security._watched_files.items():
            security._report_reload(what, watched, watched.poll(), metrics)
        return metrics.counters["security_reloads"], metrics.counters["security_reloads_refused"]

    assert poll() == (0, 0)
    tokens.write_text("admin " + "b" * 64 + " two\nread " + "c" * 30)  # somebody is writing
    assert poll() == (0, 0)
    tokens.write_text("admin " + "b" * 64 + " two\nread " + "c" * 64 + " three\n")
    assert poll() == (0, 0) and poll() == (1, 0) and poll() == (1, 0)
    assert [len(table) for table in told] == [2]
    tokens.write_text("nonsense\n")
    poll()
    assert poll() == (1, 1) and poll() == (1, 1) and len(security.tokens or ()) == 2
    tokens.unlink()
    poll()
    assert poll() == (1, 2) and len(security.tokens or ()) == 2
    certs.renew(pki, days=5, now=NOW)
    poll()
    assert poll() == (2, 2)
    security.sample(metrics)
    assert metrics.gauges["tls_certificate_expires_seconds"] == (NOW + timedelta(days=5)).timestamp()


def test_refused_files_are_retried_without_a_change_and_reported_once(pki: Path, monkeypatch) -> None:
    names = files(pki)
    security = NodeSecurity(NodeConfig(id="n1", data="/d", tls_cert=names.cert, tls_key=names.key, tls_ca=names.ca))

    def outcomes() -> list[bool]:
        results = [security._watched_files["certificates"].poll() for _ in range(3 * POLLS_PER_RETRY)]
        return [result for result in results if result is not None]

    def deny(*args, **options) -> None:
        raise PermissionError(13, "Permission denied")

    certs.renew(pki, days=5, now=NOW)
    with monkeypatch.context() as patch:
        patch.setattr(ssl.SSLContext, "load_cert_chain", deny)
        assert outcomes() == [False]
    assert security.certificates_refused()
    assert outcomes() == [True]
    assert not security.certificates_refused()
    assert security.tls.expires_s == (NOW + timedelta(days=5)).timestamp()
