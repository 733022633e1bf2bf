"""On the path of nodes that `python -m benchmarks parts` starts: SIGUSR2 begins to count where the processor time goes,
and the next one writes the counts to the file that SAMPLES names, followed by the process's id."""

import os
import signal
from collections import Counter
from types import FrameType

EVERY_S = 0.002  # of processor time, so an idle node is not sampled
PARTS = (
    ("/lastgood_server/cluster/consensus/", "Raft"),
    ("/pysyncobj/", "Raft"),
    ("/lastgood_server/wal/", "journal"),
    ("/lastgood_server/node/", "apply"),
    ("/lastgood_server/cluster/api/", "requests and answers"),
    ("/aiohttp/", "requests and answers"),
    ("/lastgood/", "requests and answers"),
    ("/lastgood_server/", "operations and batches"),
)
_counts: Counter[str] = Counter()


def _sample(number: int, frame: FrameType | None) -> None:
    while frame is not None:
        place = frame.f_code.co_filename
        for part, name in PARTS:
            if part in place and not place.endswith("/node_main.py"):
                _counts[name] += 1
                return
        frame = frame.f_back  # time in the standard library counts for its caller
    _counts["event loop"] += 1


def _turn(number: int, frame: FrameType | None) -> None:
    if signal.getitimer(signal.ITIMER_PROF)[1]:
        signal.setitimer(signal.ITIMER_PROF, 0)
        with open(f"{os.environ['SAMPLES']}{os.getpid()}", "w") as file:
            file.writelines(f"{count} {name}\n" for name, count in _counts.items())
        _counts.clear()
    else:
        signal.setitimer(signal.ITIMER_PROF, EVERY_S, EVERY_S)


signal.signal(signal.SIGPROF, _sample)
signal.signal(signal.SIGUSR2, _turn)
