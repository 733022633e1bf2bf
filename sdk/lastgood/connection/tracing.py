"""OpenTelemetry spans for calls, if the program uses OpenTelemetry and samples its present span.

In other programs that costs one look into a dict.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any


def _sampled() -> Any:
    """Returns OpenTelemetry's module `trace` if the program is in a span that is sampled, else None."""
    trace: Any = sys.modules.get("opentelemetry.trace")
    sampled = trace is not None and trace.get_current_span().get_span_context().trace_flags.sampled
    return trace if sampled else None


def traced(op: str, outcome: asyncio.Future[Any]) -> str | None:
    """Begins the span of a call, which ends with its outcome. Returns its `traceparent`, None if nothing is traced."""
    trace = _sampled()
    if trace is None:
        return None
    span = trace.get_tracer("lastgood").start_span(f"lastgood.{op}", kind=trace.SpanKind.CLIENT)

    def end(done: asyncio.Future[Any]) -> None:
        error = None if done.cancelled() else done.exception()
        if error is not None:
            span.record_exception(error)
            span.set_status(trace.StatusCode.ERROR, str(error))
        span.end()

    outcome.add_done_callback(end)
    return _traceparent(span)


def onward() -> dict[str, str]:
    """Returns the header that makes a request part of the program's own span."""
    trace = _sampled()
    return {} if trace is None else {"traceparent": _traceparent(trace.get_current_span())}


def _traceparent(span: Any) -> str:
    """Formats a span as W3C's `traceparent`."""
    about = span.get_span_context()
    return f"00-{about.trace_id:032x}-{about.span_id:016x}-{int(about.trace_flags):02x}"
