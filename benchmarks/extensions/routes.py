"""Measures the cost of choosing a user's version, without a cluster or a network."""

import time
import uuid

from benchmarks.harness import Report
from lastgood.routes import Cohort, Match, Router, Rules, Weight

USERS = 10_000
IDS = {
    "number": [str(number) for number in range(USERS)],
    "uuid": [str(uuid.UUID(int=number * 0x9E3779B97F4A7C15F39CC0605CEDC835 % 2**128)) for number in range(USERS)],
}


def run(report: Report, folder: str | None, *, full: bool) -> None:
    """Microseconds of the processor for each choice, with a cohort and two weights; `new`: users not seen lately."""
    cohorts = (Cohort("beta", Match("group", ("beta",)), "v3"),)
    choose = Router(Rules("v1", cohorts, (Weight("canary", 10, "v2"), Weight("other", 10, "v3")))).choose
    attrs = {"group": "public"}
    for kind, ids in IDS.items():
        for users, who in ((ids, "new"), (ids[:100] * 100, "known")):
            times = []
            for _ in range(report.runs * 5):
                begun = time.process_time()
                for user in users:
                    choose(user, attrs)
                times.append((time.process_time() - begun) / USERS * 1e6)
            report.add(f"route_choice_{kind}_{who}", times, "us")
