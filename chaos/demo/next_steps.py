"""The commands that the demo suggests at its end, and the selection of the cluster that they will use."""

import shlex
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from lastgood_server.chaos.demo.incident import BAD_PROGRAM, PREFIX
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.localfiles import default_cluster_directory, last_cluster, record_demo_cluster

SUGGESTED_COMMANDS: Final = """\
lastgood up --detach
lastgood put room-17 '{"ann": {"gold": 20}}'
lastgood snapshot create room-17 --label good
lastgood put room-17 '{"ann": {"gold": -5}}'
lastgood diff room-17 good
lastgood rollback room-17 --to good
lastgood get room-17
lastgood down"""
INCIDENT_COMMANDS: Final = f"""\
lastgood changed --prefix {PREFIX} --by '{BAD_PROGRAM}' --fields
lastgood rollback --prefix {PREFIX} --where 'gold < 0' --only gold"""


def make_default_cluster(cluster: LocalCluster) -> bool:
    """Makes commands use this cluster by default while it is running, and returns whether they now do.

    A default cluster that is running keeps that role, so that its user's writes never go to a temporary cluster.
    """
    try:
        if last_cluster() is not None and LocalCluster(default_cluster_directory()).running():
            return False
        record_demo_cluster(cluster.folder)
    except OSError:  # for example, the user has no home directory
        return False
    return True


def print_next_steps(
    say: Callable[[str], None],
    kept_cluster: LocalCluster | None,
    *,
    is_default_cluster: bool,
    has_incident: bool,
    ignored_variables: list[str],
) -> None:
    """Prints commands that can be pasted, either for the cluster of `--keep` or for a new one."""
    commands = _activation_commands()
    if ignored_variables:
        commands.append(f"unset {shlex.join(ignored_variables)}  # these could select another cluster")
    if kept_cluster is None:
        say("\nTo try this yourself, start a cluster that runs until `lastgood down`:\n")
        commands += SUGGESTED_COMMANDS.splitlines()
    else:
        say(f"\nThe cluster is still running. Its console is at {kept_cluster.endpoints[0]}/ui/")
        say("Investigate there or in a shell, and then stop the cluster:\n")
        if not is_default_cluster:
            commands.append(f"export LASTGOOD_ENDPOINTS={kept_cluster.endpoints[0]}")
        commands += INCIDENT_COMMANDS.splitlines() if has_incident else ["lastgood status"]
        # Without --data, this would stop another cluster if the user runs `lastgood up` in the meantime.
        commands.append(f"lastgood down --data {shlex.quote(str(kept_cluster.folder))}")
    for command in commands:
        say(f"  {command}")


def _activation_commands() -> list[str]:
    """Returns the command that puts `lastgood` on the PATH, if one is needed."""
    activate = Path(sys.executable).parent / "activate"
    if shutil.which("lastgood") is not None or not activate.exists():
        return []
    display_path = activate.relative_to(Path.cwd()) if activate.is_relative_to(Path.cwd()) else activate
    return [f". {display_path}"]
