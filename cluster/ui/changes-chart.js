// The changes of all spaces over time. Dragging over a range selects it for a search.
import { html, useState } from "./html.js";
import { useNow } from "./store.js";
import { activityTitle, formatTime, pluralize } from "./format.js";
import { useSamples } from "./metrics.js";
import { asSamples } from "./programs.js";
import { Ticks, useTimeAxis, useWidth } from "./timeline.js";

const HEIGHT = 92;
const AXIS_Y = 70;
const BARS_TOP_Y = 14;
const SEPARATED_BAR_PX = 4;  // wider bars have a gap between them
const START_NOTE_PX = 260;  // the width of the note about the node's start time
const CLICK_RADIUS_MS = 30_000;  // a click selects this much time on each side
const DAY_MS = 86_400_000;
const DEFAULT_RANGE_MS = 600_000;
const TIME_RANGES = [["10 min", DEFAULT_RANGE_MS], ["1 h", 3_600_000], ["24 h", DAY_MS]];

/** Draws one bar for each sample, covering the time since the previous one. `x` converts a time to pixels. */
function Bars({ samples, x }) {
  const changesMax = Math.max(1, ...samples.map(({ changes }) => changes));
  return samples.slice(1).map(({ at, changes }, previousIndex) => {
    const left = x(samples[previousIndex].at);
    const width = x(at) - left;
    const height = 2 + (AXIS_Y - BARS_TOP_Y - 2) * Math.sqrt(changes / changesMax);
    return changes > 0 && html`<rect class="writes" x=${left} width=${Math.max(1, width - (width > SEPARATED_BAR_PX ? 1 : 0))}
      y=${AXIS_Y - height} height=${height}><title>${pluralize(changes, "change")} until ${formatTime(at)}</title></rect>`;
  });
}

/**
 * Draws the number of changes, with a dot for each of the history `entries`.
 * - `programs` is the response of `usePrograms`, which covers a whole day.
 * - `since` and `until` delimit the selected period in milliseconds, if there is one.
 * - `onSelect(from, to)` is called when the user selects another period.
 */
export function ChangesChart({ entries, programs, since, until, onSelect }) {
  const [ref, width] = useWidth();
  const [rangeMs, setRangeMs] = useState(DEFAULT_RANGE_MS);
  const to = useNow(5000);
  const from = to - rangeMs;
  const lastHour = useSamples().value?.samples ?? [];
  const samples = rangeMs === DAY_MS && programs ? asSamples(programs) : lastHour;
  const { x, handlers, dragOverlay, hoverOverlay } = useTimeAxis({
    from, to, width, axisY: AXIS_Y, onZoom: onSelect, onPick: (at) => onSelect(at - CLICK_RADIUS_MS, Math.min(to, at + CLICK_RADIUS_MS)),
  });
  const firstSampleX = samples.length > 0 ? x(samples[0].at) : 0;
  return html`
    <div class="spans" role="group" aria-label="Time range">${TIME_RANGES.map(([label, ms]) => html`
      <button key=${label} type="button" aria-pressed=${ms === rangeMs} onClick=${() => setRangeMs(ms)}>${label}</button>`)}</div>
    <div class="timeline band" ref=${ref}>
      <svg width=${width} height=${HEIGHT} role="img" aria-label="Changes of all spaces over time" ...${handlers}>
        ${since < until && html`
          <rect class="stretch" x=${x(since)} width=${Math.max(2, x(until) - x(since))} y="0" height=${AXIS_Y} />`}
        ${dragOverlay}
        <${Ticks} from=${from} to=${to} x=${x} width=${width} top="0" axisY=${AXIS_Y} />
        <${Bars} samples=${samples} x=${x} />
        <line class="floor" x1="0" x2=${width} y1=${AXIS_Y} y2=${AXIS_Y} />
        ${entries.filter((entry) => x(entry.at) > 0).map((entry) => html`
          <circle class=${`is-${entry.state}`} cx=${x(entry.at)} cy="6" r="4"><title>${activityTitle(entry)}</title></circle>`)}
        ${firstSampleX > START_NOTE_PX && html`
          <text x="0" y=${AXIS_Y - 6}>This node was started at ${formatTime(samples[0].at)}.</text>`}
        ${hoverOverlay}
      </svg>
    </div>`;
}
