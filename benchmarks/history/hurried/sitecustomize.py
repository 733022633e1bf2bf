"""On the path of the node of `python -m benchmarks past --speed N`: its wall clock runs SPEED times as fast."""

import os
import time

_real_ns, _began_ns, _speed = time.time_ns, time.time_ns(), int(os.environ["SPEED"])
time.time_ns = lambda: _began_ns + (_real_ns() - _began_ns) * _speed
