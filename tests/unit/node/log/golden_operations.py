"""Reads an example of each log operation from the golden files."""

from pathlib import Path

from lastgood_server.node.log.commands import decode_command

GOLDEN = Path(__file__).parents[3] / "golden" / "node"


def golden_operations():
    """Returns one operation of each type that occurs in a golden command."""
    commands = [decode_command(path.read_bytes()) for path in sorted(GOLDEN.glob("command-*.bin"))]
    return {type(operation): operation for command in commands for operation in command.operations}
