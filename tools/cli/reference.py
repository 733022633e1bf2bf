"""Generates the reference pages of commands, routes, metrics and the Python SDK: `make reference`."""

import inspect
import re
import sys
from annotationlib import Format
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import click

import lastgood
from lastgood_server.cluster.api.route_groups import operations_by_title
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.tools.cli.main import SECTIONS, cli

GENERATED_NOTICE: Final = "Generated from the code by `make reference`; do not edit."
SHARED_OPTION_USES_MIN: Final = 20  # an option is described only once if at least this many commands have it
EVERYDAY_METHODS: Final[dict[type, str]] = {
    lastgood.Store: "space get put delete states snapshot_many changed rollback repair",
    lastgood.Space: "load save change log diff_state snapshot snapshots rollback",
}
# These methods remain supported, but they serve the SDK's own tools or have a better spelling.
OMITTED_METHODS: Final = (
    "ask home idempotency_key moment_text settled tell_transfer watched digest_rows read_pages rollback_dry_run"
)


def markdown_table(headings: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    lines = [list(headings), ["---" for _ in headings], *map(list, rows)]
    return "".join("| " + " | ".join(map(_escape_cell, line)) + " |\n" for line in lines)


def _escape_cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


def runnable_commands(command: click.Command, context: click.Context) -> Iterator[tuple[click.Command, click.Context]]:
    """Yields every command that can be run, in the order of the help."""
    if not isinstance(command, click.Group) or command.invoke_without_command:
        yield command, context
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            if child is not None and not child.hidden:
                yield from runnable_commands(child, click.Context(child, info_name=name, parent=context))


def commands_page() -> str:
    commands = list(runnable_commands(cli, click.Context(cli, info_name="lastgood")))
    option_counts = Counter(option for command, context in commands for option in _options(command, context))
    shared_options = [option for option, count in option_counts.items() if count >= SHARED_OPTION_USES_MIN]
    page = (
        f"# Commands\n\n{GENERATED_NOTICE} Run a command with `--help` to see examples.\n\n"
        f"{markdown_table(('section', 'commands'), _command_index(commands))}\n"
        f"## Common options\n\nA command accepts all of these, unless its description says otherwise.\n\n"
        f"{_options_table(shared_options)}"
    )
    for title, names in SECTIONS.items():
        page += f"\n## {title}\n"
        for command, context in commands:
            if context.command_path.split()[1] in names:
                page += _command_section(command, context, shared_options)
    return page


def _command_index(commands: list[tuple[click.Command, click.Context]]) -> Iterator[tuple[str, str]]:
    paths = [context.command_path.split() for _, context in commands]
    for title, names in SECTIONS.items():
        anchors = {name: "-".join(next(path for path in paths if path[1] == name)) for name in names}
        yield title, ", ".join(f"[`{name}`](#{anchor})" for name, anchor in anchors.items())


def _command_section(command: click.Command, context: click.Context, shared_options: list[tuple[str, str]]) -> str:
    arguments = [piece for piece in command.collect_usage_pieces(context) if piece != command.options_metavar]
    usage = " ".join([context.command_path, *arguments])
    section = (
        f"\n### {context.command_path}\n\n```text\n{usage}\n```\n\n{_escape_markup(first_paragraph(command.help))}\n"
    )
    options = _options(command, context)
    if own_options := [option for option in options if option not in shared_options]:
        section += f"\n{_options_table(own_options)}"
    shared_names = [f"`{name.split()[0]}`" for name, text in shared_options if (name, text) in options]
    if len(shared_names) < len(shared_options):
        section += f"\n[Common options](#common-options): {', '.join(shared_names) or 'none'}.\n"
    return section


def _options(command: click.Command, context: click.Context) -> list[tuple[str, str]]:
    """Returns the syntax and the description of each option that the help shows."""
    records = (option.get_help_record(context) for option in command.params if isinstance(option, click.Option))
    return [record for record in records if record is not None]


def _options_table(options: list[tuple[str, str]]) -> str:
    return markdown_table(("option", "meaning"), ((f"`{name}`", _escape_markup(text)) for name, text in options))


def _escape_markup(help_text: str) -> str:
    """Escapes the characters that Markdown would interpret, except in code spans."""
    return re.sub(r"(`[^`]*`)|[*<]", lambda match: match[1] or {"*": r"\*", "<": "&lt;"}[match[0]], help_text)


def first_paragraph(text: str | None) -> str:
    return " ".join((text or "").partition("\n\n")[0].split())


class Verbatim(str):
    """Text that `inspect` prints without quotes."""

    def __repr__(self) -> str:
        return str(self)


def signature(function: Callable[..., object]) -> str:
    """Formats the parameters with their defaults, and the return type."""
    declared = inspect.signature(function, annotation_format=Format.STRING)
    parameters = []
    for parameter in declared.parameters.values():
        if parameter.name == "self":
            continue
        is_sentinel = type(parameter.default) is object  # its repr contains an address
        default = Verbatim("...") if is_sentinel else parameter.default
        parameters.append(parameter.replace(annotation=parameter.empty, default=default))
    shown = declared.replace(parameters=parameters, return_annotation=Verbatim(declared.return_annotation))
    prefix = "async " if inspect.iscoroutinefunction(function) else ""
    return f"{prefix}{function.__name__}{shown}"


def python_api_page() -> str:
    page = (
        f"# Python signatures\n\n{GENERATED_NOTICE}\n"
        "`help(lastgood.Space.save)` shows the types, errors and examples of a method.\n"
        "Await the methods that are marked `async` or return an awaitable. In `lastgood.sync`, omit `await`.\n"
        "See also the [guide](python.md), [`store.kv`](kv.md) and [`store.routes`](releases.md#routes).\n"
    )
    sections: dict[str, list[Callable[..., object]]] = {"Connecting": [lastgood.connect]}
    for owner, names in EVERYDAY_METHODS.items():
        sections[f"Everyday methods of {owner.__name__}"] = [getattr(owner, name) for name in names.split()]
    for owner, names in EVERYDAY_METHODS.items():
        omitted_names = {*names.split(), *OMITTED_METHODS.split()}
        sections[f"Other methods of {owner.__name__}"] = [
            method
            for name, method in inspect.getmembers(owner, inspect.isfunction)
            if not name.startswith("_") and name not in omitted_names
        ]
    sections["Names of spaces"] = [lastgood.space_name, lastgood.space_key]
    for title, functions in sections.items():
        rows = [(f"`{signature(function)}`", first_paragraph(inspect.getdoc(function))) for function in functions]
        page += f"\n## {title}\n\n{markdown_table(('signature', 'purpose'), rows)}"
    return page


def routes_page() -> str:
    page = (
        f"# HTTP routes\n\n{GENERATED_NOTICE} `GET /openapi.json` describes all parameters and responses. "
        "See the [HTTP guide](http.md) for examples.\n"
    )
    for title, operations in operations_by_title().items():
        rows = (
            (
                f"`{operation.method} {operation.path}`",
                operation.role.name.lower().replace("nobody", "no token needed"),
                operation.summary,
            )
            for operation in operations
        )
        page += f"\n## {title}\n\n{markdown_table(('route', 'minimum role', 'meaning'), rows)}"
    return page


def metrics_page() -> str:
    rows = sorted(
        (f"`{metric.name}{'_total' if metric.type == 'counter' else ''}`", metric.type, metric.documentation)
        for metric in Metrics().collect()
    )
    introduction = "`GET /metrics` serves these and the standard `process_*` metrics. See [monitoring](monitoring.md)."
    return f"# Metrics\n\n{GENERATED_NOTICE} {introduction}\n\n{markdown_table(('metric', 'type', 'meaning'), rows)}"


PAGES: Final[dict[str, Callable[[], str]]] = {
    "commands.md": commands_page,
    "http-routes.md": routes_page,
    "metrics.md": metrics_page,
    "python-api.md": python_api_page,
}

if __name__ == "__main__":
    for name, render in PAGES.items():
        Path(sys.argv[1], name).write_text(render(), encoding="utf-8")
