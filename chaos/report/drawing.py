"""Plots a run as one SVG: leaders, faults and their victims, the lag of each node, and the clients' results.

All lanes share the time axis. Every mark has a title that a browser shows under the pointer.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from html import escape
from typing import Final

from lastgood_server.chaos.report.reading import FaultSpan, RunRecord
from lastgood_server.chaos.timeline import SERVICE

WIDTH: Final = 1180
LEFT: Final = 92
RIGHT: Final = 12
LANE: Final = 42
PLOT: Final = 110
GAP: Final = 26
CHAR_WIDTH: Final = 6.2
LATENCY_COLOURS: Final = {"p50": "#3b82c4", "p99": "#d07a2d", "max": "#c4453c"}
NODE_COLOURS: Final = (
    "#3b82c4",
    "#d07a2d",
    "#4f9d55",
    "#a05fb4",
    "#b8544f",
    "#6b7fd7",
    "#8a8f2a",
    "#3a9a98",
    "#c2608f",
)
OUTCOME_COLOURS: Final = {"ok": "#4f9d55", "fail": "#c9a227", "info": "#c4453c"}
FAULT_ROWS: Final = 3  # of overlapping faults in one lane


class Drawing:
    """Grows downwards; `text` is the finished element."""

    def __init__(self, run: RunRecord) -> None:
        self._run = run
        self._marks: list[str] = []
        self._y = 18.0
        self._colour = {node: NODE_COLOURS[at % len(NODE_COLOURS)] for at, node in enumerate(run.nodes)}
        self._windows()
        self._leader_lane()
        for node in run.nodes:
            self._node_lane(node)
        if any(span.lane == SERVICE for span in run.faults):
            self._node_lane(SERVICE)
        self._lag_plot()
        self._load_plot()
        self._latency_plot()
        self._axis()

    @property
    def text(self) -> str:
        height = round(self._y + 8)
        bands = "".join(self._bands(height - 30))
        return (
            f'<svg viewBox="0 0 {WIDTH} {height}" role="img" aria-label="timeline of the run">'
            f"{bands}{''.join(self._marks)}</svg>"
        )

    # ------------------------------------------------------------------ lanes

    def _windows(self) -> None:
        for window in self._run.windows:
            if window.broken:
                self._rect(window.start, window.stop, 0, 8, "#c4453c", f"window {window.number}: {window.broken}")

    def _bands(self, height: float) -> Iterable[str]:
        for window in self._run.windows[::2]:
            x, width = self._x(window.start), self._x(window.stop) - self._x(window.start)
            title = f"<title>window {window.number}: {escape(window.told)}</title>"
            yield f'<rect class="band" x="{x:.1f}" y="8" width="{width:.1f}" height="{height:.0f}">{title}</rect>'

    def _leader_lane(self) -> None:
        self._label("leader", LANE / 3)
        for span in self._run.leaders:
            text = f"{span.label} leads, {span.detail}, {span.start:.1f} to {span.stop:.1f} s"
            self._rect(span.start, span.stop, self._y, 16, self._colour.get(span.label, "#888"), text)
            width = self._x(span.stop) - self._x(span.start)
            captions = [name for name in (f"{span.label}, {span.detail}", span.label) if CHAR_WIDTH * len(name) < width]
            if captions:
                self._text(self._x(span.start) + 3, self._y + 11, captions[0], "tiny")
        self._y += 16 + 8

    def _node_lane(self, node: str) -> None:
        self._label(node, LANE / 2, self._colour.get(node))
        for span in _states(self._run, node):
            kind = "down" if span.label == "no response" else "busy" if span.label != "ready" else "ready"
            text = f"{node}: {span.label}, {span.start:.0f} to {span.stop:.0f} s"
            self._rect(span.start, span.stop, self._y, LANE - 8, None, text, f"state-{kind}")
        for row, span in _stacked([span for span in self._run.faults if span.lane == node]):
            height = (LANE - 10) / FAULT_ROWS
            title = f"{span.label} ({span.detail}), {span.start:.1f} to {span.stop:.1f} s"
            y = self._y + 1 + row * height
            self._rect(span.start, span.stop, y, height - 1, None, title, "fault")
            if self._x(span.stop) - self._x(span.start) > CHAR_WIDTH * len(span.label):
                self._text(self._x(span.start) + 3, y + height - 3, span.label, "tiny")
        self._y += LANE

    # ------------------------------------------------------------------ plots

    def _lag_plot(self) -> None:
        top = max((row["lag"] or 0 for sample in self._run.samples for row in sample["nodes"].values()), default=0)
        self._y += GAP / 2
        self._frame("lag (entries)", top)
        self._legend(self._colour)
        for node in self._run.nodes:
            points: list[tuple[float, float] | None] = []
            for sample in self._run.samples:
                lag = sample["nodes"].get(node, {}).get("lag")
                points.append(None if lag is None else (sample["at"], _log(lag) / max(_log(top), 1e-9)))
            self._line(points, self._colour[node], f"lag of {node}")
        self._y += PLOT + GAP

    def _load_plot(self) -> None:
        loads = self._run.loads
        top = max((sum(row["outcomes"].values()) for row in loads), default=0)
        self._frame("operations/s", top, log=False)
        base = self._y + PLOT
        for before, row in zip([None, *loads], loads, strict=False):
            start = before["at"] if before else max(0.0, row["at"] - 1)
            at = base
            for outcome, colour in OUTCOME_COLOURS.items():
                count = row["outcomes"].get(outcome, 0)
                height = PLOT * count / max(top, 1)
                at -= height
                if count:
                    self._rect(start, row["at"], at, height, colour, f"{row['at']:.0f} s: {count} {outcome}")
        self._y += PLOT + GAP

    def _latency_plot(self) -> None:
        top = max((row["max_ms"] or 0 for row in self._run.loads), default=0)
        self._frame("latency (ms)", top)
        self._legend(LATENCY_COLOURS)
        for label, colour in LATENCY_COLOURS.items():
            name = f"{label}_ms"
            points = [
                None if row[name] is None else (row["at"], _log(row[name]) / max(_log(top), 1e-9))
                for row in self._run.loads
            ]
            self._line(points, colour, label)
        self._y += PLOT + 4

    def _axis(self) -> None:
        step = _nice(self._run.seconds / 10)
        for number in range(int(self._run.seconds / step) + 1):
            x = self._x(number * step)
            self._marks.append(f'<line class="grid" x1="{x:.1f}" y1="10" x2="{x:.1f}" y2="{self._y:.0f}"/>')
            self._text(x, self._y + 13, f"{number * step:g} s", "tick")
        self._y += 16

    # ------------------------------------------------------------------ marks

    def _x(self, at: float) -> float:
        return LEFT + (WIDTH - LEFT - RIGHT) * min(at, self._run.seconds) / self._run.seconds

    def _frame(self, label: str, top: float, *, log: bool = True) -> None:
        self._label(label, 10)
        self._text(LEFT - 6, self._y + 24, f"{top:,.0f}", "bound")
        self._text(LEFT - 6, self._y + PLOT, "0, log scale" if log else "0", "bound")
        self._marks.append(
            f'<rect class="frame" x="{LEFT}" y="{self._y:.1f}" width="{WIDTH - LEFT - RIGHT}" height="{PLOT}"/>'
        )

    def _legend(self, colours: dict[str, str]) -> None:
        """Names the lines of the current plot, above its frame."""
        x = float(LEFT)
        for name, colour in colours.items():
            self._marks.append(f'<rect x="{x:.1f}" y="{self._y - 10:.1f}" width="14" height="3" fill="{colour}"/>')
            self._text(x + 18, self._y - 5, name, "key")
            x += 36 + CHAR_WIDTH * len(name)

    def _line(self, points: Sequence[tuple[float, float] | None], colour: str, title: str) -> None:
        path, pen_down = [], False
        for point in points:
            if point is None:
                pen_down = False
                continue
            x, y = self._x(point[0]), self._y + PLOT * (1 - point[1])
            path.append(f"{'L' if pen_down else 'M'}{x:.1f} {y:.1f}")
            pen_down = True
        if path:
            style = f'fill="none" stroke="{colour}" stroke-width="1.4"'
            self._marks.append(f'<path d="{"".join(path)}" {style}><title>{escape(title)}</title></path>')

    def _rect(
        self, start: float, stop: float, y: float, height: float, colour: str | None, title: str, name: str = ""
    ) -> None:
        x = self._x(start)
        width = max(1.0, self._x(stop) - x)
        paint = f'fill="{colour}"' if colour else f'class="{name}"'
        place = f'x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}"'
        self._marks.append(f"<rect {place} {paint}><title>{escape(title)}</title></rect>")

    def _label(self, text: str, down: float, colour: str | None = None) -> None:
        paint = f' fill="{colour}"' if colour else ""
        place = f'x="{LEFT - 6}" y="{self._y + down:.1f}"'
        self._marks.append(f'<text class="label" {place}{paint}>{escape(text)}</text>')

    def _text(self, x: float, y: float, text: str, name: str) -> None:
        self._marks.append(f'<text class="{name}" x="{x:.1f}" y="{y:.1f}">{escape(text)}</text>')


def _log(value: float) -> float:
    return math.log1p(max(0.0, value))


def _nice(step: float) -> float:
    """The next of 1, 2, 5, 10, 20, 50 … that is not smaller."""
    power = 10.0 ** math.floor(math.log10(max(step, 1e-3)))
    return next(power * factor for factor in (1, 2, 5, 10) if power * factor >= step)


def _states(run: RunRecord, node: str) -> list[FaultSpan]:
    """Returns the states that a node reported, as spans between samples."""
    spans: list[FaultSpan] = []
    before = max(0.0, run.samples[0]["at"] - 1) if run.samples else 0.0  # the nodes were starting until then
    for sample in run.samples:
        if (row := sample["nodes"].get(node)) is None:  # it has not been added yet, or it has been replaced
            before = sample["at"]
            continue
        label = (row["state"] or "ready") if row["answers"] else "no response"
        if label == "ready" and row.get("has_leader") is False:
            label = "no quorum"
        if spans and spans[-1].label == label:
            spans[-1] = FaultSpan(spans[-1].start, sample["at"], label)
        else:
            spans.append(FaultSpan(before, sample["at"], label))
        before = sample["at"]
    return spans


def _stacked(spans: Sequence[FaultSpan]) -> list[tuple[int, FaultSpan]]:
    """A row for each, so that what overlaps stands below each other as far as there is room."""
    ends = [0.0] * FAULT_ROWS
    found = []
    for span in spans:
        row = next((at for at, end in enumerate(ends) if end <= span.start), FAULT_ROWS - 1)
        ends[row] = max(ends[row], span.stop)
        found.append((row, span))
    return found
