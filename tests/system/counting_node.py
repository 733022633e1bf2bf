"""Runs a node that counts its work between SIGUSR1 and SIGUSR2. Each signal writes a file beside its configuration.

A *step* is a call of a function on the event loop's thread. A *replay* applies the pending bulk operations of a space.
Loops that yield after a time limit take fewer steps on a slow or busy machine, so load cannot raise the counts.
Checkpoints are postponed while the node counts, because their steps would be added to those of an unrelated request.
"""

import asyncio
import json
import signal
import sys
import time
from pathlib import Path

from lastgood_server.cluster import node_main
from lastgood_server.cluster.storage.checkpoint_keeper import CheckpointScheduler
from lastgood_server.node.rollback.catch_up import CatchUp
from lastgood_server.node.tables.events import NO_EVENTS

STEPS_PER_SAMPLE = 4_096
REPLAY_S = 0.02  # longer than any time limit, so that a loop that can yield does so on the fastest machine too
SHORT_REPLAY_OPERATIONS_MAX = 8  # a space that is in use has a few pending operations


class Counts:
    def __init__(self, path):
        self.path = path
        self.loop = asyncio.get_running_loop()
        self.replays = []
        self.step_count = 0
        self.iteration = 0

    def start(self):
        self.replays.clear()
        self.steps_max = 0
        self.stack = []
        self.write({})
        sys.setprofile(self.count_step)

    def stop(self):
        sys.setprofile(None)
        self.write({"steps_max": self.steps_max, "stack": self.stack, "replays": self.replays})

    def write(self, counts):
        self.path.with_suffix(".new").write_text(json.dumps(counts))
        self.path.with_suffix(".new").rename(self.path)

    def count_step(self, frame, event, _):
        if event not in ("call", "c_call"):
            return
        if not self.step_count:
            self.loop.call_soon(self.end_iteration)
        self.step_count += 1
        if self.step_count > self.steps_max and self.step_count % STEPS_PER_SAMPLE == 0:
            self.steps_max = self.step_count
            self.stack = []
            while frame is not None:
                self.stack.insert(0, frame.f_code.co_name)
                frame = frame.f_back

    def end_iteration(self):
        self.iteration += 1
        self.step_count = 0


async def run_with_counts(*arguments, run=node_main.run):
    counts = Counts(Path(sys.argv[-1]).with_name("counts.json"))
    follow_all = CatchUp._follow_all
    is_due = CheckpointScheduler._is_due

    def counted_follow_all(self, space, pending, *arguments):
        if len(pending) > SHORT_REPLAY_OPERATIONS_MAX:
            is_read = self._reverter.events is NO_EVENTS
            counts.replays.append((space.name, self._registry.applied_index, is_read, counts.iteration))
            time.sleep(REPLAY_S)
        follow_all(self, space, pending, *arguments)

    CatchUp._follow_all = counted_follow_all
    CheckpointScheduler._is_due = lambda self: sys.getprofile() is None and is_due(self)
    counts.loop.add_signal_handler(signal.SIGUSR1, counts.start)
    counts.loop.add_signal_handler(signal.SIGUSR2, counts.stop)
    return await run(*arguments)


if __name__ == "__main__":
    node_main.run = run_with_counts
    sys.exit(node_main.main(sys.argv[1:]))
