"""Shows the progress of a long data transfer: as a bar on a terminal, or as periodic lines of text or JSON."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, TextIO

import click

from lastgood_server.tools.cli.output import Output, Progress, json_text, progress_bar, rate_text, size_text
from lastgood_server.tools.cli.progress import LINE_INTERVAL_S, Estimate, ProgressLines

JSON_INTERVAL_S: Final = 1.0


@contextmanager
def show_byte_progress(out: Output, description: str, *, json_to: TextIO | None = None) -> Iterator[Progress]:
    """Shows progress during the block. Yields a function that takes the completed and total bytes (0 if unknown).

    With --json, the lines are written to `json_to`, which defaults to stdout.
    """
    if sys.stderr.isatty() and not out.as_json:
        with progress_bar(description) as update_bar:
            yield update_bar
        return
    interval_s = JSON_INTERVAL_S if out.as_json else LINE_INTERVAL_S
    lines = ProgressLines(first_delay_s=interval_s, interval_s=interval_s)
    estimate = lines.estimate
    done_bytes = 0

    def report(reported_bytes: int, total_bytes: int) -> None:
        nonlocal done_bytes
        done_bytes = max(done_bytes, reported_bytes)  # a retry reports earlier bytes again
        estimate.update(done_bytes, total_bytes)
        if not lines.take_turn():
            return
        if out.as_json:
            document = {
                "progress": description,
                "done_bytes": done_bytes,
                "total_bytes": total_bytes,
                "rate_bytes_per_s": estimate.rate_per_s,
                "eta_s": estimate.remaining_s,
            }
            click.echo(json_text(document), file=json_to)
        else:
            click.echo(f"{description}: {_describe(done_bytes, total_bytes, estimate)}", err=True)

    yield report


def _describe(done_bytes: int, total_bytes: int, estimate: Estimate) -> str:
    text = f"{size_text(done_bytes)}"
    if total_bytes and total_bytes >= done_bytes:
        text += f" of {size_text(total_bytes)}, {100 * done_bytes / total_bytes:.0f} %"
    if estimate.rate_per_s is not None:
        text += f", {rate_text(estimate.rate_per_s)}"
    return text + estimate.suffix
