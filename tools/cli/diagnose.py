"""`lastgood diagnose`: collects facts about the cluster in one file, to send to somebody who helps."""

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
from lastgood_server.tools.cli.node import UNIT_CONFIG
from lastgood_server.tools.cli.output import announced
from lastgood_server.tools.local import FATAL_LINE_PREFIX
from lastgood_server.tools.local_secrets import Secrets
from lastgood_server.tools.localfiles import default_folder, last_cluster
from lastgood_server.tools.probe import fetch

T = TypeVar("T")
TAIL_BYTES: Final = 1 << 20
PACKAGES: Final = ("aiohttp", "lmdb", "msgspec", "numpy", "pysyncobj", "uvloop")
SPACE_FACTS: Final = (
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
            zip(client.endpoints, threads.map(lambda url: _node_facts(client, url), client.endpoints), strict=True)
        )
    if client.local and (cluster := last_cluster()) is not None:
        folders = [default_folder() / node.id for node in cluster.nodes]
        configs += tuple(folder / "node.toml" for folder in folders)
        logs += tuple(path.open("rb") for folder in folders if (path := folder / "node.log").exists())
    elif not configs and os.access(UNIT_CONFIG, os.R_OK):
        configs = (Path(UNIT_CONFIG),)
    found: Any = {
        "made": now.isoformat(timespec="seconds"),
        "here": _host_facts(),
        "nodes": nodes,
        "settings": {
            str(path): _result_or_problem(lambda path: clean_settings(path.read_bytes()), path) for path in configs
        },
        "logs": {log.name: _tail(log) for log in logs},
    }
    found = without_secrets(found)
    if hide_names:
        spaces = [one["name"] for node in nodes.values() for one in node.get("spaces") or []]
        found = without_names(found, [*spaces, *names_in(found)])
    path = file or Path(f"lastgood-diagnose-{now:%Y%m%dT%H%M%SZ}.json")
    text = json.dumps(found, indent=1, ensure_ascii=False) + "\n"
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="utf-8") as written:
        written.write(text)
    client.out.line({"file": str(path), "bytes": len(text.encode())}, f"wrote {path}; review it before sending")


def _result_or_problem(read: Callable[[T], Any], what: T) -> Any:
    try:
        return read(what)
    except (OSError, ValueError) as error:
        return {"problem": plain(error) if isinstance(error, OSError) else type(error).__name__}


def _host_facts() -> dict[str, Any]:
    """Describes this machine, without its name."""
    pages, size = os.sysconf("SC_PHYS_PAGES"), os.sysconf("SC_PAGE_SIZE")
    return {
        "lastgood": RELEASE,
        "python": platform.python_version(),
        "packages": {name: _result_or_problem(importlib.metadata.version, name) for name in PACKAGES},
        "kernel": f"{platform.system()} {platform.release()} {platform.machine()}",
        "cores": os.cpu_count(),
        "memory_bytes": pages * size,
        "load": os.getloadavg(),
    }


def _node_facts(client: Client, url: str) -> dict[str, Any]:
    """Collects what a node reports about itself and the cluster, as far as it answers."""
    trust = Secrets(client.cacert, client.token)
    asked_s = time.time()
    ready = fetch(url, "/readyz", trust=trust)
    if ready is None:
        return {"answers": False}
    found: dict[str, Any] = {"answers": True, "clock_ahead_s": None, "ready": _json(ready.body)}
    if date := ready.headers["Date"]:  # cut to whole seconds, so half a second behind on average
        ahead_s = parsedate_to_datetime(date).timestamp() + 0.5 - (asked_s + time.time()) / 2
        found["clock_ahead_s"] = round(ahead_s, 1)
    for name, path in (
        ("cluster", "/v1/cluster"),
        ("transfers", "/v1/transfers"),
        ("verify", "/v1/verify"),
        ("spaces", "/v1/spaces?limit=1000&consistency=stale"),
        ("metrics", "/metrics"),
    ):
        answer = fetch(url, path, trust=trust)
        if answer is None or answer.status != 200:
            found[name] = None
        elif name == "metrics":
            lines = answer.body.decode().splitlines()
            found[name] = [line for line in lines if not line.startswith("#") and "_created" not in line]
        else:
            found[name] = _json(answer.body)
    if found["spaces"]:
        found["spaces"] = [{name: one.get(name) for name in SPACE_FACTS.split()} for one in found["spaces"]]
    return found


def _json(body: bytes) -> Any:
    try:
        return json.loads(body)
    except ValueError:
        return None


def _tail(log: Any) -> dict[str, Any]:
    """Returns the newest lines of a log, which may be a pipe."""
    if log.seekable():
        log.seek(max(0, log.seek(0, os.SEEK_END) - TAIL_BYTES))
    with log:
        lines = log.read()[-TAIL_BYTES:].decode(errors="replace").splitlines()
    kept, left_out = clean_log(lines)
    return {"lines": kept, "left_out": left_out}


# ------------------------------------------------------------------
# Removes secrets and users' data from log lines, settings and answers.
#
# Settings, errors and log lines that may quote users keep only the fields that are known to be harmless. Then anything
# that looks like a secret is removed from all strings, in case somebody put one in the wrong place.

LINES_MAX: Final = 1_000
TEXT_CHARS_MAX: Final = 400
OWN_ERRORS: Final = frozenset({"Corrupt", "FailStop", "StaysHalted", "ConfigError", "FolderBusy", "NewerLevel"})
SAFE_LOG_FIELDS: Final = frozenset({"at", "level", "log", "event", "node", "op", "space", "by"})
SECRETS: Final = re.compile(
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
FRAME: Final = re.compile(r'^ *File "[^"]*?([^/"]+/[^/"]+)", line (\d+), in (\S+)', re.MULTILINE)


def clean_log(lines: Iterable[str]) -> tuple[list[dict[str, Any]], int]:
    """Returns the newest lines of a node's log, and how many lines were dropped because they are not in the node's
    format."""
    kept, left_out = [], 0
    for line in lines:
        if line.startswith(FATAL_LINE_PREFIX):
            kept.append({"ended": line.strip()[:TEXT_CHARS_MAX]})
            continue
        try:
            found = json.loads(line)
        except ValueError:
            found = None
        if isinstance(found, dict) and "event" in found:
            kept.append(dict(_facts(found)))
        else:
            left_out += bool(line.strip())
    return kept[-LINES_MAX:], left_out


def _facts(line: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yields the harmless facts of a line: numbers, words that nodes chose, names of spaces, and errors of the
    system."""
    quotes_users = line.get("log") == "cluster.changes" or line["event"] == "library.message"
    for name, value in line.items():
        if name == "error" and isinstance(value, dict):
            yield name, _error(value)
        elif value is None or isinstance(value, bool | int | float):
            yield name, value
        elif isinstance(value, str) and (name in SAFE_LOG_FIELDS or not quotes_users):
            yield name, value[:TEXT_CHARS_MAX]


def _error(error: Mapping[str, Any]) -> dict[str, Any]:
    """Returns type and place of an error. Its text is only included if it can't quote users' data."""
    kind = str(error.get("type"))
    known = getattr(builtins, kind, None)
    is_safe = kind in OWN_ERRORS or (isinstance(known, type) and issubclass(known, OSError))
    frames = [f"{path}:{line} {name}" for path, line, name in FRAME.findall(str(error.get("trace")))]
    return {
        "type": kind,
        **({"text": str(error.get("text"))[:TEXT_CHARS_MAX]} if is_safe else {}),
        "frames": frames[-12:],
    }


def clean_settings(raw: bytes) -> dict[str, Any]:
    """Returns the settings of a `node.toml`. Paths, except `data`, become "set": somebody may have pasted a token
    there.

    Raises ValueError.
    """
    values = tomllib.loads(decode_text(raw))
    known = {name: value for name, value in values.items() if name in NodeConfig.__dataclass_fields__}
    return {name: "set" if name in PATHS and name != "data" else value for name, value in known.items()}


def without_secrets(value: Any) -> Any:
    """Returns the document without anything in its strings that looks like a secret."""
    if isinstance(value, str):
        return SECRETS.sub("[redacted]", value)
    if isinstance(value, dict):
        return {without_secrets(name): without_secrets(each) for name, each in value.items()}
    return [without_secrets(each) for each in value] if isinstance(value, list) else value


def without_names(value: Any, names: Iterable[str]) -> Any:
    """Returns the document with these names replaced by `space-1`, `space-2` …"""
    aliases = {name: f"space-{number}" for number, name in enumerate(sorted(set(names) - {""}), 1)}
    if not aliases:
        return value
    longest_first = sorted(aliases, key=len, reverse=True)
    pattern = re.compile(rf"(?<![\w.-])(?:{'|'.join(map(re.escape, longest_first))})(?![\w-])")

    def hide(value: Any) -> Any:
        if isinstance(value, str):
            return pattern.sub(lambda found: aliases[found[0]], value)
        if isinstance(value, dict):
            return {name: hide(each) for name, each in value.items()}
        return [hide(each) for each in value] if isinstance(value, list) else value

    return hide(value)


def names_in(value: Any) -> Iterator[str]:
    """Yields names and prefixes of spaces that a document has under `space`, `prefix` or `spaces`."""
    if isinstance(value, dict):
        for name, each in value.items():
            if name in ("space", "prefix") and isinstance(each, str):
                yield each
            elif name == "spaces" and isinstance(each, list):
                yield from (one for one in each if isinstance(one, str))
            yield from names_in(each)
    elif isinstance(value, list):
        for each in value:
            yield from names_in(each)
