"""Extracts the public interface of the installed package: SDK signatures, commands with their options, and routes with
their parameters and responses. `lost` lists the parts of a release's interface that are missing now."""

import inspect
import re
from annotationlib import Format
from collections.abc import Iterator
from enum import EnumType
from importlib import import_module
from typing import Any, Final

import click

import lastgood
from lastgood_server.tools.cli.main import cli

# The modules that the manual shows. What others hold, or what a module imported for itself, was never offered.
OFFERED: Final = ("arena", "errors", "hotswap", "memento", "routes", "sqlite", "sqlite.dbapi", "sync", "testing")
SPECIAL: Final = ("__aenter__", "__enter__", "__call__")
METHODS: Final = ("get", "put", "post", "delete", "head", "patch")


def sdk() -> dict[str, list[str] | None]:
    """Dotted names with their arguments, None for what takes none."""
    found: dict[str, list[str] | None] = {}

    def members(prefix: str, thing: Any, depth: int) -> None:
        for name in (name for name in dir(thing) if not name.startswith("_") or name in SPECIAL):
            value, path = getattr(thing, name, None), f"{prefix}.{name}"
            if inspect.ismodule(value):
                if value.__name__ == path and path.removeprefix("lastgood.") in OFFERED:
                    members(path, value, 1)
                continue
            ours = str(getattr(value, "__module__", "lastgood")).startswith("lastgood")
            if ours or not inspect.ismodule(thing):
                found[path] = arguments(value) if callable(value) else None
                if depth and ours and inspect.isclass(value):
                    members(path, value, depth - 1)

    for name in OFFERED:
        import_module(f"lastgood.{name}")
    members("lastgood", lastgood, 1)
    return found


def arguments(value: Any) -> list[str]:
    if isinstance(value, EnumType):  # From Python 3.12 on, `signature` abbreviates these to `*values`.
        value = EnumType.__call__
    try:
        return list(inspect.signature(value, annotation_format=Format.STRING).parameters)
    except TypeError, ValueError:
        return []


def commands() -> dict[str, list[str]]:
    """Every command by its words, with the long options that its help names."""

    def walk(words: tuple[str, ...], command: click.Command) -> Iterator[tuple[str, list[str]]]:
        context = click.Context(command)
        told = [each.get_help_record(context) or () for each in command.get_params(context)]
        yield " ".join(words), re.findall(r"--[a-z][a-z0-9-]*", str(told))
        if isinstance(command, click.Group):
            for name in command.list_commands(context):
                inner = command.get_command(context, name)
                assert inner is not None, name
                yield from walk((*words, name), inner)

    return dict(walk((), cli))


def lost(old: dict[str, Any]) -> list[str]:
    """Names of `old`, as this module wrote it for a release, that are gone."""
    now, gone = sdk(), []
    for name, parameters in old["sdk"].items():
        if name not in now:
            gone.append(f"SDK {name}")
        elif parameters:
            takes = now[name] or []
            gone += [f"SDK {name}({each})" for each in parameters if each not in takes and "kwargs" not in takes]
    known = commands()
    for words, options in old["cli"].items():
        if words not in known:
            gone.append(f"command {words}")
        else:
            # Records are read from help screens, where a line can break after a hyphen within an option's name.
            complete_options = [option for option in options if not option.endswith("-")]
            gone += [f"command {words} {option}" for option in complete_options if option not in known[words]]
    return gone


def lost_routes(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Routes, parameters, members of requests and answers that the OpenAPI document `old` has and `new` lacks."""
    gone = []
    for path, methods in old["paths"].items():
        for method in (method for method in METHODS if method in methods):
            where, was, now = f"{method.upper()} {path}", methods[method], new["paths"].get(path, {}).get(method)
            if now is None:
                gone.append(where)
                continue
            told = {(each["in"], each["name"]) for each in now.get("parameters", [])}
            gone += [
                f"{where} {each['name']}"
                for each in was.get("parameters", [])
                if (each["in"], each["name"]) not in told
            ]
            gone += [f"{where} answers {status}" for status in was["responses"] if status not in now["responses"]]
            for part in ("requestBody", "responses"):
                members = set(_members(was.get(part), old)) - set(_members(now.get(part), new))
                gone += [f"{where} {part} {member}" for member in sorted(members)]
    return gone


def _members(part: Any, document: dict[str, Any], at: str = "", seen: tuple[str, ...] = ()) -> Iterator[str]:
    """Dotted names of all members of the JSON that `part` describes."""
    if isinstance(part, list):
        for each in part:
            yield from _members(each, document, at, seen)
    elif isinstance(part, dict):
        reference = part.get("$ref")
        if isinstance(reference, str) and reference not in seen:
            name = reference.rpartition("/")[2]
            yield from _members(document["components"]["schemas"][name], document, at, (*seen, reference))
        for key, value in part.items():
            if key == "properties":
                for name, inner in value.items():
                    yield f"{at}.{name}"
                    yield from _members(inner, document, f"{at}.{name}", seen)
            elif key != "$ref":
                yield from _members(value, document, at, seen)
