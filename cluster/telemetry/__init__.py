"""Structured logs, Prometheus metrics and OpenTelemetry traces.

`EventLog` writes one JSON object per line, `Metrics` holds the counters and histograms of a node, and `Tracer` exports
spans of sampled requests. Telemetry is local to a node and never affects replicated state. Logs contain no secrets, and
no metric is labelled by space, so the number of time series does not grow with the number of spaces.
"""
