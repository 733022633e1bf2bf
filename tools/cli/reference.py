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

type Option = tuple[str, str]  # the syntax and the description that the help shows
GENERATED_NOTICE: Final = "Generated from the code by `make reference`; do not edit."
SHARED_OPTION_USES_MIN: Final = 20  # an option is described only once if at least this many commands have it
REPEATED_MIN: Final = 3  # a command refers to an earlier one with which it shares at least this many options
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
    escaped_lines = ([" ".join(cell.split()).replace("|", "\\|") for cell in line] for line in lines)
    return "".join(f"| {' | '.join(line)} |\n" for line in escaped_lines)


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
    contexts = [context for _, context in runnable_commands(cli, click.Context(cli, info_name="lastgood"))]
    option_counts = Counter(option for context in contexts for option in _options(context))
    shared_options = [option for option, count in option_counts.items() if count >= SHARED_OPTION_USES_MIN]
    index, body = [], ""
    tables: dict[click.Context, list[Option]] = {}
    for title, names in SECTIONS.items():
        groups = {name: [context for context in contexts if context.command_path.split()[1] == name] for name in names}
        index.append((title, ", ".join(_link(name, group[0]) for name, group in groups.items())))
        body += f"\n## {title}\n"
        for context in (context for group in groups.values() for context in group):
            body += f"\n### {context.command_path}\n\n{_describe_command(context, tables, shared_options)}"
    page = f"# Commands\n\n{GENERATED_NOTICE} Run a command with `--help` to see examples.\n\n"
    page += f"{markdown_table(('section', 'commands'), index)}\n## Common options\n\n"
    page += "A command accepts all of these, unless its description says otherwise.\n\n"
    return page + _options_table(shared_options) + body


def _describe_command(context: click.Context, tables: dict[click.Context, list[Option]], shared: list[Option]) -> str:
    """Refers to the option `tables` of earlier commands instead of repeating them, and adds its own table to them."""
    if original := next((other for other in tables if other.command is context.command), None):
        return f"This is another name for {_link(original.command_path, original)}.\n"
    usage = [piece for piece in context.command.collect_usage_pieces(context) if piece != "[OPTIONS]"]
    text = f"```text\n{context.command_path} {' '.join(usage)}\n```\n\n" if usage else ""
    text += f"{_escape_markup(first_paragraph(context.command.help))}\n"
    options = [option for option in _options(context) if option not in shared]
    overlaps = [(other, [option for option in options if option in table]) for other, table in tables.items()]
    similar, repeated = max(overlaps, key=lambda overlap: len(overlap[1]), default=(context, []))
    own = tables[context] = [option for option in options if option not in repeated or len(repeated) < REPEATED_MIN]
    text += f"\n{_options_table(own)}" if own else ""
    if own != options:
        text += f"\nIt takes these options of {_link(similar.command_path, similar)}: {_names(repeated)}.\n"
    if (accepted := [option for option in shared if option in _options(context)]) != shared:
        text += f"\n[Common options](#common-options): {_names(accepted) or 'none'}.\n"
    return text


def _link(name: str, context: click.Context) -> str:
    return f"[`{name}`](#{context.command_path.replace(' ', '-')})"


def _names(options: list[Option]) -> str:
    return ", ".join(f"`{syntax.split()[0].rstrip(',')}`" for syntax, _ in options)


def _options(context: click.Context) -> list[Option]:
    options = (parameter for parameter in context.command.params if isinstance(parameter, click.Option))
    return [record for option in options if (record := option.get_help_record(context))]


def _options_table(options: list[Option]) -> str:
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
        rows = []
        for operation in operations:
            role = operation.role.name.lower().replace("nobody", "no token needed")
            rows.append((f"`{operation.method} {operation.path}`", role, operation.summary))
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
