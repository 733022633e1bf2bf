// The timeline of a space: its writes, snapshots, updates and rollbacks. A click selects a moment.
// Throughout this module, `x` is the function that converts a time to a horizontal position in pixels.
import { html, useEffect, useRef, useState } from "./html.js";
import { axisTicks, formatOnly, formatTime } from "./format.js";

const HEIGHT = 132;
const MARKER_Y = 18;
const AXIS_Y = 108;
const BARS_TOP_Y = 40;
const RECOVERY_LVC_JUMP = 2 ** 40; // a recovery skips this many version numbers
const COLUMN_PX = 4;
const LETTER_PX = 6.5;
const DRAG_MIN_PX = 12;
const HOVER_LABEL_PX = 70;
const TICK_LABEL_OFFSET_PX = 16;
export const TICK_SPACING_PX = 90;
const VERSION_STEP_BY_KEY = { ArrowLeft: -1, ArrowRight: 1, PageUp: -10, PageDown: 10 };

/** Returns a ref to attach to an element, and the element's current width in pixels. */
export function useWidth() {
  const ref = useRef(null);
  const [width, setWidth] = useState(0);
  useEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(Math.floor(entry.contentRect.width)));
    observer.observe(ref.current);
    return () => observer.disconnect();
  }, []);
  return [ref, width];
}

/** Distributes the writes over columns. Each sampled version represents all versions since the previous sample. */
function computeBars(versions, x, width, survives) {
  const barsByColumn = new Map();
  let previous = null;
  for (const version of [...versions.values()].sort((a, b) => a.lvc - b.lvc)) {
    const writeCount = previous ? (version.lvc - previous.lvc) % RECOVERY_LVC_JUMP : 1;
    const lastColumn = Math.floor(x(version.at) / COLUMN_PX);
    const firstColumn = writeCount > 1 ? Math.floor(x(previous.at) / COLUMN_PX) : lastColumn;
    for (let column = Math.max(0, firstColumn); column <= Math.min(width / COLUMN_PX, lastColumn); column++) {
      const bar = barsByColumn.get(column) ?? { column, writes: 0, survives: false };
      const writes = bar.writes + writeCount / (lastColumn - firstColumn + 1);
      barsByColumn.set(column, { column, writes, survives: bar.survives || survives(version.lvc) });
    }
    previous = version;
  }
  return [...barsByColumn.values()];
}

function Writes({ versions, x, width, survives }) {
  const bars = computeBars(versions, x, width, survives);
  const writesMax = Math.max(1, ...bars.map((bar) => bar.writes));
  return bars.map((bar) => {
    const height = 2 + (AXIS_Y - BARS_TOP_Y - 2) * Math.sqrt(bar.writes / writesMax);
    return html`<rect class=${bar.survives ? "writes" : "writes undone"} x=${bar.column * COLUMN_PX} width=${COLUMN_PX - 1}
      y=${AXIS_Y - height} height=${height} />`;
  });
}

function Update({ update, x, width }) {
  const startX = x(update.opened);
  const endX = update.ended ? x(update.ended) : width;
  return html`<rect class=${`update ${update.state}`} x=${startX} width=${Math.max(3, endX - startX)}
    y=${MARKER_Y} height=${AXIS_Y - MARKER_Y}><title>update ${update.label}: ${update.state}</title></rect>`;
}

/** Draws an arrow from a rollback to the version that it restored. */
function Rollback({ rollback, versions, x }) {
  const target = versions.get(rollback.to_lvc);
  const endX = target ? Math.max(0, x(target.at)) : x(rollback.at) - 14;
  return html`<g class=${rollback.only ? "rollback field" : "rollback"}>
    <title>${rollback.only ? `rollback of only ${formatOnly(rollback.only)}` : `rollback to version ${rollback.to_lvc}`}</title>
    <path d=${`M${x(rollback.at)} ${AXIS_Y} V${MARKER_Y + 4} H${endX} m5 -4 l-5 4 l5 4`} /></g>`;
}

/** Draws a snapshot with as much of its label as fits before `nextX`. */
function Snapshot({ snapshot, nextX, x }) {
  const startX = x(snapshot.created);
  const charsMax = Math.floor((nextX - startX - 20) / LETTER_PX);
  const label = snapshot.label ?? "";
  const shortenedLabel = charsMax > 3 ? `${label.slice(0, charsMax - 1)}…` : "";
  const text = label.length <= charsMax ? label : shortenedLabel;
  return html`<g class="snapshot"><title>snapshot ${snapshot.id} ${label}</title>
    <line x1=${startX} x2=${startX} y1=${MARKER_Y - 4} y2=${AXIS_Y} />
    <path d=${`M${startX} ${MARKER_Y - 10} l5 5 l-5 5 l-5 -5z`} />
    <text x=${startX + 8} y=${MARKER_Y - 1}>${text}</text></g>`;
}

function textAnchor(position, width, margin) {
  if (position < margin) return "start";
  return position > width - margin ? "end" : "middle";
}

/** Draws labelled vertical lines at round times. */
export const Ticks = ({ from, to, x, width, top, axisY }) =>
  axisTicks(from, to, Math.max(2, width / TICK_SPACING_PX)).map(([at, text]) => html`<g>
  <line class="tick" x1=${x(at)} x2=${x(at)} y1=${top} y2=${axisY} />
  <text x=${x(at)} y=${axisY + TICK_LABEL_OFFSET_PX} text-anchor=${textAnchor(x(at), width, 30)}>${text}</text></g>`);

/**
 * Maps the period between `from` and `to` (in milliseconds) to `width` pixels, and handles the pointer. A click calls
 * `onPick(atMs)`, and a drag calls `onZoom(from, to)`. Attach `handlers` to the SVG element, and draw `dragOverlay`
 * below the content and `hoverOverlay` above it.
 */
export function useTimeAxis({ from, to, width, axisY, onPick, onZoom }) {
  const [hoverMs, setHoverMs] = useState(null);
  const [dragStartMs, setDragStartMs] = useState(null);
  const x = (at) => (((typeof at === "string" ? Date.parse(at) : at) - from) / (to - from)) * width;
  const pointerTime = ({ clientX, currentTarget }) => {
    const fraction = (clientX - currentTarget.getBoundingClientRect().x) / width;
    return from + Math.min(1, Math.max(0, fraction)) * (to - from);
  };
  const startDrag = (event) => {
    event.currentTarget.setPointerCapture(event.pointerId);  // a drag may end outside the element
    setDragStartMs(pointerTime(event));
  };
  const finishDrag = (event) => {
    const at = pointerTime(event);
    const wasDragged = dragStartMs && Math.abs(x(at) - x(dragStartMs)) > DRAG_MIN_PX;
    if (wasDragged) onZoom(Math.min(at, dragStartMs), Math.max(at, dragStartMs));
    else onPick(at);
    setDragStartMs(null);
  };
  const resetPointer = () => {
    setHoverMs(null);
    setDragStartMs(null);
  };
  const isNearRightEdge = x(hoverMs) > width - HOVER_LABEL_PX;
  return {
    x,
    handlers: {
      onPointerDown: startDrag,
      onPointerUp: finishDrag,
      onPointerMove: (event) => setHoverMs(pointerTime(event)),
      onPointerLeave: resetPointer,
    },
    dragOverlay: dragStartMs && hoverMs && html`
      <rect class="stretch" x=${Math.min(x(dragStartMs), x(hoverMs))} width=${Math.abs(x(hoverMs) - x(dragStartMs))} y="0"
        height=${axisY} />`,
    hoverOverlay: hoverMs && html`<g class="hover">
      <line x1=${x(hoverMs)} x2=${x(hoverMs)} y1="0" y2=${axisY} />
      <text x=${x(hoverMs) + (isNearRightEdge ? -6 : 6)} y=${axisY - 6} text-anchor=${isNearRightEdge ? "end" : "start"}>
        ${formatTime(hoverMs)}</text></g>`,
  };
}

/**
 * `versions` comes from `useHistory`, and `rows` from `historyRows`. `survives(lvc)` is false if a rollback has undone
 * that version. `selected` is a moment or null. The arrow and page keys call `onStep(versionDelta)`; see `useTimeAxis`
 * for the other properties.
 */
export function Timeline({ from, to, versions, rows, survives, selected, onPick, onZoom, onStep }) {
  const [ref, width] = useWidth();
  const { x, handlers, dragOverlay, hoverOverlay } = useTimeAxis({ from, to, width, axisY: AXIS_Y, onPick, onZoom });
  const subjectsOf = (kind) => rows.filter((row) => row.kind === kind).map((row) => row.subject);
  const snapshots = subjectsOf("snapshot").filter((snapshot) => x(snapshot.created) >= 0).reverse();
  const handleKey = (event) => {
    if (!(event.key in VERSION_STEP_BY_KEY)) return;
    onStep(VERSION_STEP_BY_KEY[event.key]);
    event.preventDefault();
  };
  return html`<div class="timeline" ref=${ref}>
    <svg width=${width} height=${HEIGHT} role="slider" tabindex="0" aria-label="Moment of the space"
      aria-valuemin=${from} aria-valuemax=${to} aria-valuenow=${selected?.at ? Date.parse(selected.at) : to}
      aria-valuetext=${selected ? `${selected.name}, ${selected.at ? formatTime(selected.at) : "the oldest"}` : "now"}
      onKeyDown=${handleKey} ...${handlers}>
      ${dragOverlay}
      <${Ticks} from=${from} to=${to} x=${x} width=${width} top=${MARKER_Y} axisY=${AXIS_Y} />
      ${subjectsOf("update").map((update) => html`<${Update} update=${update} x=${x} width=${width} />`)}
      <${Writes} versions=${versions} x=${x} width=${width} survives=${survives} />
      <line class="floor" x1="0" x2=${width} y1=${AXIS_Y} y2=${AXIS_Y} />
      ${subjectsOf("rollback").map((rollback) => html`<${Rollback} rollback=${rollback} versions=${versions} x=${x} />`)}
      ${snapshots.map((snapshot, index) => html`
        <${Snapshot} snapshot=${snapshot} nextX=${snapshots[index + 1] ? x(snapshots[index + 1].created) : width} x=${x} />`)}
      ${hoverOverlay}
      ${selected?.at && html`<g class="picked">
        <line x1=${x(selected.at)} x2=${x(selected.at)} y1="0" y2=${AXIS_Y} /><circle cx=${x(selected.at)} cy=${AXIS_Y} r="5" /></g>`}
    </svg>
  </div>`;
}
