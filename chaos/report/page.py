"""Renders a run as a self-contained HTML page without scripts: its verdict, checks, timeline and operations."""

from collections.abc import Iterable, Sequence
from html import escape
from typing import Any, Final

from lastgood_server.chaos.report.drawing import TimelineChart
from lastgood_server.chaos.report.reading import OUTCOME_UNKNOWN, RunRecord
from lastgood_server.chaos.verdict.titles import title_of

STYLE: Final = """
:root { color-scheme: light dark; --ink: #1c2430; --paper: #fbfbf9; --soft: #e9e9e4; --line: #c9c9c2; --dim: #6b7280; }
@media (prefers-color-scheme: dark) {
  :root { --ink: #e6e8eb; --paper: #14171c; --soft: #1f242c; --line: #3a414c; --dim: #98a1ad; }
}
body { font: 15px/1.5 system-ui, sans-serif; margin: 2rem auto; max-width: 1220px; padding: 0 1rem;
       color: var(--ink); background: var(--paper); }
h1 { font-size: 1.5rem; margin: 0 0 .3rem; } h2 { font-size: 1.1rem; margin: 2rem 0 .5rem; }
.verdict { display: inline-block; padding: .1rem .6rem; border-radius: .3rem; color: #fff; font-weight: 600; }
.holds { background: #3f8f48; } .broken { background: #c4453c; }
code { background: var(--soft); padding: .15rem .4rem; border-radius: .25rem; overflow-wrap: anywhere; }
table { border-collapse: collapse; font-size: .9rem; }
th, td { text-align: left; padding: .25rem .6rem; border-bottom: 1px solid var(--line); vertical-align: top; }
th { color: var(--dim); font-weight: 500; }
td.number, th.number { text-align: right; font-variant-numeric: tabular-nums; }
.scroll { overflow-x: auto; } svg { min-width: 860px; width: 100%; height: auto; }
svg text { font: 11px system-ui, sans-serif; fill: var(--dim); } svg .label, svg .bound { text-anchor: end; }
svg .label { font-weight: 600; } svg .tick { text-anchor: middle; } svg .tiny { font-size: 9px; fill: #fff; }
.grid { stroke: var(--line); stroke-dasharray: 1 4; } .frame { fill: none; stroke: var(--line); }
.band { fill: var(--soft); opacity: .7; } .fault { fill: #7a4fa3; }
.state-ready { fill: #4f9d55; opacity: .28; } .state-busy { fill: #c9a227; opacity: .5; }
.state-down { fill: #c4453c; opacity: .45; }
.legend span { display: inline-block; margin-right: 1.2rem; color: var(--dim); font-size: .85rem; }
.legend i { display: inline-block; width: .8rem; height: .8rem; margin-right: .35rem; vertical-align: -1px; }
"""
LEGEND: Final = (
    ("#7a4fa3", "fault on this node"),
    ("#4f9d5548", "ready"),
    ("#c9a22780", "not ready, or no quorum"),
    ("#c4453c73", "no response"),
    ("#4f9d55", "successful operations"),
    ("#c9a227", "refused"),
    ("#c4453c", "outcome unknown"),
)


def render(run: RunRecord) -> str:
    """Returns the HTML document for a run."""
    summary = run.summary
    title = f"{summary['scenario']}, seed {summary['seed']}"
    passed = bool(summary["holds"])
    css_class = "holds" if passed else "broken"
    verdict = "HOLDS" if passed else "DOES NOT HOLD"
    reproduce_command = summary["again"]
    return "\n".join(
        (
            '<!doctype html><html lang="en"><head><meta charset="utf-8">',
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f"<title>{escape(title)}: {verdict}</title><style>{STYLE}</style></head><body>",
            f'<h1>{escape(title)} <span class="verdict {css_class}">{verdict}</span></h1>',
            f"<p>{summary['nodes']} nodes, {summary['seconds']:.1f} s. "
            f"Reproduce: <code>{escape(reproduce_command)}</code></p>",
            _findings_section(summary["findings"]),
            f'<h2>Timeline</h2><div class="legend">{_legend()}</div>',
            f'<div class="scroll">{TimelineChart(run).svg}</div>',
            _faults_section(run),
            _operations_section(run),
            _notes_section(run),
            "</body></html>\n",
        )
    )


def _legend() -> str:
    return "".join(f'<span><i style="background:{colour}"></i>{text}</span>' for colour, text in LEGEND)


def _table(headings: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
    """Returns an HTML table in which numeric columns and their headings are right-aligned."""
    rows = list(rows)
    numeric = [
        bool(rows) and all(isinstance(row[column], int | float) for row in rows) for column in range(len(headings))
    ]
    attributes = [' class="number"' if is_numeric else "" for is_numeric in numeric]
    header_cells = "".join(
        f"<th{attribute}>{escape(name)}</th>" for attribute, name in zip(attributes, headings, strict=True)
    )
    body = "".join(
        "<tr>"
        + "".join(f"<td{attribute}>{_format_cell(cell)}</td>" for attribute, cell in zip(attributes, row, strict=True))
        + "</tr>"
        for row in rows
    )
    return f'<div class="scroll"><table><tr>{header_cells}</tr>{body}</table></div>'


def _format_cell(cell: Any) -> str:
    return f"{cell:,}" if isinstance(cell, int | float) else escape(str(cell))


def _findings_section(findings: list[dict[str, Any]]) -> str:
    rows = [("ok" if row["holds"] else "FAIL", title_of(row["name"]), row["detail"]) for row in findings]
    return "<h2>Checks</h2>" + _table(("", "check", "detail"), rows)


def _faults_section(run: RunRecord) -> str:
    """Lists the *windows* (rounds of faults, recovery and checks), or the individual faults if there are none."""
    if not run.windows:
        spans = [
            (round(span.start, 1), round(span.stop - span.start, 1), span.label, span.detail) for span in run.faults
        ]
        return "<h2>Faults</h2>" + _table(("time (s)", "duration (s)", "fault", "target"), spans) if spans else ""
    rows = [
        (
            window.number,
            round(window.start, 1),
            window.description,
            window.recovery,
            window.operations or 0,
            window.failure or "ok",
        )
        for window in run.windows
    ]
    return "<h2>Windows</h2>" + _table(("", "time (s)", "faults", "recovery", "operations", "result"), rows)


def _operations_section(run: RunRecord) -> str:
    if not run.outcome_counts:
        return ""
    kinds = sorted({kind for kind, _ in run.outcome_counts})
    rows = [
        (kind, *(run.outcome_counts[kind, outcome] for outcome in ("ok", "fail", OUTCOME_UNKNOWN))) for kind in kinds
    ]
    # "called" is the start time and "took" the latency, both in seconds.
    slowest_rows = [
        (round(op["called"], 2), round(1000 * op["took"], 1), op["kind"], op["space"], op["node"], op["attempts"])
        for op in run.slowest_ops
    ]
    return (
        "<h2>Operations</h2>"
        + _table(("kind", "succeeded", "refused", "outcome unknown"), rows)
        + "<h2>Slowest successful operations</h2>"
        + _table(("time (s)", "latency (ms)", "kind", "space", "node", "attempts"), slowest_rows)
    )


def _notes_section(run: RunRecord) -> str:
    summary = run.summary
    notes = [(title_of(name), text) for name, text in summary["notes"].items()]
    rows = [*notes, *((f"skipped on this machine: {name}", reason) for name, reason in summary["missing"].items())]
    events = [(round(time_s, 1), text) for time_s, text in run.events]
    return "<h2>Notes</h2>" + _table(("", ""), rows) + "<h2>Event log</h2>" + _table(("time (s)", ""), events)
