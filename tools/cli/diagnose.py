"""`lastgood diagnose`: collects information about a cluster in one file, for a support request."""

from __future__ import annotations

import builtins
import importlib.metadata
import json
import os
import platform
import re
import time
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from lastgood_server.cluster.config import PATHS, NodeConfig
from lastgood_server.cluster.telemetry.logs import plain
from lastgood_server.cluster.units import decode_text
from lastgood_server.node.log.levels import RELEASE
from lastgood_server.tools.cli.client import Client, client_options
from lastgood_server.tools.cli.node import UNIT_CONFIG_PATH
from lastgood_server.tools.cli.output import announced
from lastgood_server.tools.local import FATAL_LINE_PREFIX
from lastgood_server.tools.local_secrets import Secrets
from lastgood_server.tools.localfiles import default_folder, last_cluster
from lastgood_server.tools.probe import fetch

T = TypeVar("T")
LOG_TAIL_BYTES: Final = 1 << 20
PACKAGES: Final = ("aiohttp", "lmdb", "msgspec", "numpy", "pysyncobj", "uvloop")
SPACE_FIELDS: Final = (
    "name uid page_size size pages lvc epoch state dirty_pages last_snapshot undo_from_lvc policy max_pages created"
)


@click.command(
    epilog="\b\nExample:\n  lastgood diagnose --hide-names\n"
    "  journalctl -u lastgood -o cat -n 1000 | lastgood diagnose --log -"
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), required=False)
@click.option("--config", "configs", multiple=True, type=click.Path(path_type=Path), help="A node.toml to include.")
@click.option("--log", "logs", multiple=True, type=click.File("rb"), help="A node's log to include, or - for stdin.")
@click.option("--hide-names", is_flag=True, help="Replace space names with space-1, space-2 and so on.")
@client_options
def diagnose(
    client: Client, file: Path | None, configs: tuple[Path, ...], logs: tuple[Any, ...], hide_names: bool
) -> None:
    """Collect diagnostics in FILE for a support request. Works even if nodes are down.

    The file contains versions, status, settings, metrics, space sizes, check results, clock skew and recent log lines.
    It contains no secrets and no space content. Logs and settings of a local cluster are included automatically; add
    others with --log and --config.
    """
    now = datetime.now(UTC)
    with announced(client.waiting), ThreadPoolExecutor(len(client.endpoints)) as threads:
        nodes = dict(
            zip(client.endpoints, threads.map(lambda url: _describe_node(client, url), client.endpoints), strict=True)
        )
    if client.local and (cluster := last_cluster()) is not None:
        directories = [default_folder() / node.id for node in cluster.nodes]
        configs += tuple(directory / "node.toml" for directory in directories)
        logs += tuple(path.open("rb") for directory in directories if (path := directory / "node.log").exists())
    elif not configs and os.access(UNIT_CONFIG_PATH, os.R_OK):
        configs = (Path(UNIT_CONFIG_PATH),)
    report: Any = {
        "made": now.isoformat(timespec="seconds"),
        "here": _describe_host(),
        "nodes": nodes,
        "settings": {
            str(path): _result_or_problem(lambda path: clean_settings(path.read_bytes()), path) for path in configs
        },
        "logs": {log.name: _read_log_tail(log) for log in logs},
    }
    report = without_secrets(report)
    if hide_names:
        space_names = [space["name"] for node in nodes.values() for space in node.get("spaces") or []]
        report = without_names(report, [*space_names, *names_in(report)])
    path = file or Path(f"lastgood-diagnose-{now:%Y%m%dT%H%M%SZ}.json")
    text = json.dumps(report, indent=1, ensure_ascii=False) + "\n"
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="utf-8") as report_file:
        report_file.write(text)
    client.out.line({"file": str(path), "bytes": len(text.encode())}, f"wrote {path}; review it before sending")


def _result_or_problem(read: Callable[[T], Any], source: T) -> Any:
    try:
        return read(source)
    except (OSError, ValueError) as error:
        return {"problem": plain(error) if isinstance(error, OSError) else type(error).__name__}


def _describe_host() -> dict[str, Any]:
    """Describes this machine, without its name."""
    page_count, page_bytes = os.sysconf("SC_PHYS_PAGES"), os.sysconf("SC_PAGE_SIZE")
    return {
        "lastgood": RELEASE,
        "python": platform.python_version(),
        "packages": {name: _result_or_problem(importlib.metadata.version, name) for name in PACKAGES},
        "kernel": f"{platform.system()} {platform.release()} {platform.machine()}",
        "cores": os.cpu_count(),
        "memory_bytes": page_count * page_bytes,
        "load": os.getloadavg(),
    }


def _describe_node(client: Client, url: str) -> dict[str, Any]:
    """Collects what a node reports about itself and the cluster. A section is None if its request fails."""
    trust = Secrets(client.cacert, client.token)
    sent_s = time.time()
    readiness = fetch(url, "/readyz", trust=trust)
    if readiness is None:
        return {"answers": False}
    sections: dict[str, Any] = {"answers": True, "clock_ahead_s": None, "ready": _parse_json(readiness.body)}
    if date := readiness.headers["Date"]:  # cut to whole seconds, so half a second behind on average
        ahead_s = parsedate_to_datetime(date).timestamp() + 0.5 - (sent_s + time.time()) / 2
        sections["clock_ahead_s"] = round(ahead_s, 1)
    for name, path in (
        ("cluster", "/v1/cluster"),
        ("transfers", "/v1/transfers"),
        ("verify", "/v1/verify"),
        ("spaces", "/v1/spaces?limit=1000&consistency=stale"),
        ("metrics", "/metrics"),
    ):
        response = fetch(url, path, trust=trust)
        if response is None or response.status != 200:
            sections[name] = None
        elif name == "metrics":
            lines = response.body.decode().splitlines()
            sections[name] = [line for line in lines if not line.startswith("#") and "_created" not in line]
        else:
            sections[name] = _parse_json(response.body)
    if sections["spaces"]:
        sections["spaces"] = [{name: space.get(name) for name in SPACE_FIELDS.split()} for space in sections["spaces"]]
    return sections


def _parse_json(body: bytes) -> Any:
    try:
        return json.loads(body)
    except ValueError:
        return None


def _read_log_tail(log: Any) -> dict[str, Any]:
    """Returns the newest lines of a log, which may be a pipe."""
    if log.seekable():
        log.seek(max(0, log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
    with log:
        lines = log.read()[-LOG_TAIL_BYTES:].decode(errors="replace").splitlines()
    records, omitted_count = clean_log(lines)
    return {"lines": records, "left_out": omitted_count}


# ------------------------------------------------------------------
# Removes secrets and users' data from log lines, settings and answers.
#
# Settings, errors and log lines that may quote users keep only the fields that are known to be harmless. Then anything
# that looks like a secret is removed from all strings, in case somebody put one in the wrong place.

LINES_MAX: Final = 1_000
TEXT_CHARS_MAX: Final = 400
SAFE_ERROR_TYPES: Final = frozenset({"Corrupt", "FailStop", "StaysHalted", "ConfigError", "FolderBusy", "NewerLevel"})
SAFE_LOG_FIELDS: Final = frozenset({"at", "level", "log", "event", "node", "op", "space", "by"})
SECRET_PATTERN: Final = re.compile(
    r"""lg_[A-Za-z0-9_-]{16,}              # a token of ours
    | (?<=://)[^/@\s"]+@                   # user and password in a URL
    | (?i:bearer|basic)\s+[^\s"]{8,}
    | \b(?:AKIA|ASIA)[A-Z0-9]{16}\b        # a key of S3
    | -----BEGIN[ ][\s\S]*                 # PEM
    | (?i:(?:password|secret|token|signature|credential)[a-z_-]*\s*[=:]\s*)[^\s"&]+
    | (?<![0-9a-fA-F])[0-9a-fA-F]{65,}     # bytes that were logged; digests are shorter
    """,
    re.VERBOSE,
)
TRACEBACK_FRAME: Final = re.compile(r'^ *File "[^"]*?([^/"]+/[^/"]+)", line (\d+), in (\S+)', re.MULTILINE)


def clean_log(lines: Iterable[str]) -> tuple[list[dict[str, Any]], int]:
    """Returns the safe fields of the newest log records, and the number of lines omitted as unrecognized."""
    records, omitted_count = [], 0
    for line in lines:
        if line.startswith(FATAL_LINE_PREFIX):
            records.append({"ended": line.strip()[:TEXT_CHARS_MAX]})
            continue
        try:
            record = json.loads(line)
        except ValueError:
            record = None
        if isinstance(record, dict) and "event" in record:
            records.append(dict(_safe_fields(record)))
        else:
            omitted_count += bool(line.strip())
    return records[-LINES_MAX:], omitted_count


def _safe_fields(record: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yields the fields that are safe to share: numbers, node-generated text, space names and cleaned errors."""
    may_contain_user_data = record.get("log") == "cluster.changes" or record["event"] == "library.message"
    for name, value in record.items():
        if name == "error" and isinstance(value, dict):
            yield name, _clean_error(value)
        elif value is None or isinstance(value, bool | int | float):
            yield name, value
        elif isinstance(value, str) and (name in SAFE_LOG_FIELDS or not may_contain_user_data):
            yield name, value[:TEXT_CHARS_MAX]


def _clean_error(error: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the type and stack frames of an error. Its message is included only if it cannot contain user data."""
    type_name = str(error.get("type"))
    builtin_type = getattr(builtins, type_name, None)
    is_safe = type_name in SAFE_ERROR_TYPES or (isinstance(builtin_type, type) and issubclass(builtin_type, OSError))
    frames = [f"{path}:{line} {name}" for path, line, name in TRACEBACK_FRAME.findall(str(error.get("trace")))]
    return {
        "type": type_name,
        **({"text": str(error.get("text"))[:TEXT_CHARS_MAX]} if is_safe else {}),
        "frames": frames[-12:],
    }


def clean_settings(raw: bytes) -> dict[str, Any]:
    """Returns the recognized settings of a `node.toml`. Raises ValueError if it cannot be parsed.

    All paths except `data` are replaced with "set", because someone may have pasted a token in place of a path.
    """
    values = tomllib.loads(decode_text(raw))
    settings = {name: value for name, value in values.items() if name in NodeConfig.__dataclass_fields__}
    return {name: "set" if name in PATHS and name != "data" else value for name, value in settings.items()}


def without_secrets(value: Any) -> Any:
    """Returns a copy of a document in which anything that resembles a secret is redacted."""
    if isinstance(value, str):
        return SECRET_PATTERN.sub("[redacted]", value)
    if isinstance(value, dict):
        return {without_secrets(name): without_secrets(child) for name, child in value.items()}
    return [without_secrets(child) for child in value] if isinstance(value, list) else value


def without_names(value: Any, names: Iterable[str]) -> Any:
    """Returns the document with these names replaced by `space-1`, `space-2` …"""
    aliases = {name: f"space-{number}" for number, name in enumerate(sorted(set(names) - {""}), 1)}
    if not aliases:
        return value
    longest_first = sorted(aliases, key=len, reverse=True)
    pattern = re.compile(rf"(?<![\w.-])(?:{'|'.join(map(re.escape, longest_first))})(?![\w-])")

    def replace_names(value: Any) -> Any:
        if isinstance(value, str):
            return pattern.sub(lambda match: aliases[match[0]], value)
        if isinstance(value, dict):
            return {name: replace_names(child) for name, child in value.items()}
        return [replace_names(child) for child in value] if isinstance(value, list) else value

    return replace_names(value)


def names_in(value: Any) -> Iterator[str]:
    """Yields the space names and prefixes in all `space`, `prefix` and `spaces` fields of a document."""
    if isinstance(value, dict):
        for name, child in value.items():
            if name in ("space", "prefix") and isinstance(child, str):
                yield child
            elif name == "spaces" and isinstance(child, list):
                yield from (item for item in child if isinstance(item, str))
            yield from names_in(child)
    elif isinstance(value, list):
        for child in value:
            yield from names_in(child)
