"""Isolates a fault run in Linux namespaces, whose networks and mounts vanish with its processes, even after a crash.

Root gets a network namespace and a mount namespace. Other users also need a user namespace, if the kernel permits one.
A user namespace has no loop devices and usually no TAP devices, so disk faults and traffic shaping may be unavailable.
Network links can still be cut.
"""

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NoReturn

MARKER_VARIABLE: Final = "LASTGOOD_CHAOS_NAMESPACE"
NETNS: Final = Path("/run/netns")
TIMEOUT_S: Final = 20.0


class NamespaceError(Exception):
    """Setting up a network or a disk failed. If a command failed, the message contains it and its output."""


def in_namespaces() -> bool:
    """Returns whether this process or an ancestor was started by `enter_namespaces`."""
    return os.environ.get(MARKER_VARIABLE) == "1"


def unshare_command() -> tuple[list[str], str]:
    """Returns (the command prefix that creates the namespaces, ""), or ([], the reason why they are unavailable)."""
    if shutil.which("unshare") is None or shutil.which("ip") is None or shutil.which("nsenter") is None:
        return [], "unshare, nsenter (util-linux) or ip (iproute2) is not installed"
    flags = "-nm" if os.geteuid() == 0 else "-Urnm"
    probe = subprocess.run(["unshare", flags, "true"], capture_output=True, text=True, check=False)
    if probe.returncode != 0:
        return [], f"unshare {flags}: {probe.stderr.strip() or 'refused'}"
    return ["unshare", flags, "--propagation", "private"], ""


def enter_namespaces(command: Sequence[str]) -> NoReturn:
    """Replaces this process with `command`, running in new namespaces. Raises NamespaceError if that is impossible."""
    prefix, reason = unshare_command()
    if not prefix:
        raise NamespaceError(reason)
    os.execvpe(prefix[0], [*prefix, *command], {**os.environ, MARKER_VARIABLE: "1"})


def set_up_namespaces() -> None:
    """Mounts a private /run, which `ip netns` needs, and enables the loopback device. Call it once.

    Raises NamespaceError outside the namespaces, where the mount would hide the machine's /run.
    """
    if not in_namespaces():
        prefix, _ = unshare_command()
        raise NamespaceError(
            f"not running in separate namespaces; start with {' '.join(prefix)} env {MARKER_VARIABLE}=1"
        )
    sh("mount", "-t", "tmpfs", "tmpfs", "/run")
    NETNS.mkdir(parents=True, exist_ok=True)
    sh("ip", "link", "set", "lo", "up")


def sh(*command: str, stdin: str | None = None) -> str:
    """Runs a command without a shell, and returns its output. Raises NamespaceError if it fails or times out."""
    try:
        process = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NamespaceError(f"{' '.join(command)}: {error}") from error
    if process.returncode != 0:
        raise NamespaceError(f"{' '.join(command)}: {' '.join((process.stderr or process.stdout).split())[:300]}")
    return process.stdout
