"""`lastgood diagnose`: collects information about a cluster in one file, for a support request."""

import importlib.metadata
import json
import os
import platform
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any, Final

import click

from lastgood.process.text_files import read_small_file
from lastgood_server.cluster.telemetry.logs import format_error_for_user
from lastgood_server.node.log.levels import RELEASE
from lastgood_server.tools.cli.client import Client, client_options
from lastgood_server.tools.cli.nodes.diagnose_redaction import (
    clean_log,
    clean_settings,
    names_in,
    without_names,
    without_secrets,
)
from lastgood_server.tools.cli.nodes.node import UNIT_CONFIG_PATH
from lastgood_server.tools.cli.output import announce_if_slow, size_text
from lastgood_server.tools.local_secrets import Secrets
from lastgood_server.tools.localfiles import default_cluster_directory, last_cluster
from lastgood_server.tools.probe import fetch

LOG_TAIL_BYTES: Final = 1 << 20
PIPED_LOG_BYTES_MAX: Final = 4 << 30
PACKAGES: Final = ("aiohttp", "lmdb", "msgspec", "numpy", "pysyncobj", "uvloop")
SPACE_FIELDS: Final = (
    "name uid page_size size pages lvc epoch state dirty_pages last_snapshot undo_from_lvc policy max_pages created"
)


@click.command(
    epilog="\b\nExample:\n  lastgood diagnose\n  journalctl -u lastgood -o cat -n 1000 | lastgood diagnose --log -"
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), required=False)
@click.option("--config", "configs", multiple=True, type=click.Path(path_type=Path), help="A node.toml to include.")
@click.option("--log", "logs", multiple=True, type=click.File("rb"), help="A node's log to include, or - for stdin.")
@click.option("--show-names/--hide-names", help="Include the names of spaces and keys.  [default: hide them]")
@client_options
def diagnose(
    client: Client, file: Path | None, configs: tuple[Path, ...], logs: tuple[Any, ...], show_names: bool
) -> None:
    """Collect diagnostics in FILE for a support request. Works even if nodes are down.

    The file contains versions, status, settings, metrics, space sizes, check results, clock skew and recent log lines.
    It contains no secrets and no space content. Names can be secrets too, such as session IDs, so they are replaced
    with space-1, space-2 and so on. Logs and settings of a local cluster are included automatically; add others with
    --log and --config.
    """
    now = datetime.now(UTC)
    with announce_if_slow(client.waiting_message), ThreadPoolExecutor(len(client.endpoints)) as threads:
        descriptions = threads.map(lambda url: _describe_node(client, url), client.endpoints)
        nodes = dict(zip(client.endpoints, descriptions, strict=True))
    if client.local and (cluster := last_cluster()) is not None:
        directories = [default_cluster_directory() / node.id for node in cluster.nodes]
        configs += tuple(directory / "node.toml" for directory in directories)
        logs += tuple(path.open("rb") for directory in directories if (path := directory / "node.log").exists())
    elif not configs and os.access(UNIT_CONFIG_PATH, os.R_OK):
        configs = (Path(UNIT_CONFIG_PATH),)
    report: Any = {
        "made": now.isoformat(timespec="seconds"),
        "here": _describe_host(),
        "nodes": nodes,
        "settings": {
            str(path): _result_or_problem(lambda name: clean_settings(read_small_file(name)), str(path))
            for path in configs
        },
        "logs": {log.name: _read_log_tail(log) for log in logs},
    }
    report = without_secrets(report)
    if not show_names:
        space_names = [space["name"] for node in nodes.values() for space in node.get("spaces") or []]
        report = without_names(report, [*space_names, *names_in(report)])
    path = file or Path(f"lastgood-diagnose-{now:%Y%m%dT%H%M%SZ}.json")
    text = json.dumps(report, indent=1, ensure_ascii=False) + "\n"
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="utf-8") as report_file:
        report_file.write(text)
    client.out.line({"file": str(path), "bytes": len(text.encode())}, f"wrote {path}; review it before sending")


def _result_or_problem[T](read: Callable[[T], Any], source: T) -> Any:
    try:
        return read(source)
    except (OSError, ValueError) as error:
        return {"problem": format_error_for_user(error) if isinstance(error, OSError) else type(error).__name__}


def _describe_host() -> dict[str, Any]:
    """Describes this machine, without its name."""
    page_count = os.sysconf("SC_PHYS_PAGES")
    page_bytes = os.sysconf("SC_PAGE_SIZE")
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
    trust = Secrets(client.cacert, client.token)  # the CA bundle and the token
    sent_s = time.time()
    readiness = fetch(url, "/readyz", trust=trust)
    if readiness is None:
        return {"answers": False}
    sections: dict[str, Any] = {"answers": True, "clock_ahead_s": None, "ready": _parse_json(readiness.body)}
    if date := readiness.headers["Date"]:
        # The header is truncated to whole seconds, so it is half a second behind on average.
        node_time_s = parsedate_to_datetime(date).timestamp() + 0.5
        local_time_s = (sent_s + time.time()) / 2
        sections["clock_ahead_s"] = round(node_time_s - local_time_s, 1)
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
        size = log.seek(0, os.SEEK_END)
        log.seek(max(0, size - LOG_TAIL_BYTES))
    tail = b""
    read_bytes = 0
    with log:
        while chunk := log.read(LOG_TAIL_BYTES):
            tail = (tail + chunk)[-LOG_TAIL_BYTES:]
            read_bytes += len(chunk)
            if read_bytes > PIPED_LOG_BYTES_MAX:
                return {"problem": f"the log did not end within {size_text(PIPED_LOG_BYTES_MAX)}"}
    records, omitted_count = clean_log(tail.decode(errors="replace").splitlines())
    return {"lines": records, "left_out": omitted_count}
