// The changes of all spaces over time. Dragging over a range selects it for a search.
import { html, useState } from "./html.js";
import { useNow } from "./store.js";
import { activityTitle, many, time } from "./format.js";
import { useSamples } from "./metrics.js";
import { asSamples } from "./programs.js";
import { Ticks, useLine, useWidth } from "./timeline.js";

const HEIGHT = 92, BASE = 70, TOP = 14, GAP_PX = 4, NOTED_PX = 260, AROUND_MS = 30_000;
const DAY_MS = 86_400_000;
const SPANS = [["10 min", 600_000], ["1 h", 3_600_000], ["24 h", DAY_MS]];

/** One bar for each sample, as wide as the time that it is about. */
function Bars({ samples, x }) {
  const most = Math.max(1, ...samples.map(({ changes }) => changes));
  return samples.slice(1).map(({ at, changes }, place) => {
    const start = x(samples[place].at), width = x(at) - start, height = 2 + (BASE - TOP - 2) * Math.sqrt(changes / most);
    return changes > 0 && html`<rect class="writes" x=${start} width=${Math.max(1, width - (width > GAP_PX ? 1 : 0))}
      y=${BASE - height} height=${height}><title>${many(changes, "change")} until ${time(at)}</title></rect>`;
  });
}

/**
 * `rows`: what happened, each with a mark at its time. `since` and `until`: the stretch that is looked at, in ms, or undefined.
 * `pick(from, to)` for another one. `programs`: the response of `usePrograms`, which covers a whole day.
 */
export function Band({ rows, programs, since, until, pick }) {
  const [ref, width] = useWidth();
  const [span, setSpan] = useState(SPANS[0][1]);
  const to = useNow(5000), from = to - span;
  const lastHour = useSamples().value?.samples ?? [];
  const samples = span === DAY_MS && programs ? asSamples(programs) : lastHour;
  const { x, handlers, stretch, hover } = useLine({
    from, to, width, base: BASE, zoom: pick, pick: (at) => pick(at - AROUND_MS, Math.min(to, at + AROUND_MS)),
  });
  const began = samples.length > 0 ? x(samples[0].at) : 0;
  return html`
    <div class="spans" role="group" aria-label="Time range">${SPANS.map(([text, ms]) => html`
      <button key=${text} type="button" aria-pressed=${ms === span} onClick=${() => setSpan(ms)}>${text}</button>`)}</div>
    <div class="timeline band" ref=${ref}>
      <svg width=${width} height=${HEIGHT} role="img" aria-label="Changes of all spaces over time" ...${handlers}>
        ${since < until && html`<rect class="stretch" x=${x(since)} width=${Math.max(2, x(until) - x(since))} y="0" height=${BASE} />`}
        ${stretch}
        <${Ticks} from=${from} to=${to} x=${x} width=${width} top="0" base=${BASE} />
        <${Bars} samples=${samples} x=${x} />
        <line class="floor" x1="0" x2=${width} y1=${BASE} y2=${BASE} />
        ${rows.filter((one) => x(one.at) > 0).map((one) => html`
          <circle class=${`is-${one.state}`} cx=${x(one.at)} cy="6" r="4"><title>${activityTitle(one)}</title></circle>`)}
        ${began > NOTED_PX && html`<text x="0" y=${BASE - 6}>This node was started at ${time(samples[0].at)}.</text>`}
        ${hover}
      </svg>
    </div>`;
}
