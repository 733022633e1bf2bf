"""Builds the command lines with which `lastgood apply` runs releases and backups as subprocesses."""

import sys
from collections.abc import Mapping
from typing import Any, Final

from lastgood_server.tools.cli.client import Client

LASTGOOD_COMMAND: Final = (sys.executable, "-P", "-m", "lastgood_server.tools.cli.main")


def subprocess_options(client: Client, values_by_name: Mapping[str, Any]) -> list[str]:
    """Formats values as options, and adds those that select the client's cluster. The result ends with `--`."""
    options = {name: value for name, value in values_by_name.items() if value not in (None, False)}
    options |= {"endpoints": ",".join(client.endpoints), "timeout": client.timeout_s}
    if client.cluster:
        options["cluster"] = client.cluster
    if client.token_file:
        options["token_file"] = client.token_file
    if client.cacert:
        options["cacert"] = client.cacert
    arguments = []
    for name, value in options.items():
        flag = f"--{name.replace('_', '-')}"
        elements = value if isinstance(value, list) else [value]
        arguments += [flag if element is True else f"{flag}={element}" for element in elements]
    if client.out.as_json:
        arguments.append("--json")
    return [*arguments, "--"]
