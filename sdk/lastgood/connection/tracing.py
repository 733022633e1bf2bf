"""Creates OpenTelemetry spans for calls, if the program uses OpenTelemetry and its current span is sampled.

In a program that does not use OpenTelemetry, this costs one dictionary lookup per call.
"""

import asyncio
import sys
from typing import Any


def _trace_module_if_sampled() -> Any:
    """Returns the module `opentelemetry.trace` if the current span is sampled, and otherwise None."""
    trace: Any = sys.modules.get("opentelemetry.trace")
    is_sampled = trace is not None and trace.get_current_span().get_span_context().trace_flags.sampled
    return trace if is_sampled else None


def start_call_span(op: str, outcome: asyncio.Future[Any]) -> str | None:
    """Starts a span that ends with the call's outcome. Returns its `traceparent`, or None if the call is not traced."""
    trace = _trace_module_if_sampled()
    if trace is None:
        return None
    span = trace.get_tracer("lastgood").start_span(f"lastgood.{op}", kind=trace.SpanKind.CLIENT)

    def end_span(future: asyncio.Future[Any]) -> None:
        error = None if future.cancelled() else future.exception()
        if error is not None:
            span.record_exception(error)
            span.set_status(trace.StatusCode.ERROR, str(error))
        span.end()

    outcome.add_done_callback(end_span)
    return _traceparent(span)


def trace_headers() -> dict[str, str]:
    """Returns the headers that make an HTTP request part of the program's current span."""
    trace = _trace_module_if_sampled()
    return {} if trace is None else {"traceparent": _traceparent(trace.get_current_span())}


def _traceparent(span: Any) -> str:
    """Formats a span's context as a W3C `traceparent` value."""
    context = span.get_span_context()
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{int(context.trace_flags):02x}"
