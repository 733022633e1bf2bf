"""Generates the reference pages for commands, routes and metrics. Run it with `make reference`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import click

from lastgood.api import OPERATIONS
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.tools.cli.main import cli

GENERATED_NOTICE: Final = "Generated from the code by `make reference`; do not edit."
SHARED_OPTION_USES_MIN: Final = 20  # an option that so many commands have is listed once


def markdown_table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    lines = [list(head), ["---" for _ in head], *map(list, rows)]
    return "".join(
        "| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in line) + " |\n" for line in lines
    )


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
    found = list(runnable_commands(cli, click.Context(cli, info_name="lastgood")))
    options = [
        [record for one in command.params if isinstance(one, click.Option) and (record := one.get_help_record(context))]
        for command, context in found
    ]
    every = [record for records in options for record in records]
    shared = [record for record in dict.fromkeys(every) if every.count(record) >= SHARED_OPTION_USES_MIN]

    def listed(records: list[tuple[str, str]]) -> str:
        return markdown_table(("option", "meaning"), ((f"`{name}`", text) for name, text in records))

    page = f"# Commands\n\n{GENERATED_NOTICE} `--help` also shows examples.\n\nMost commands take these options:\n\n{listed(shared)}"
    for (command, context), records in zip(found, options, strict=True):
        arguments = [piece for piece in command.collect_usage_pieces(context) if piece != command.options_metavar]
        introduction = " ".join((command.help or "").partition("\n\n")[0].split())
        page += f"\n## {' '.join([context.command_path.removeprefix('lastgood '), *arguments])}\n\n{introduction}\n"
        own = [record for record in records if record not in shared]
        page += f"\n{listed(own)}" if own else ""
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
    return f"# HTTP routes\n\n{GENERATED_NOTICE} {introduction}\n\n{markdown_table(('route', 'minimum role', 'meaning'), rows)}"


def metrics_page() -> str:
    rows = sorted(
        (f"`{metric.name}{'_total' * (metric.type == 'counter')}`", metric.type, metric.documentation)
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
