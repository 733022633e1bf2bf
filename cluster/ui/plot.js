// A line chart over time. Its colours come from the style sheet, so they follow dark mode.
import { html, useState } from "./html.js";
import { axisTicks, formatTime } from "./format.js";
import { TICK_SPACING_PX, useWidth } from "./timeline.js";

const HEIGHT = 110;
const BOTTOM_MARGIN = 18;
const TOP_MARGIN = 18;
const PERIOD_MIN_MS = 60_000;

/**
 * `points` are `[timeMs, value]` in chronological order, where the value may be null. `format` converts a value to
 * text. The vertical axis extends at least to `scaleMin`.
 */
export function Plot({ title, points, format, scaleMin, note }) {
  const [ref, width] = useWidth();
  const [hoverMs, setHoverMs] = useState(null);
  const to = points.at(-1)?.[0] ?? Date.now();
  const from = Math.min(to - PERIOD_MIN_MS, points[0]?.[0] ?? to);
  const measuredPoints = points.filter(([, value]) => value !== null && value !== undefined);
  const scaleTop = Math.max(scaleMin, ...measuredPoints.map(([, value]) => value));
  const x = (at) => ((at - from) / (to - from)) * width;
  const y = (value) => HEIGHT - BOTTOM_MARGIN - (value / scaleTop) * (HEIGHT - BOTTOM_MARGIN - TOP_MARGIN);
  const distanceToPointer = ([at]) => Math.abs(at - hoverMs);
  const nearerToPointer = (best, point) => distanceToPointer(point) < distanceToPointer(best) ? point : best;
  const highlighted = hoverMs && measuredPoints.length ? measuredPoints.reduce(nearerToPointer) : measuredPoints.at(-1);
  const [highlightedMs, highlightedValue] = highlighted ?? [];
  const caption = highlighted ? format(highlightedValue) : "–";
  const trackPointer = ({ clientX, currentTarget }) =>
    setHoverMs(from + ((clientX - currentTarget.getBoundingClientRect().x) / width) * (to - from));
  const path = measuredPoints.map(([at, value], index) => `${index ? "L" : "M"}${x(at).toFixed(1)} ${y(value).toFixed(1)}`).join("");
  const hasSpaceForLabel = ([at]) => x(at) > TICK_SPACING_PX / 4 && x(at) < width - TICK_SPACING_PX / 4;
  const ticks = axisTicks(from, to, width / TICK_SPACING_PX).filter(hasSpaceForLabel);
  return html`<figure class="plot">
    <figcaption>${title} <b>${caption}</b> <span class="dim">
      ${highlighted && hoverMs ? formatTime(highlightedMs) : note}</span></figcaption>
    <div ref=${ref}>
      <svg width=${width} height=${HEIGHT} role="img" aria-label=${`${title}: ${caption}`}
        onPointerMove=${trackPointer} onPointerLeave=${() => setHoverMs(null)}>
        ${ticks.map(([at, label]) => html`<g>
          <line class="tick" x1=${x(at)} x2=${x(at)} y1=${TOP_MARGIN} y2=${HEIGHT - BOTTOM_MARGIN} />
          <text x=${x(at)} y=${HEIGHT - 4} text-anchor="middle">${label}</text></g>`)}
        <line class="tick" x1="0" x2=${width} y1=${TOP_MARGIN} y2=${TOP_MARGIN} />
        <text x="0" y=${TOP_MARGIN - 5}>${format(scaleTop)}</text>
        <line class="floor" x1="0" x2=${width} y1=${HEIGHT - BOTTOM_MARGIN} y2=${HEIGHT - BOTTOM_MARGIN} />
        <path class="line" d=${path} />
        ${highlighted && html`<circle cx=${x(highlightedMs)} cy=${y(highlightedValue)} r="3" />`}
      </svg>
    </div>
  </figure>`;
}
