// The changes of all spaces over time. Dragging over a range selects it for a search.
import { html, useState } from "./html.js";
import { clock, useNow } from "./store.js";
import { activityTitle, formatTime, pluralize } from "./format.js";
import { useSamples } from "./metrics.js";
import { Ticks, useTimeAxis, useWidth } from "./timeline.js";

const HEIGHT = 102;
const AXIS_Y = 80;
const BARS_TOP_Y = 16;
const BAR_HEIGHT_MIN = 2;
const MARK_PX = 8;
const SCALE_WIDTH = 40;
const SEPARATED_BAR_PX = 4;  // wider bars have a gap between them
const START_NOTE_PX = 260;  // the width of the note about the first sample
const CLICK_RADIUS_MS = 30_000;  // a click selects at least this much time on each side
const HOUR_MS = 3_600_000;
const DAY_MS = 24 * HOUR_MS;
// Up to an hour, the bars are the node's samples. Longer ranges use the counts in its archive.
const TIME_RANGES = [
  { label: "10 min", rangeMs: 600_000, barMs: 10_000, barLabel: "10 s" },
  { label: "1 h", rangeMs: HOUR_MS, barMs: 10_000, barLabel: "10 s" },
  { label: "24 h", rangeMs: DAY_MS, barMs: 600_000, barLabel: "10 min" },
  { label: "7 d", rangeMs: 7 * DAY_MS, barMs: HOUR_MS, barLabel: "hour" },
];
const MARKS = [["is-done", "Event"], ["is-back", "Rollback"], ["is-trouble", "Fault"]];
const markRank = ({ state }) => MARKS.findIndex(([kind]) => kind === `is-${state}`);

/** Sums the archive's counts into bars of `barMs`. Like a node's samples, each counts the changes since the previous one. */
function archivedSamples({ since, interval_ms: intervalMs, week_counts: counts = [] }, barMs) {
  const startMs = Date.parse(since) + DAY_MS - counts.length * intervalMs;
  const changesByEndMs = new Map([[startMs, 0]]);
  counts.forEach((changes, index) => {
    const endMs = Math.ceil((startMs + (index + 1) * intervalMs) / barMs) * barMs;
    changesByEndMs.set(endMs, (changesByEndMs.get(endMs) ?? 0) + changes);
  });
  return [...changesByEndMs].map(([endMs, changes]) => ({ at: Math.min(clock.now(), endMs), changes }));
}

/** Returns a round number that is at least `value`, and whose half is a round integer too. */
function scaleTopFor(value) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(1, value)));
  return magnitude * [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * magnitude >= value && factor * magnitude % 2 === 0);
}

/** Draws one bar for each sample, covering the time since the previous one. `x` and `y` convert to pixels. */
function Bars({ samples, x, y }) {
  return samples.slice(1).map(({ at, changes }, previousIndex) => {
    const left = x(samples[previousIndex].at);
    const width = x(at) - left;
    const height = Math.max(BAR_HEIGHT_MIN, AXIS_Y - y(changes));
    return changes > 0 && x(at) > 0 && html`
      <rect class="writes" x=${left} width=${Math.max(1, width - (width > SEPARATED_BAR_PX ? 1 : 0))}
        y=${AXIS_Y - height} height=${height}><title>${pluralize(changes, "change")} until ${formatTime(at)}</title></rect>`;
  });
}

/**
 * Draws the number of changes, with a mark for each of the history `entries`.
 * - `programs` is the response of `usePrograms`, which has the counts of a whole week.
 * - `since` and `until` delimit the selected period in milliseconds, if there is one.
 * - `onSelect(from, to)` is called when the user selects another period.
 */
export function ChangesChart({ entries, programs, since, until, onSelect }) {
  const [ref, width] = useWidth();
  const to = useNow(5000);
  const [range, setRange] = useState(since ? TIME_RANGES.find(({ rangeMs }) => to - rangeMs <= since) ?? TIME_RANGES[0] : TIME_RANGES[0]);
  const from = to - range.rangeMs;
  const lastHour = useSamples().value?.samples ?? [];
  const usesArchive = range.rangeMs > HOUR_MS && programs;
  const { barMs, barLabel } = usesArchive ? range : TIME_RANGES[0];
  const samples = usesArchive ? archivedSamples(programs, barMs) : lastHour;
  const clickRadiusMs = Math.max(CLICK_RADIUS_MS, barMs / 2);
  const { x, handlers, dragOverlay, hoverOverlay } = useTimeAxis({
    from, to, width, axisY: AXIS_Y, onZoom: onSelect, onPick: (at) => onSelect(at - clickRadiusMs, Math.min(to, at + clickRadiusMs)),
  });
  const visibleSamples = samples.filter(({ at }) => new Date(at) > from);
  const scaleTop = scaleTopFor(Math.max(0, ...visibleSamples.map(({ changes }) => changes)));
  const y = (changes) => AXIS_Y - (AXIS_Y - BARS_TOP_Y) * changes / scaleTop;
  const gridValues = [scaleTop / 2, scaleTop];
  // Faults and rollbacks are drawn last, so that other marks do not cover them.
  const markedEntries = entries.filter((entry) => x(entry.at) > 0).sort((a, b) => markRank(a) - markRank(b));
  const firstSampleX = samples.length > 0 ? x(samples[0].at) : 0;
  return html`
    <div class="chart-header">
      <ul class="legend" aria-label="Legend">
        <li><span class="mark writes"></span>Changes per ${barLabel}</li>
        ${MARKS.map(([kind, label]) => html`<li key=${kind}><span class=${`mark ${kind}`}></span>${label}</li>`)}
      </ul>
      <div class="spans" role="group" aria-label="Time range">${TIME_RANGES.map((choice) => html`
        <button key=${choice.label} type="button" aria-pressed=${choice === range} onClick=${() => setRange(choice)}>
          ${choice.label}</button>`)}</div>
    </div>
    <div class="chart">
      <svg class="scale" width=${SCALE_WIDTH} height=${HEIGHT}>${[0, ...gridValues].map((value) => html`
        <text x=${SCALE_WIDTH - 6} y=${y(value) + 4} text-anchor="end">${value.toLocaleString("en", { notation: "compact" })}</text>`)}
      </svg>
      <div class="timeline band" ref=${ref}>
        <svg width=${width} height=${HEIGHT} role="img" aria-label="Changes of all spaces over time" ...${handlers}>
          ${since < until && html`
            <rect class="stretch" x=${x(since)} width=${Math.max(2, x(until) - x(since))} y="0" height=${AXIS_Y} />`}
          ${dragOverlay}
          <${Ticks} from=${from} to=${to} x=${x} width=${width} top="0" axisY=${AXIS_Y} />
          ${gridValues.map((value) => html`<line class="tick" x1="0" x2=${width} y1=${y(value)} y2=${y(value)} />`)}
          <${Bars} samples=${samples} x=${x} y=${y} />
          <line class="floor" x1="0" x2=${width} y1=${AXIS_Y} y2=${AXIS_Y} />
          ${markedEntries.map((entry) => html`
            <rect class=${`entry is-${entry.state}`} x=${Math.min(width - MARK_PX, x(entry.at) - MARK_PX / 2)} y="2"
              width=${MARK_PX} height=${MARK_PX} rx=${entry.state === "back" ? 1 : MARK_PX / 2}>
              <title>${activityTitle(entry)}</title></rect>`)}
          ${firstSampleX > START_NOTE_PX && html`
            <text x="4" y=${AXIS_Y - 6}>This node has no counts before ${formatTime(samples[0].at)}.</text>`}
          ${hoverOverlay}
        </svg>
      </div>
    </div>`;
}
