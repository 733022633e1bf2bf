"""Removes secrets and user data from the logs, settings and responses that `lastgood diagnose` collects.

Settings, errors and log lines that may contain user data are first reduced to the fields that are known to be safe.
Anything that resembles a secret is then removed from all strings, in case someone put one in the wrong place.
"""

import builtins
import json
import re
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from lastgood.process.text_files import decode_text
from lastgood_server.cluster.config import PATH_SETTINGS, NodeConfig
from lastgood_server.tools.local import FATAL_LINE_PREFIX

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
NAME_FIELDS: Final = frozenset({"name", "space", "spaces", "prefix", "keys"})
UNMISTAKABLE_NAME_CHARS: Final = 12
# A name in a message or a URL. It may belong to a space that the listing omits, or to a key.
NAME_IN_TEXT: Final = re.compile(
    r"""\b(?:space|key|prefix|route) (?:'([^']+)'|"([^"]+)")|/v1/spaces/([^/?\s]+)|/v1/kv/([^?\s]+)"""
)
TRACEBACK_FRAME: Final = re.compile(r'^ *File "[^"]*?([^/"]+/[^/"]+)", line (\d+), in (\S+)', re.MULTILINE)


def clean_log(lines: Iterable[str]) -> tuple[list[dict[str, Any]], int]:
    """Returns the safe fields of the newest log records, and the number of lines omitted as unrecognized."""
    records = []
    omitted_count = 0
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
        elif line.strip():
            omitted_count += 1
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
    is_os_error = isinstance(builtin_type, type) and issubclass(builtin_type, OSError)
    is_safe = type_name in SAFE_ERROR_TYPES or is_os_error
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
    return {name: "set" if name in PATH_SETTINGS and name != "data" else value for name, value in settings.items()}


def without_secrets(value: Any) -> Any:
    """Returns a copy of a document in which anything that resembles a secret is redacted."""
    if isinstance(value, str):
        return SECRET_PATTERN.sub("[redacted]", value)
    if isinstance(value, dict):
        return {without_secrets(name): without_secrets(child) for name, child in value.items()}
    return [without_secrets(child) for child in value] if isinstance(value, list) else value


def without_names(value: Any, names: Iterable[str]) -> Any:
    """Returns the document with these names replaced by `space-1`, `space-2` …

    A short name such as `1` or `leader` is replaced only where it can be a name, and not in metrics or other values.
    """
    aliases = {name: f"space-{number}" for number, name in enumerate(sorted(set(names) - {""}), 1)}

    def make_replacer(replaced_names: Iterable[str]) -> Callable[[str], str]:
        alternatives = "|".join(map(re.escape, sorted(replaced_names, key=len, reverse=True))) or "(?!)"
        return partial(re.compile(rf"(?<![\w.-])(?:{alternatives})(?![\w-])").sub, lambda match: aliases[match[0]])

    replace_all = make_replacer(aliases)
    replace_words = make_replacer(name for name in aliases if not name.isdigit())
    replace_long = make_replacer(name for name in aliases if len(name) >= UNMISTAKABLE_NAME_CHARS)

    def replace_names(value: Any, field: str) -> Any:
        if isinstance(value, dict):
            return {name: replace_names(child, name) for name, child in value.items()}
        if isinstance(value, list):
            return [replace_names(child, field) for child in value]
        if not isinstance(value, str):
            return value
        if field in NAME_FIELDS and value in aliases:
            return aliases[value]
        if field == "metrics" or " " not in value:
            return replace_long(value)
        return replace_long(replace_words(NAME_IN_TEXT.sub(lambda match: replace_all(match[0]), value)))

    return replace_names(value, "")


def names_in(value: Any) -> Iterator[str]:
    """Yields the names of spaces and keys, and their prefixes, in the fields and messages of a document."""
    if isinstance(value, str):
        yield from ("".join(groups) for groups in NAME_IN_TEXT.findall(value))
    elif isinstance(value, dict):
        for name, child in value.items():
            if name in ("space", "prefix", "keys") and isinstance(child, str):
                yield child
            elif name == "spaces" and isinstance(child, list):
                yield from (item for item in child if isinstance(item, str))
            yield from names_in(child)
    elif isinstance(value, list):
        for child in value:
            yield from names_in(child)
