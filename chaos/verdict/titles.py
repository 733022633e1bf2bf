"""Titles of checks and notes. Their released names remain in `--json` and `run.json`, where scripts select by them."""

from typing import Final

_TITLES: Final = {
    "acknowledged writes are there": "acknowledged writes are durable",
    "asked for again after a power cut": "retransmitted after a power cut",
    "every event happened": "scenario coverage",
    "every node comes back": "all nodes recover",
    "goes on under faults": "availability during faults",
    "it goes on soon": "prompt resumption",
    "judging": "time spent on checks",
    "little is sent twice": "bounded retransmission",
    "nodes are equal": "replicas are identical",
    "old versions are right": "history is correct",
    "recovers by itself": "automatic recovery",
    "refused with": "refusals by error code",
    "something happened": "workload",
    "the cut was felt": "the transfer was interrupted",
    "the rate comes back": "throughput recovers",
    "the run itself": "test setup",
    "the scenario's own checks": "scenario checks",
    "the transfer ends well": "the transfer completes",
    "writes after the end of a fault": "time until writes resume",
}


def title_of(name: str) -> str:
    return _TITLES.get(name, name)
