"""The chart in docs/benchmarks.md shows the figures of that page's tables."""

from pathlib import Path

from benchmarks.chart import Bar, comparisons, render

DOCS = Path(__file__).resolve().parents[3] / "docs"
TABLES = """
| Room | Operation | Connections | Throughput |
| ---: | --- | ---: | ---: |
| 1 KB | `room.save` | 1 | 3,000/s |
| 1 KB | etcd put | 64 | 2,000/s |
| 20 KB | `PUT …/state` | 64 | 250/s |
| 20 KB | etcd put | 64 | 1,000/s |

| Room | Load | lastgood | etcd get | Ratio |
| ---: | --- | ---: | ---: | --- |
| 1 KB | `room.load`; both clients decode | 5,808/s | 2,975/s | 2.04 (1.60–2.10) |

| `GET …/state` of 20 KB | Saved | Throughput | Ratio to etcd |
| --- | --- | ---: | --- |
| First load | over HTTP | 2,186/s | 0.66 (0.63–0.82) |

| Measurement | lastgood | etcd |
| --- | ---: | ---: |
| p99 write latency before the transfer (ms) | 4.09 | 13.8 |
| Throughput of 1024 MiB to an empty node (MB/s) | 150 | 300 |
"""


def test_chart_is_up_to_date() -> None:
    page = (DOCS / "benchmarks.md").read_text(encoding="utf-8")
    assert (DOCS / "images" / "etcd.svg").read_text(encoding="utf-8") == render(page), "run `make reference`"


def test_each_result_is_compared_with_the_same_work_in_etcd() -> None:
    assert comparisons(TABLES) == {
        "Saves": [Bar("1 KB, SDK, 1 connection", 1.5), Bar("20 KB, HTTP, 64 connections", 0.25)],
        "Loads": [Bar("1 KB, SDK", 2.04)],
        "HTTP loads of 20 KB": [Bar("First, saved over HTTP", 0.66)],
        "Snapshot transfer": [Bar("To an empty node", 0.5)],
    }
