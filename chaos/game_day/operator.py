"""Runs the operator's commands, and retries those that fail because of an injected outage."""

import asyncio
import math
import os
import time
from contextlib import suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT
from typing import Final, cast

from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.network.links import SharedAddresses
from lastgood_server.tools.local import LocalCluster

COMMAND_S_MAX: Final = 900.0  # only detects a hang; a rollback takes minutes on an overloaded machine
ATTEMPTS_MAX: Final = 4


class EventFailed(RuntimeError):
    """A scheduled step of the scenario, such as a backup or the replacement of a member, could not be completed."""


class Operator:
    """Runs `lastgood` commands against the cluster in subprocesses."""

    def __init__(self, drill: FaultDrill) -> None:
        self._drill = drill
        self.outage_ended_at = 0.0  # when the cluster recovered from the last kill, or infinity during an outage

    @property
    def urls(self) -> dict[str, str]:
        """The addresses for clients, by node ID. They are not advertised, so the SDK cannot move to the leader."""
        return cast("SharedAddresses", self._drill.fabric).published_urls(self._drill.cluster.nodes)

    async def attempt(
        self, *arguments: str, token_file: Path | None = None, cluster: LocalCluster | None = None
    ) -> tuple[int, str]:
        """Runs a command once, and returns its exit status and output. The default token has the `admin` role."""
        endpoints = self.urls.values() if cluster is None else cluster.endpoints
        trust = (cluster or self._drill.cluster).trust()
        settings = {
            "LASTGOOD_ENDPOINTS": ",".join(endpoints),
            "LASTGOOD_CACERT": trust.cafile or "",
            "LASTGOOD_TOKEN_FILE": str(token_file or trust.token_file or ""),
        }
        environment = {name: value for name, value in os.environ.items() if not name.startswith("LASTGOOD_")}
        environment |= {name: value for name, value in settings.items() if value}
        process = await asyncio.create_subprocess_exec(
            *self._drill.cli_command, *arguments, env=environment, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT
        )
        try:
            output, _ = await asyncio.wait_for(process.communicate(), COMMAND_S_MAX)
        except TimeoutError:
            raise EventFailed(f"`lastgood {' '.join(arguments)}` did not end in {COMMAND_S_MAX:g} s") from None
        finally:
            with suppress(ProcessLookupError):
                process.kill()
        return await process.wait(), output.decode()

    async def run(
        self,
        *arguments: str,
        token_file: Path | None = None,
        already_done_message: str | None = None,
        retry_message: str | None = None,
    ) -> str:
        """Returns a command's output. Retries a failure during an outage, and raises EventFailed for any other.

        `already_done_message` is part of the error message that means that an earlier attempt has succeeded.
        `retry_message` is part of a refusal that changes nothing, and that an overloaded cluster may give at any time.
        """
        for attempt in range(ATTEMPTS_MAX):
            started_at = time.monotonic()
            status, output = await self.attempt(*arguments, token_file=token_file)
            has_succeeded_before = attempt > 0 and already_done_message and already_done_message in output
            if status == 0 or has_succeeded_before:
                return output
            is_temporary_refusal = retry_message is not None and retry_message in output
            if self.outage_ended_at < started_at and not is_temporary_refusal:
                break
            self._drill.say(f"`{' '.join(arguments[:2])}` will be repeated after: {output.strip()[-200:]!r}")
            while self.outage_ended_at == math.inf:
                await asyncio.sleep(0.1)
        raise EventFailed(f"`lastgood {' '.join(arguments)}` exited with {status}:\n{output[-1000:]}")
