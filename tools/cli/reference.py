"""Generates the reference pages for commands, routes and metrics. Run it with `make reference`."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import click

from lastgood.api import OPERATIONS
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.tools.cli.main import cli

GENERATED_NOTICE: Final = "Generated from the code by `make reference`; do not edit."
SHARED_OPTION_USES_MIN: Final = 20  # An option that at least this many commands have is listed only once.

HelpRecord = tuple[str, str]  # an option's usage and its description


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


def _help_records(command: click.Command, context: click.Context) -> list[HelpRecord]:
    options = [parameter for parameter in command.params if isinstance(parameter, click.Option)]
    return [record for option in options if (record := option.get_help_record(context))]


def _options_table(records: list[HelpRecord]) -> str:
    return markdown_table(("option", "meaning"), ((f"`{usage}`", description) for usage, description in records))


def commands_page() -> str:
    commands = list(runnable_commands(cli, click.Context(cli, info_name="lastgood")))
    records_per_command = [_help_records(command, context) for command, context in commands]
    use_counts = Counter(record for records in records_per_command for record in records)
    shared_records = [record for record, count in use_counts.items() if count >= SHARED_OPTION_USES_MIN]

    page = (
        f"# Commands\n\n{GENERATED_NOTICE} `--help` also shows examples.\n\n"
        f"Most commands take these options:\n\n{_options_table(shared_records)}"
    )
    for (command, context), records in zip(commands, records_per_command, strict=True):
        arguments = [piece for piece in command.collect_usage_pieces(context) if piece != command.options_metavar]
        heading = " ".join([context.command_path.removeprefix("lastgood "), *arguments])
        first_paragraph, _, _ = (command.help or "").partition("\n\n")
        page += f"\n## {heading}\n\n{' '.join(first_paragraph.split())}\n"
        if own_records := [record for record in records if record not in shared_records]:
            page += f"\n{_options_table(own_records)}"
    return page


def routes_page() -> str:
    rows = (
        (
            f"`{operation.method} {operation.path}`",
            operation.role.name.lower().replace("nobody", "no token needed"),
            operation.summary,
        )
        for operation in sorted(OPERATIONS, key=lambda operation: (operation.path, operation.method))
    )
    introduction = (
        "`GET /openapi.json` describes all parameters and responses. See the [HTTP guide](http.md) for examples."
    )
    table = markdown_table(("route", "minimum role", "meaning"), rows)
    return f"# HTTP routes\n\n{GENERATED_NOTICE} {introduction}\n\n{table}"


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
}

if __name__ == "__main__":
    for name, render in PAGES.items():
        Path(sys.argv[1], name).write_text(render(), encoding="utf-8")
