"""The table of a results file, put between two marks of docs/benchmarks.md; the text around them is written by hand."""

from collections.abc import Iterator
from typing import Any, Final

from benchmarks.harness import provenance

BEGIN: Final = "<!-- transfer: made by `make bench-transfer` -->"
END: Final = "<!-- end of transfer -->"
STORES: Final = ("lastgood", "etcd", "Redis", "rsync")
# Title, and the figure of each store; None if that store has none..
ROWS: Final[tuple[tuple[str, tuple[str | None, ...]], ...]] = (
    (
        "Throughput of {size} MiB to an empty node (MB/s)",
        (
            "rejoin_lastgood_{size}MiB_rate_with_process_start",
            "rejoin_etcd_{size}MiB_rate",
            "rejoin_redis_uncompressed_{size}MiB_rate",
            "rejoin_rsync_fsync_{size}MiB_rate",
        ),
    ),
    (
        "p99 write latency before the transfer (ms)",
        ("rejoin_lastgood_{size}MiB_write_p99_without", "rejoin_etcd_{size}MiB_write_p99_without", None, None),
    ),
    (
        "p99 write latency during the transfer (ms)",
        ("rejoin_lastgood_{size}MiB_write_p99_during", "rejoin_etcd_{size}MiB_write_p99_during", None, None),
    ),
    (
        "Data resent after a cut halfway through {cut} MiB (MB)",
        (
            "cut_lastgood_cut_both_50_sent_twice",
            "cut_etcd_{cut}MiB_sent_twice",
            "cut_redis_{cut}MiB_sent_twice",
            "cut_rsync_{cut}MiB_sent_twice",
        ),
    ),
    (
        "Time to catch up after 15% of {size} MiB changed (s)",
        ("delta_lastgood_{size}MiB_seconds_with_process_start", None, None, "delta_rsync_{size}MiB_seconds"),
    ),
    (
        "Bytes sent per changed byte while catching up",
        ("delta_lastgood_{size}MiB_sent_over_changed", None, None, "delta_rsync_{size}MiB_sent_over_changed"),
    ),
)


def format_figure(figure: float) -> str:
    """Returns three significant digits, without an exponent."""
    rounded = float(f"{figure:.3g}")
    return f"{rounded:,g}"


def table(document: dict[str, Any]) -> Iterator[str]:
    """Markdown: a row for what users ask, a column for each store, and what it was measured on."""
    values, sizes = document["values"], {"size": document["size_mib"], "cut": document["cut_mib"]}
    yield f"| Measurement | {' | '.join(STORES)} |\n| --- | ---: | ---: | ---: | ---: |"
    for told, names in ROWS:
        found = [values.get(name.format(**sizes)) if name else None for name in names]
        if any(found):
            shown = " | ".join("–" if one is None else format_figure(one["median"]) for one in found)
            yield f"| {told.format(**sizes)} | {shown} |"
    yield ""
    yield f"{provenance(document)}."
    yield from (f"- {note}" for note in document["notes"] if "failed" in note or "skipped" in note)
