"""Knows the newest version of each space that a follower has seen, which a forwarded save may replace.

The leader responds to a save a few milliseconds before it announces the commit. A client's next save would therefore
find the follower's own state outdated, and need another round trip.
"""

from collections import OrderedDict
from typing import Final

from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.reading.etags import parse_live
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads.versions import Version

SPACES_MAX: Final = 1_024  # the oldest response is forgotten first
UNKNOWN_VERSION: Final = (-1, -1, -1)  # No name has it, so the leader reports the current version.


class SeenVersions:
    """Combines the follower's state with the leader's latest responses. Event loop only."""

    def __init__(self, machine: StateMachine, replica: Replica) -> None:
        self._machine = machine
        self._replica = replica
        self._acknowledged: OrderedDict[str, tuple[int, Version]] = OrderedDict()  # with the leader's applied index

    def record(self, space: str, response: Answer) -> None:
        """Records the version that a successful forwarded save has created."""
        if response.status != 200 or response.headers is None or "Idempotency-Replayed" in response.headers:
            return
        (version,) = parse_live(response.headers["ETag"])
        self._acknowledged[space] = (int(response.headers["X-Lastgood-Index"]), version)
        self._acknowledged.move_to_end(space)
        if len(self._acknowledged) > SPACES_MAX:
            self._acknowledged.popitem(last=False)

    def newest(self, space: str) -> Version:
        """Returns a value of `version_of_name`. It never waits for this node's state to become readable."""
        index, version = self._acknowledged.get(space, (0, UNKNOWN_VERSION))
        if index > self._machine.applied_index or self._machine.busy or self._replica.state_invalid:
            return version
        return self._machine.version_reader.version_of_name(space)
