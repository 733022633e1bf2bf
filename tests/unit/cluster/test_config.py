"""Validation, precedence, parsing and serialization of a node's configuration."""

import re
from pathlib import Path

import click
import pytest

from lastgood_server.cluster.config import ConfigError, NodeConfig, Peer, collector_address, config_to_toml, load_config
from lastgood_server.cluster.security.tokens import TokenFileError, load_tokens, new_token, token_line
from lastgood_server.tools.cli.client import read_token

PEER = {"id": "n2", "raft": "127.0.0.1:1", "bulk": "127.0.0.1:2", "http": "http://127.0.0.1:3"}


def test_environment_and_overrides_take_precedence_over_the_file(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text('id = "n1"\ndata = "/d"\njournal_bytes_max = 1000000\nlog_level = "warning"\n')
    environ = {"LASTGOOD_JOURNAL_BYTES_MAX": "2000000", "LASTGOOD_INSECURE": "true"}
    config = load_config(str(path), environ, {"log_level": "error"})
    assert (config.journal_bytes_max, config.log_level, config.insecure) == (2_000_000, "error", True)


def test_empty_variables_are_ignored(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text('id = "n1"\ndata = "/d"\ntoken_file = "/tokens"\nallowed_hosts = ["games"]\n')
    environ = {f"LASTGOOD_{name}": "" for name in ("ID", "DATA", "TOKEN_FILE", "ALLOWED_HOSTS", "JOURNAL_BYTES_MAX")}
    assert load_config(str(path), environ) == load_config(str(path), {})


def test_written_configuration_loads_unchanged(tmp_path: Path) -> None:
    config = NodeConfig(
        id="n1", data='/a "quoted" folder', peers=(Peer(**PEER),), allowed_hosts=("a", "b"), insecure=True
    )
    path = tmp_path / "node.toml"
    path.write_text(config_to_toml(config))
    assert load_config(str(path), {}) == config


@pytest.mark.parametrize(
    ("changed", "named"),
    [
        ({"id": "no/slash"}, "id"),
        ({"http_listen": "127.0.0.1"}, "http_listen"),
        ({"http_listen": "0.0.0.0:1"}, "insecure"),
        ({"bulk_listen": "example.org:1"}, "insecure"),
        ({"journal_bytes_max": 5}, "journal_bytes_max"),
        ({"heartbeat_ms": 200}, "heartbeat_ms"),
        ({"election_ms_max": 400}, "election_ms_m"),
        ({"batch_bytes_max": 1 << 21}, "batch_bytes_max"),
        ({"log_level": "loud"}, "log_level.*Expected debug, info, warning or error"),
        ({"cluster_id": "a b"}, "cluster_id.*Expected a name"),
        ({"tls_cert": "/c", "tls_ca": "/a"}, "must be set together, got only tls_cert and tls_ca"),
        ({"http_listen": "0.0.0.0:1", "tls_cert": "/c", "tls_key": "/k", "tls_ca": "/a"}, "http_listen.*token_file"),
        ({"raft_listen": "10.0.0.1:1", "token_file": "/t"}, "raft_listen.*tls_cert"),
        ({"bulk_listen": "[::]:1", "token_file": "/t"}, "bulk_listen.*lastgood certs"),
        ({"peers": [PEER], "tls_cert": "/c", "tls_key": "/k", "tls_ca": "/a"}, "peers.n2.http.*https://"),
        ({"colour": "red"}, "colour"),
        ({"journal_bytes_max": "many"}, "journal_bytes_max"),
        ({"insecure": 1}, "insecure"),
        ({"peers": [{"id": "n2"}]}, "peers"),
        ({"peers": [PEER, PEER]}, "twice"),
        ({"peers": [{**PEER, "http": "ftp://x"}]}, "http"),
    ],
)
def test_error_names_the_invalid_setting(changed: dict[str, object], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        load_config(None, {}, {"id": "n1", "data": "/d", **changed})


def test_public_listeners_are_allowed_if_secured_or_marked_insecure() -> None:
    listen = {"http_listen": "0.0.0.0:1", "raft_listen": "0.0.0.0:2", "bulk_listen": "[::]:3"}
    files = {"tls_cert": "/c", "tls_key": "/k", "tls_ca": "/a", "token_file": "/t"}
    secured = load_config(None, {}, {"id": "n1", "data": "/d", **listen, **files})
    assert secured.advertised.http == "https://0.0.0.0:1"
    load_config(None, {}, {"id": "n1", "data": "/d", **listen, "insecure": True})
    # Tokens alone are enough where nodes talk over loopback.
    load_config(None, {}, {"id": "n1", "data": "/d", "http_listen": "0.0.0.0:1", "token_file": "/t"})


def test_number_with_underscores_in_the_environment_is_rejected() -> None:
    with pytest.raises(ConfigError, match="1_000"):
        load_config(None, {"LASTGOOD_JOURNAL_BYTES_MAX": "1_000"}, {"id": "n1", "data": "/d"})


def test_error_names_missing_required_settings() -> None:
    with pytest.raises(ConfigError, match="id and data"):
        load_config(None, {})


def test_a_journal_segment_is_at_most_a_quarter_of_the_journal() -> None:
    config = NodeConfig(id="n1", data="/d", journal_bytes_max=1 << 20)
    assert config.journal_segment_bytes() == 1 << 18


@pytest.mark.parametrize(
    ("written", "host", "port", "path"),
    [
        ("http://tempo:4318", "tempo", 4318, "/v1/traces"),
        ("http://tempo:4318/", "tempo", 4318, "/v1/traces"),
        ("http://tempo:4318/v1/traces/", "tempo", 4318, "/v1/traces"),
        ("HTTP://tempo:4318", "tempo", 4318, "/v1/traces"),
        ("http://tempo/?key=a", "tempo", 80, "/v1/traces?key=a"),
        ("https://tempo/of/its/own/?key=a&b", "tempo", 443, "/of/its/own/?key=a&b"),
        ("http://[::1]/", "::1", 80, "/v1/traces"),
    ],
)
def test_collector_url_gets_default_port_and_path(written: str, host: str, port: int, path: str) -> None:
    assert NodeConfig(id="n1", data="/d", trace_to=written).trace_to == written
    assert collector_address(written)[1:] == (host, port, path)


@pytest.mark.parametrize("written", ["tempo:4318", "http://", "http://tempo:99999", "http://[::1", "ftp://tempo"])
def test_invalid_collector_url_is_rejected(written: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(f"trace_to: '{written}' is not a URL")):
        NodeConfig(id="n1", data="/d", trace_to=written)


def test_peers_may_name_the_node_itself() -> None:
    me = Peer("n1", "a:1", "a:2", "http://a:3")
    config = NodeConfig(id="n1", data="/d", peers=(me, Peer(**PEER)))
    assert config.advertised == me
    assert [peer.id for peer in config.other_peers] == ["n2"]


def test_client_token_file_in_the_environment_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "client").write_text(new_token() + "\n")
    (tmp_path / "own").write_text("a-token-that-we-have-not-made")
    (tmp_path / "table").write_text(token_line(new_token(), "read", "me") + "\n")
    config = tmp_path / "n1.toml"
    config.write_text('id = "n1"\ndata = "/d"\ntoken_file = "/its/own"\n')
    for given, used in (
        ("client", None),
        ("own", None),
        ("table", tmp_path / "table"),
        ("missing", tmp_path / "missing"),
    ):
        environ = {"LASTGOOD_TOKEN_FILE": str(tmp_path / given)}
        assert load_config(str(config), environ).token_file == str(used or "/its/own")
        assert load_config(None, environ, {"id": "n1", "data": "/d"}).token_file == (used and str(used))


def saved_as(text: str) -> dict[str, bytes]:
    """The same text as editors save it."""
    return {
        "byte-order mark": text.encode("utf-8-sig"),
        "UTF-16": text.encode("utf-16"),
        "UTF-16, big-endian": b"\xfe\xff" + text.encode("utf-16-be"),
        "UTF-16 without a mark": text.encode("utf-16-le"),
        "CRLF": text.replace("\n", "\r\n").encode(),
        "CR": text.replace("\n", "\r").encode(),
        "tabs": text.replace(" ", "\t").encode(),
    }


def test_settings_and_tokens_accept_common_encodings_and_line_endings(tmp_path: Path) -> None:
    token = new_token()
    file = tmp_path / "saved"
    for way, raw in saved_as('id = "n1"\ndata = "/d" # größer\nlog_level = "INFO"\n').items():
        file.write_bytes(raw)
        assert load_config(str(file), {}) == NodeConfig(id="n1", data="/d"), way
    for way, raw in saved_as(f"# für uns\n{token_line(token, 'read', 'me')}\n").items():
        file.write_bytes(raw)
        assert load_tokens(str(file)).find(token), way
        file.write_bytes(raw.replace(b"read", b"Read"))
        assert load_tokens(str(file)).find(token), way
    for way, raw in saved_as(f"{token}\n").items():
        file.write_bytes(raw)
        assert read_token(str(file)) == token, way


@pytest.mark.parametrize("raw", ['data = "/größer"\n'.encode("latin-1"), b"SQLite format 3\0"])
def test_unsupported_encoding_error_recommends_utf8(tmp_path: Path, raw: bytes) -> None:
    file = tmp_path / "saved"
    file.write_bytes(raw)
    for read in (lambda path: load_config(path, {}), load_tokens, read_token):
        with pytest.raises((ConfigError, TokenFileError, click.UsageError), match="save the file as UTF-8"):
            read(str(file))


def test_settings_accept_units_and_comma_separated_lists(tmp_path: Path) -> None:
    given = {"drain_ms": "20s", "audit_interval_ms": "1.5 min", "ballast_bytes": "32M", "audit_bytes": "128 kB"}
    given |= {"scrub_bytes_per_s": "2MiB/s", "allowed_hosts": "db1.example, db2.example", "undo_bytes_total": "1000000"}
    file = tmp_path / "node.toml"
    file.write_text("\n".join(f'{name} = "{text}"' for name, text in {"id": "n1", "data": "/d", **given}.items()))
    environ = {f"LASTGOOD_{name.upper()}": text for name, text in given.items()}
    for config in (load_config(str(file), {}), load_config(None, environ, {"id": "n1", "data": "/d"})):
        assert (config.drain_ms, config.audit_interval_ms, config.ballast_bytes) == (20_000, 90_000, 32 << 20)
        assert (config.audit_bytes, config.scrub_bytes_per_s, config.undo_bytes_total) == (128_000, 2 << 20, 1_000_000)
        assert config.allowed_hosts == ("db1.example", "db2.example")
    for name, wrong in (("drain_ms", "20 MiB"), ("ballast_bytes", "32X"), ("ballast_bytes", "0.3B"), ("drain_ms", "")):
        with pytest.raises(ConfigError, match=f"{name}: '{wrong}' can't be used. Expected a whole number of"):
            load_config(None, {}, {"id": "n1", "data": "/d", name: wrong})


def test_age_at_which_history_is_erased_refuses_a_lowercase_m() -> None:
    node = {"id": "n1", "data": "/d"}
    with pytest.raises(ConfigError, match="write 1min for minutes, or 30d for months"):
        load_config(None, {}, node | {"archive_age_ms_max": "1m"})
    assert load_config(None, {}, node | {"archive_age_ms_max": "1min"}).archive_age_ms_max == 60_000
    assert load_config(None, {}, node | {"archive_changes_ms": "1440m"}).archive_changes_ms == 86_400_000


@pytest.mark.parametrize("name", ["archive_age_ms_max", "archive_changes_ms"])
def test_ages_accept_days_and_weeks_but_not_an_uppercase_m(name: str) -> None:
    node = {"id": "n1", "data": "/d"}
    for text, days in (("4w", 28), ("30 days", 30), ("1 Week", 7), ("2880min", 2), ("2880 MIN", 2), ("3D", 3)):
        assert getattr(load_config(None, {}, node | {name: text}), name) == days * 86_400_000
    for text in ("6M", " 6 M ", "1.5M"):
        with pytest.raises(ConfigError, match=f"{name}: '{text}'.*ambiguous"):
            load_config(None, {}, node | {name: text})
        with pytest.raises(ConfigError, match=f"{name.upper()}: '{text}'.*ambiguous"):
            load_config(None, {f"LASTGOOD_{name.upper()}": text}, node)
    assert load_config(None, {}, node | {"drain_ms": "1M"}).drain_ms == 60_000


@pytest.mark.parametrize("period", [7, "23h", "366d"])
def test_period_of_individual_changes_is_bounded(period: object) -> None:
    with pytest.raises(ConfigError, match=r"archive_changes_ms: \d+ ms is not between 1d and 365d"):
        load_config(None, {}, {"id": "n1", "data": "/d", "archive_changes_ms": period})


def test_relative_paths_are_resolved_against_the_configuration_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    file = tmp_path / "node.toml"
    file.write_text('id = "n1"\ndata = "~/lg"\ntoken_file = "tokens"\n')
    config = load_config(str(file), {})
    assert (config.data, config.token_file) == (str(tmp_path / "home/lg"), str(tmp_path / "tokens"))
    assert load_config(str(file), {"LASTGOOD_DATA": "~/other"}).data == str(tmp_path / "home/other")
    file.write_text('id = "n1"\ndata = "~nobody-of-that-name/lg"\n')
    with pytest.raises(ConfigError, match="data: cannot resolve '~nobody-of-that-name/lg'"):
        load_config(str(file), {})


def test_existing_data_in_the_working_directory_is_still_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old, file = tmp_path / "elsewhere" / "lg", tmp_path / "node.toml"
    old.mkdir(parents=True)
    (old / "identity").touch()
    monkeypatch.chdir(old.parent)
    (old.parent / "tokens").touch()
    file.write_text('id = "n1"\ndata = "lg"\ntoken_file = "tokens"\n')
    config = load_config(str(file), {})
    assert (config.data, config.token_file) == (str(old), str(old.parent / "tokens"))
    old.rename(tmp_path / "lg")
    assert load_config(str(file), {}).data == str(tmp_path / "lg")
