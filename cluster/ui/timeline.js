// The time line of a space: how much was written when, with snapshots, updates and rollbacks. A click picks a moment.
import { html, useEffect, useRef, useState } from "./html.js";
import { moments, time } from "./format.js";

const HEIGHT = 132, LANE = 18, BASE = 108, TOP = 40, COLUMN = 4, LETTER_PX = 6.5, DRAWN_PX = 12, NOTE_PX = 70, FOOT = 16;
export const TICK_PX = 90;
const KEYS = { ArrowLeft: -1, ArrowRight: 1, PageUp: -10, PageDown: 10 };

/** The width of an element in pixels, as it changes. */
export function useWidth() {
  const ref = useRef(null);
  const [width, set] = useState(0);
  useEffect(() => {
    const watch = new ResizeObserver(([one]) => set(Math.floor(one.contentRect.width)));
    watch.observe(ref.current);
    return () => watch.disconnect();
  }, []);
  return [ref, width];
}

/** Writes for each column of pixels. A sample stands for all versions since the one before. */
function columns(known, x, width, lives) {
  const found = new Map();
  let before = null;
  for (const one of [...known.values()].sort((a, b) => a.lvc - b.lvc)) {
    const stands = before ? one.lvc - before.lvc : 1;
    const last = Math.floor(x(one.at) / COLUMN), first = stands > 1 ? Math.floor(x(before.at) / COLUMN) : last;
    for (let column = Math.max(0, first); column <= Math.min(width / COLUMN, last); column++) {
      const held = found.get(column) ?? { column, writes: 0, lives: false };
      found.set(column, { column, writes: held.writes + stands / (last - first + 1), lives: held.lives || lives(one.lvc) });
    }
    before = one;
  }
  return [...found.values()];
}

function Writes({ known, x, width, lives }) {
  const bars = columns(known, x, width, lives);
  const most = Math.max(1, ...bars.map((one) => one.writes));
  return bars.map((one) => {
    const height = 2 + (BASE - TOP - 2) * Math.sqrt(one.writes / most);
    return html`<rect class=${one.lives ? "writes" : "writes undone"} x=${one.column * COLUMN} width=${COLUMN - 1}
      y=${BASE - height} height=${height} />`;
  });
}

function Update({ one, x, width }) {
  const start = x(one.opened), stop = one.ended ? x(one.ended) : width;
  return html`<rect class=${`update ${one.state}`} x=${start} width=${Math.max(3, stop - start)}
    y=${LANE} height=${BASE - LANE}><title>update ${one.label}: ${one.state}</title></rect>`;
}

/** An arrow back to the time of the version whose content came back. */
function Rollback({ one, known, x }) {
  const back = known.get(one.to_lvc);
  const stop = back ? Math.max(0, x(back.at)) : x(one.at) - 14;
  return html`<g class=${one.only ? "rollback field" : "rollback"}>
    <title>${one.only ? `rollback of only ${one.only}` : `rollback to version ${one.to_lvc}`}</title>
    <path d=${`M${x(one.at)} ${BASE} V${LANE + 4} H${stop} m5 -4 l-5 4 l5 4`} /></g>`;
}

/** With as much of the label as fits before `next`; all of it is in the list. */
function Snapshot({ one, next, x }) {
  const start = x(one.created), room = Math.floor((next - start - 20) / LETTER_PX), label = one.label ?? "";
  const text = label.length <= room ? label : room > 3 ? `${label.slice(0, room - 1)}…` : "";
  return html`<g class="snapshot"><title>snapshot ${one.id} ${label}</title>
    <line x1=${start} x2=${start} y1=${LANE - 4} y2=${BASE} />
    <path d=${`M${start} ${LANE - 10} l5 5 l-5 5 l-5 -5z`} />
    <text x=${start + 8} y=${LANE - 1}>${text}</text></g>`;
}

const anchor = (at, width, room) => at < room ? "start" : at > width - room ? "end" : "middle";

/** Round moments as lines from `top` to `base`, with their texts below. */
export const Ticks = ({ from, to, x, width, top, base }) => moments(from, to, Math.max(2, width / TICK_PX)).map(([at, text]) => html`<g>
  <line class="tick" x1=${x(at)} x2=${x(at)} y1=${top} y2=${base} />
  <text x=${x(at)} y=${base + FOOT} text-anchor=${anchor(x(at), width, 30)}>${text}</text></g>`);

/**
 * A line of `width` pixels from `from` to `to` in ms, and what a pointer does on it: `pick(atMs)` for a click, `zoom(from, to)`
 * for a stretch that is drawn over it. `handlers` are for the element, `stretch` is to lie below all else and `hover` above.
 */
export function useLine({ from, to, width, base, pick, zoom }) {
  const [hover, setHover] = useState(null);
  const [drawn, setDrawn] = useState(null);  // where a stretch was begun
  const x = (at) => (((typeof at === "string" ? Date.parse(at) : at) - from) / (to - from)) * width;
  const where = ({ clientX, currentTarget }) => {
    const share = (clientX - currentTarget.getBoundingClientRect().x) / width;
    return from + Math.min(1, Math.max(0, share)) * (to - from);
  };
  const begin = (event) => {
    event.currentTarget.setPointerCapture(event.pointerId);  // a stretch may end beside the line
    setDrawn(where(event));
  };
  const release = (event) => {
    const at = where(event);
    if (drawn && Math.abs(x(at) - x(drawn)) > DRAWN_PX) zoom(Math.min(at, drawn), Math.max(at, drawn));
    else pick(at);
    setDrawn(null);
  };
  const leave = () => {
    setHover(null);
    setDrawn(null);
  };
  const late = x(hover) > width - NOTE_PX;
  return {
    x,
    handlers: { onPointerDown: begin, onPointerUp: release, onPointerMove: (event) => setHover(where(event)), onPointerLeave: leave },
    stretch: drawn && hover && html`
      <rect class="stretch" x=${Math.min(x(drawn), x(hover))} width=${Math.abs(x(hover) - x(drawn))} y="0" height=${base} />`,
    hover: hover && html`<g class="hover">
      <line x1=${x(hover)} x2=${x(hover)} y1="0" y2=${base} />
      <text x=${x(hover) + (late ? -6 : 6)} y=${base - 6} text-anchor=${late ? "end" : "start"}>${time(hover)}</text></g>`,
  };
}

/**
 * From `from` to `to` in ms. `known` versions and `rows` as history.js has them; `lives(lvc)`: whether no rollback has undone
 * it; `picked`: a moment or null. `pick(atMs)` for a click, `zoom(from, to)` for a stretch drawn over it, `step(by)` for keys.
 */
export function Timeline({ from, to, known, rows, lives, picked, pick, zoom, step }) {
  const [ref, width] = useWidth();
  const { x, handlers, stretch, hover } = useLine({ from, to, width, base: BASE, pick, zoom });
  const of = (kind) => rows.filter((one) => one.kind === kind).map(({ one }) => one);
  const snapshots = of("snapshot").filter((one) => x(one.created) >= 0).reverse();
  const key = (event) => {
    if (!(event.key in KEYS)) return;
    step(KEYS[event.key]);
    event.preventDefault();
  };
  return html`<div class="timeline" ref=${ref}>
    <svg width=${width} height=${HEIGHT} role="slider" tabindex="0" aria-label="Moment of the space"
      aria-valuemin=${from} aria-valuemax=${to} aria-valuenow=${picked?.at ? Date.parse(picked.at) : to}
      aria-valuetext=${picked ? `${picked.name}, ${picked.at ? time(picked.at) : "the oldest"}` : "now"}
      onKeyDown=${key} ...${handlers}>
      ${stretch}
      <${Ticks} from=${from} to=${to} x=${x} width=${width} top=${LANE} base=${BASE} />
      ${of("update").map((one) => html`<${Update} one=${one} x=${x} width=${width} />`)}
      <${Writes} known=${known} x=${x} width=${width} lives=${lives} />
      <line class="floor" x1="0" x2=${width} y1=${BASE} y2=${BASE} />
      ${of("rollback").map((one) => html`<${Rollback} one=${one} known=${known} x=${x} />`)}
      ${snapshots.map((one, place) => html`
        <${Snapshot} one=${one} next=${snapshots[place + 1] ? x(snapshots[place + 1].created) : width} x=${x} />`)}
      ${hover}
      ${picked?.at && html`<g class="picked">
        <line x1=${x(picked.at)} x2=${x(picked.at)} y1="0" y2=${BASE} /><circle cx=${x(picked.at)} cy=${BASE} r="5" /></g>`}
    </svg>
  </div>`;
}
