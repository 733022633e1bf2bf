// The content of a space at one moment, shown as a saved state, a database or raw bytes.
import { html } from "./html.js";
import { get, getBytes, hasRole, readPath } from "./session.js";
import { useLoad } from "./store.js";
import { formatCount, formatSize, pluralize } from "./format.js";
import { Database } from "./database.js";
import { dryRun } from "./rollback-space.js";
import { Loading } from "./components.js";
import { SaveChanges, StateChanges, StateViewer } from "./state.js";

const HEAD_BYTES = 512;
const BYTES_PER_LINE = 16;
const RANGES_SHOWN = 20;
const DATABASE_MAGIC = "SQLite format 3\0";
const STATE_MAGICS = ["LGST", "LGMM"];  // see docs/internals/format.md

function headPath(at) {
  if (at === "live") return `/data?length=${HEAD_BYTES}`;
  if (at.startsWith("lvc:")) return `/data?at_lvc=${at.slice(4)}&length=${HEAD_BYTES}`;
  return `/snapshots/${at}/data?length=${HEAD_BYTES}`;
}

/** Returns the first bytes of a space, and the kind of content that they indicate. */
async function loadHead(space, at, signal) {
  const head = new Uint8Array(await getBytes(readPath(space, headPath(at)), signal));
  const startsWith = (magic) => String.fromCharCode(...head.subarray(0, magic.length)) === magic;
  if (startsWith(DATABASE_MAGIC)) return { head, kind: "database" };
  return { head, kind: STATE_MAGICS.some(startsWith) ? "state" : "bytes" };
}

/** Formats bytes like `hexdump -C`. */
function hexDump(head) {
  const lines = [];
  for (let offset = 0; offset < head.length; offset += BYTES_PER_LINE) {
    const line = [...head.subarray(offset, offset + BYTES_PER_LINE)];
    const hex = line.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const text = line.map((byte) => byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".").join("");
    lines.push(`${offset.toString(16).padStart(4, "0")}  ${hex.padEnd(3 * BYTES_PER_LINE)} ${text}`);
  }
  return lines.join("\n");
}

/** Lists the pages that have changed since `at`. For a version, this takes a dry run, which needs the write role. */
function PageChanges({ space, at, lvc }) {
  const isVersion = at.startsWith("lvc:");
  const load = async (signal) => {
    if (!isVersion) return get(readPath(space, `/snapshots/${at}/diff/live`), signal);
    return hasRole("write") ? dryRun(space.name, at, signal) : null;
  };
  const { value, problem } = useLoad(load, [space, at, lvc]);
  if (isVersion && !hasRole("write")) return null;
  const ranges = value?.ranges ?? [];
  return html`<section aria-label="Compared with now">
    <header><h3>Compared with now</h3></header>
    <${Loading} value=${value} problem=${problem} />
    ${value && html`<p>${ranges.length ? pluralize(value.pages_changed, "page") : "The same as now"}
      ${value.bytes_changed ? `, in which ${pluralize(value.bytes_changed, "byte")} differ` : ""}</p>`}
    <ul class="facts">
      ${ranges.slice(0, RANGES_SHOWN).map(([firstPage, pageCount]) =>
        html`<li>${pageCount === 1 ? `page ${formatCount(firstPage)}`
          : `pages ${formatCount(firstPage)} to ${formatCount(firstPage + pageCount - 1)}`}</li>`)}
      ${ranges.length > RANGES_SHOWN && html`<li class="dim">and ${formatCount(ranges.length - RANGES_SHOWN)} more</li>`}
    </ul>
  </section>`;
}

function Bytes({ head, isLive, length }) {
  const emptyMessage = isLive ? html`This space is empty. In Python: <code>await room.save(value)</code>` : "This space was empty.";
  return html`<section aria-label="Bytes">
    <header><h3>${isLive ? "Bytes now" : "Bytes then"}</h3><span class="dim">${formatSize(length)}</span></header>
    ${head.length ? html`<pre class="wide">${hexDump(head)}</pre>` : html`<p class="dim">${emptyMessage}</p>`}
    ${length > head.length && html`<p class="dim">These are the first ${head.length} bytes.</p>`}
  </section>`;
}

/**
 * `space` is `{name, uid}`. `at` is a snapshot ID, `lvc:N` or `live`, and `length` is the size at that moment. `lvc` is
 * the current version. `path` selects a field of a saved state, and `onPath` changes it.
 */
export function Content({ space, at, lvc, length, path, onPath }) {
  const isLive = at === "live";
  const { value, problem } = useLoad((signal) => loadHead(space, at, signal), [space, at, isLive ? lvc : 0]);
  if (!value) return html`<${Loading} problem=${problem} />`;
  const viewProps = { space, at, lvc, length };
  if (value.kind === "database") return html`<${Database} ...${viewProps} />`;
  if (value.kind === "state") {
    const savedLvc = at.startsWith("lvc:") ? Number(at.slice(4)) : 0;
    return html`<div class="stack">
      ${savedLvc > 1 && html`<${SaveChanges} space=${space} lvc=${savedLvc} />`}
      ${!isLive && html`<${StateChanges} ...${viewProps} />`}
      <${StateViewer} ...${viewProps} path=${path} onPath=${onPath} /></div>`;
  }
  return html`${!isLive && html`<${PageChanges} ...${viewProps} />`}<${Bytes} head=${value.head} isLive=${isLive} length=${length} />`;
}
