"""Refuses a repeated option that takes one value. Click would keep the last value, and so select other data."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

import click

# The options of the connection and the output format. A wrapper or an alias sets them, and its user overrides them.
_OVERRIDABLE: Final = frozenset(
    {"endpoints", "token_file", "cacert", "timeout_s", "fleet_cluster", "mode"}
    | {"s3_endpoint", "s3_region", "s3_credentials", "retry_s"}
)


def refuse_repeated_options(context: click.Context, arguments: Sequence[str]) -> None:
    """Raises UsageError. `context` is that of the root group, and `arguments` begin with the name of a command."""
    remaining = list(arguments)
    while isinstance(group := context.command, click.Group):
        if not remaining or (command := group.get_command(context, remaining[0])) is None:
            return
        # A resilient parser leaves all other errors to the command itself. Click caches the help option, so it must
        # not be created here, before `kv put` has changed its names.
        context = click.Context(command, context, remaining.pop(0), resilient_parsing=True, help_option_names=[])
    _, _, occurrences = context.command.make_parser(context).parse_args(remaining)
    for option, count in Counter(occurrences).items():
        takes_one_value = isinstance(option, click.Option) and not (option.is_flag or option.multiple)
        if count > 1 and takes_one_value and option.name not in _OVERRIDABLE:
            remedy = "keep one value, or run the command once for each"
            if option.name == "where":
                remedy = "join the conditions with `and` or `or`"
            raise click.UsageError(f"{max(option.opts, key=len)} can be given only once; {remedy}", context)
