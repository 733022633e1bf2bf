"""Namespaces of one's own for a run: networks and mounts that vanish with its processes, whatever happens to them.

    enter([...])        replaces this process by the same command inside new namespaces
    inside()            whether that has been done

As root these are a network and a mount namespace. Without root a user namespace is put around them where the kernel
lets one make it; there is no loop device and mostly no TAP device in it then, so only the network's cuts are possible.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NoReturn

MARK: Final = "LASTGOOD_CHAOS_NAMESPACE"
NETNS: Final = Path("/run/netns")
TIMEOUT_S: Final = 20.0


class NamespaceError(Exception):
    """A command that builds networks or disks failed. The text has the command and what it said."""


def inside() -> bool:
    """True in a process that `enter` has made, and in its children."""
    return os.environ.get(MARK) == "1"


def way_in() -> tuple[list[str], str]:
    """The command that makes the namespaces, and "" or why there is none."""
    if shutil.which("unshare") is None or shutil.which("ip") is None or shutil.which("nsenter") is None:
        return [], "unshare, nsenter (util-linux) or ip (iproute2) is not installed"
    flags = "-nm" if os.geteuid() == 0 else "-Urnm"
    probe = subprocess.run(["unshare", flags, "true"], capture_output=True, text=True, check=False)
    if probe.returncode != 0:
        return [], f"unshare {flags}: {probe.stderr.strip() or 'refused'}"
    return ["unshare", flags, "--propagation", "private"], ""


def enter(command: Sequence[str]) -> NoReturn:
    """Becomes `command` inside. Raises NamespaceError where that is not possible."""
    way, missing = way_in()
    if not way:
        raise NamespaceError(missing)
    os.execvpe(way[0], [*way, *command], {**os.environ, MARK: "1"})


def furnish() -> None:
    """To be called once inside: a /run of our own, as `ip netns` needs one, and the loopback device. Raises
    NamespaceError outside, where it would hide the machine's /run."""
    if not inside():
        raise NamespaceError(f"not running in separate namespaces; start with {' '.join(way_in()[0])} env {MARK}=1")
    sh("mount", "-t", "tmpfs", "tmpfs", "/run")
    NETNS.mkdir(parents=True, exist_ok=True)
    sh("ip", "link", "set", "lo", "up")


def sh(*command: str, stdin: str | None = None) -> str:
    """Output of a command. Raises NamespaceError when it fails or takes too long."""
    try:
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NamespaceError(f"{' '.join(command)}: {error}") from error
    if done.returncode != 0:
        raise NamespaceError(f"{' '.join(command)}: {' '.join((done.stderr or done.stdout).split())[:300]}")
    return done.stdout
