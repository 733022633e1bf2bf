"""Plots a run as one SVG: leaders, faults and their victims, the lag of each node, and the clients' results.

All lanes share the time axis. Bars and lines have titles, which a browser shows as tooltips.
A *window* is one round of faults, recovery and checks.
"""

import math
from collections.abc import Iterable, Sequence
from html import escape
from typing import Final

from lastgood_server.chaos.report.reading import OUTCOME_UNKNOWN, RunRecord, TimeSpan
from lastgood_server.chaos.timeline import SERVICE

WIDTH: Final = 1180
LEFT_MARGIN: Final = 92
RIGHT_MARGIN: Final = 12
LANE_HEIGHT: Final = 42
LEADER_BAR_HEIGHT: Final = 16
PLOT_HEIGHT: Final = 110
PLOT_GAP: Final = 26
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
OUTCOME_COLOURS: Final = {"ok": "#4f9d55", "fail": "#c9a227", OUTCOME_UNKNOWN: "#c4453c"}
FAULT_ROWS: Final = 3  # the rows within a lane, for faults that overlap in time


class TimelineChart:
    """Draws the lanes and plots of a run from top to bottom. `svg` is the resulting SVG element."""

    def __init__(self, run: RunRecord) -> None:
        self._run = run
        self._elements: list[str] = []
        self._y = 18.0  # the top of the lane or plot that is being drawn
        self._node_colours = {node: NODE_COLOURS[index % len(NODE_COLOURS)] for index, node in enumerate(run.nodes)}
        self._draw_failed_windows()
        self._draw_leader_lane()
        for node in run.nodes:
            self._draw_node_lane(node)
        if any(span.lane == SERVICE for span in run.faults):
            self._draw_node_lane(SERVICE)
        self._draw_lag_plot()
        self._draw_load_plot()
        self._draw_latency_plot()
        self._draw_time_axis()

    @property
    def svg(self) -> str:
        height = round(self._y + 8)
        bands = "".join(self._window_bands(height - 30))
        return (
            f'<svg viewBox="0 0 {WIDTH} {height}" role="img" aria-label="timeline of the run">'
            f"{bands}{''.join(self._elements)}</svg>"
        )

    # ------------------------------------------------------------------ lanes

    def _draw_failed_windows(self) -> None:
        for window in self._run.windows:
            if window.failure:
                self._draw_rect(window.start, window.stop, 0, 8, "#c4453c", f"window {window.number}: {window.failure}")

    def _window_bands(self, height: float) -> Iterable[str]:
        """Yields a shaded background for every second fault window."""
        for window in self._run.windows[::2]:
            x = self._x_at(window.start)
            width = self._x_at(window.stop) - x
            title = f"<title>window {window.number}: {escape(window.description)}</title>"
            yield f'<rect class="band" x="{x:.1f}" y="8" width="{width:.1f}" height="{height:.0f}">{title}</rect>'

    def _draw_leader_lane(self) -> None:
        self._draw_label("leader", LANE_HEIGHT / 3)
        for span in self._run.leaders:
            text = f"{span.label} leads, {span.detail}, {span.start:.1f} to {span.stop:.1f} s"
            self._draw_rect(
                span.start, span.stop, self._y, LEADER_BAR_HEIGHT, self._node_colours.get(span.label, "#888"), text
            )
            width = self._x_at(span.stop) - self._x_at(span.start)
            captions = [name for name in (f"{span.label}, {span.detail}", span.label) if CHAR_WIDTH * len(name) < width]
            if captions:
                self._draw_text(self._x_at(span.start) + 3, self._y + 11, captions[0], "tiny")
        self._y += LEADER_BAR_HEIGHT + 8

    def _draw_node_lane(self, node: str) -> None:
        self._draw_label(node, LANE_HEIGHT / 2, self._node_colours.get(node))
        for span in _state_spans(self._run, node):
            kind = {"no response": "down", "ready": "ready"}.get(span.label, "busy")
            text = f"{node}: {span.label}, {span.start:.0f} to {span.stop:.0f} s"
            self._draw_rect(span.start, span.stop, self._y, LANE_HEIGHT - 8, None, text, f"state-{kind}")
        for row, span in _assign_rows([span for span in self._run.faults if span.lane == node]):
            height = (LANE_HEIGHT - 10) / FAULT_ROWS
            title = f"{span.label} ({span.detail}), {span.start:.1f} to {span.stop:.1f} s"
            y = self._y + 1 + row * height
            self._draw_rect(span.start, span.stop, y, height - 1, None, title, "fault")
            if self._x_at(span.stop) - self._x_at(span.start) > CHAR_WIDTH * len(span.label):
                self._draw_text(self._x_at(span.start) + 3, y + height - 3, span.label, "tiny")
        self._y += LANE_HEIGHT

    # ------------------------------------------------------------------ plots

    def _draw_lag_plot(self) -> None:
        maximum = max((row["lag"] or 0 for sample in self._run.samples for row in sample["nodes"].values()), default=0)
        self._y += PLOT_GAP / 2
        self._draw_frame("lag (entries)", maximum)
        self._draw_legend(self._node_colours)
        for node in self._run.nodes:
            points: list[tuple[float, float] | None] = []
            for sample in self._run.samples:
                lag = sample["nodes"].get(node, {}).get("lag")
                points.append(None if lag is None else (sample["at"], _log_scale(lag) / max(_log_scale(maximum), 1e-9)))
            self._draw_line(points, self._node_colours[node], f"lag of {node}")
        self._y += PLOT_HEIGHT + PLOT_GAP

    def _draw_load_plot(self) -> None:
        loads = self._run.load_samples
        maximum = max((sum(row["outcomes"].values()) for row in loads), default=0)
        self._draw_frame("operations/s", maximum, log_scale=False)
        baseline_y = self._y + PLOT_HEIGHT
        for previous_row, row in zip([None, *loads], loads, strict=False):
            start = previous_row["at"] if previous_row else max(0.0, row["at"] - 1)
            bar_top = baseline_y
            for outcome, colour in OUTCOME_COLOURS.items():
                count = row["outcomes"].get(outcome, 0)
                height = PLOT_HEIGHT * count / max(maximum, 1)
                bar_top -= height
                if count:
                    self._draw_rect(start, row["at"], bar_top, height, colour, f"{row['at']:.0f} s: {count} {outcome}")
        self._y += PLOT_HEIGHT + PLOT_GAP

    def _draw_latency_plot(self) -> None:
        maximum = max((row["max_ms"] or 0 for row in self._run.load_samples), default=0)
        self._draw_frame("latency (ms)", maximum)
        self._draw_legend(LATENCY_COLOURS)
        for label, colour in LATENCY_COLOURS.items():
            name = f"{label}_ms"
            points = [
                None if row[name] is None else (row["at"], _log_scale(row[name]) / max(_log_scale(maximum), 1e-9))
                for row in self._run.load_samples
            ]
            self._draw_line(points, colour, label)
        self._y += PLOT_HEIGHT + 4

    def _draw_time_axis(self) -> None:
        step = _round_up_step(self._run.seconds / 10)
        for number in range(int(self._run.seconds / step) + 1):
            x = self._x_at(number * step)
            self._elements.append(f'<line class="grid" x1="{x:.1f}" y1="10" x2="{x:.1f}" y2="{self._y:.0f}"/>')
            self._draw_text(x, self._y + 13, f"{number * step:g} s", "tick")
        self._y += 16

    # ------------------------------------------------------------------ primitives

    def _x_at(self, time_s: float) -> float:
        return LEFT_MARGIN + (WIDTH - LEFT_MARGIN - RIGHT_MARGIN) * min(time_s, self._run.seconds) / self._run.seconds

    def _draw_frame(self, label: str, maximum: float, *, log_scale: bool = True) -> None:
        self._draw_label(label, 10)
        self._draw_text(LEFT_MARGIN - 6, self._y + 24, f"{maximum:,.0f}", "bound")
        self._draw_text(LEFT_MARGIN - 6, self._y + PLOT_HEIGHT, "0, log scale" if log_scale else "0", "bound")
        width = WIDTH - LEFT_MARGIN - RIGHT_MARGIN
        self._elements.append(
            f'<rect class="frame" x="{LEFT_MARGIN}" y="{self._y:.1f}" width="{width}" height="{PLOT_HEIGHT}"/>'
        )

    def _draw_legend(self, colours: dict[str, str]) -> None:
        """Names the lines of the current plot, above its frame."""
        x = float(LEFT_MARGIN)
        for name, colour in colours.items():
            self._elements.append(f'<rect x="{x:.1f}" y="{self._y - 10:.1f}" width="14" height="3" fill="{colour}"/>')
            self._draw_text(x + 18, self._y - 5, name, "key")
            x += 36 + CHAR_WIDTH * len(name)

    def _draw_line(self, points: Sequence[tuple[float, float] | None], colour: str, title: str) -> None:
        """Connects points of (time, fraction of the plot's height). A None leaves a gap in the line."""
        path = []
        pen_down = False
        for point in points:
            if point is None:
                pen_down = False
                continue
            time_s, height_fraction = point
            x = self._x_at(time_s)
            y = self._y + PLOT_HEIGHT * (1 - height_fraction)
            path.append(f"{'L' if pen_down else 'M'}{x:.1f} {y:.1f}")
            pen_down = True
        if path:
            style = f'fill="none" stroke="{colour}" stroke-width="1.4"'
            self._elements.append(f'<path d="{"".join(path)}" {style}><title>{escape(title)}</title></path>')

    def _draw_rect(
        self, start: float, stop: float, y: float, height: float, colour: str | None, title: str, css_class: str = ""
    ) -> None:
        x = self._x_at(start)
        width = max(1.0, self._x_at(stop) - x)
        paint = f'fill="{colour}"' if colour else f'class="{css_class}"'
        position = f'x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}"'
        self._elements.append(f"<rect {position} {paint}><title>{escape(title)}</title></rect>")

    def _draw_label(self, text: str, y_offset: float, colour: str | None = None) -> None:
        paint = f' fill="{colour}"' if colour else ""
        position = f'x="{LEFT_MARGIN - 6}" y="{self._y + y_offset:.1f}"'
        self._elements.append(f'<text class="label" {position}{paint}>{escape(text)}</text>')

    def _draw_text(self, x: float, y: float, text: str, css_class: str) -> None:
        self._elements.append(f'<text class="{css_class}" x="{x:.1f}" y="{y:.1f}">{escape(text)}</text>')


def _log_scale(value: float) -> float:
    return math.log1p(max(0.0, value))


def _round_up_step(step: float) -> float:
    """Rounds up to the next of 1, 2, 5, 10, 20, 50 and so on."""
    power = 10.0 ** math.floor(math.log10(max(step, 1e-3)))
    return next(power * factor for factor in (1, 2, 5, 10) if power * factor >= step)


def _state_spans(run: RunRecord, node: str) -> list[TimeSpan]:
    """Returns the states that a node reported, as spans between samples."""
    spans: list[TimeSpan] = []
    previous_at = max(0.0, run.samples[0]["at"] - 1) if run.samples else 0.0  # the nodes were starting until then
    for sample in run.samples:
        if (row := sample["nodes"].get(node)) is None:  # it has not been added yet, or it has been replaced
            previous_at = sample["at"]
            continue
        label = (row["state"] or "ready") if row["answers"] else "no response"
        if label == "ready" and row.get("has_leader") is False:
            label = "no quorum"
        if spans and spans[-1].label == label:
            spans[-1] = TimeSpan(spans[-1].start, sample["at"], label)
        else:
            spans.append(TimeSpan(previous_at, sample["at"], label))
        previous_at = sample["at"]
    return spans


def _assign_rows(spans: Sequence[TimeSpan]) -> list[tuple[int, TimeSpan]]:
    """Assigns each span to the first row in which it overlaps no other, or else to the last row."""
    row_ends = [0.0] * FAULT_ROWS
    placements = []
    for span in spans:
        row = next((index for index, end in enumerate(row_ends) if end <= span.start), FAULT_ROWS - 1)
        row_ends[row] = max(row_ends[row], span.stop)
        placements.append((row, span))
    return placements
