"""Logs the outages of a watch or an event reader, which would otherwise look like an idle cluster."""

import asyncio
import logging
from typing import Final

from lastgood.connection.calls import ClientClosed
from lastgood.connection.stream import Timing
from lastgood.errors import LastgoodError, RateLimited

_log: Final = logging.getLogger("lastgood.watch")


class OutageLog:
    """Logs one warning for each period of `unreachable_s` or longer in which no working member was reached."""

    def __init__(self, subject: str, timing: Timing) -> None:
        """`subject` names the watch at the start of the warning."""
        self._subject = subject
        self._timing = timing
        self._failing_since: float | None = None
        self._has_warned = False

    def on_success(self) -> None:
        self._failing_since = None
        self._has_warned = False

    def on_failure(self, reason: object, *, waited_s: float = 0.0) -> None:
        """Records a failed attempt that has taken at least `waited_s`."""
        now = asyncio.get_running_loop().time()
        if self._failing_since is None:
            self._failing_since = now - waited_s
        outage_s = max(waited_s, now - self._failing_since)
        if outage_s >= self._timing.unreachable_s and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "%s has reached no working member of the cluster for %.0f s, and keeps trying. If nodes have been "
                "replaced, update the endpoints. Last error: %s",
                self._subject,
                outage_s,
                reason,
            )

    def on_failed_call(self, error: LastgoodError) -> None:
        """Records a call that the client has already retried until its timeout, or for `unreachable_s`."""
        if not isinstance(error, RateLimited | ClientClosed):
            self.on_failure(error, waited_s=min(self._timing.timeout_s, self._timing.unreachable_s))
