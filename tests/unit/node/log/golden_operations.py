"""Reads an example of each log operation from the golden files."""

from pathlib import Path

from lastgood_server.node.log.commands import Fenced, decode_command

GOLDEN = Path(__file__).parents[3] / "golden" / "node"


def golden_operations():
    """Returns one operation of each type that occurs in a golden command.

    A fence raises the level of an operation above that of its type, so an example without one takes precedence.
    """
    commands = [decode_command(path.read_bytes()) for path in sorted(GOLDEN.glob("command-*.bin"))]
    operations = [operation for command in commands for operation in command.operations]
    operations.sort(key=lambda operation: not isinstance(getattr(operation, "ident", None), Fenced))
    return {type(operation): operation for operation in operations}
