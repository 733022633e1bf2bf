// What a space holds at one moment, whatever it is: a state, a database, or bytes.
import { html } from "./html.js";
import { bytes, get, may, spacePath } from "./session.js";
import { useLoad } from "./store.js";
import { count, many, size } from "./format.js";
import { Database } from "./database.js";
import { dryRun } from "./goback.js";
import { Waiting } from "./parts.js";
import { SaveChanges, StateChanges, StateThen } from "./state.js";

const HEAD_BYTES = 512, LINE = 16, RANGES = 20;
const DATABASE = "SQLite format 3\0", STATES = ["LGST", "LGMM"];  // how each begins: docs/internals/format.md

async function look(space, at, signal) {
  const data = at === "live" ? "/data?" : at.startsWith("lvc:") ? `/data?at_lvc=${at.slice(4)}&` : `/snapshots/${at}/data?`;
  const head = new Uint8Array(await bytes(spacePath(space, `${data}length=${HEAD_BYTES}`), signal));
  const begins = (text) => String.fromCharCode(...head.subarray(0, text.length)) === text;
  return { head, kind: begins(DATABASE) ? "database" : STATES.some(begins) ? "state" : "bytes" };
}

/** As `hexdump -C` shows them. */
function dump(head) {
  const lines = [];
  for (let at = 0; at < head.length; at += LINE) {
    const line = [...head.subarray(at, at + LINE)];
    const hex = line.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const text = line.map((byte) => byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".").join("");
    lines.push(`${at.toString(16).padStart(4, "0")}  ${hex.padEnd(3 * LINE)} ${text}`);
  }
  return lines.join("\n");
}

/** Pages that differ from now. Of a version only a dry run knows them, which readers may not do. */
function PageChanges({ space, at, lvc }) {
  const version = at.startsWith("lvc:");
  const load = async (signal) =>
    !version ? get(spacePath(space, `/snapshots/${at}/diff/live`), signal) : may("write") ? dryRun(space, at, signal) : null;
  const { value, problem } = useLoad(load, [space, at, lvc]);
  if (version && !may("write")) return null;
  const ranges = value?.ranges ?? [];
  return html`<section aria-label="Compared with now">
    <header><h3>Compared with now</h3></header>
    <${Waiting} value=${value} problem=${problem} />
    ${value && html`<p>${ranges.length ? many(value.pages_changed, "page") : "The same as now"}
      ${value.bytes_changed ? `, in which ${many(value.bytes_changed, "byte")} differ` : ""}</p>`}
    <ul class="facts">
      ${ranges.slice(0, RANGES).map(([first, length]) =>
        html`<li>${length === 1 ? `page ${count(first)}` : `pages ${count(first)} to ${count(first + length - 1)}`}</li>`)}
      ${ranges.length > RANGES && html`<li class="dim">and ${count(ranges.length - RANGES)} more</li>`}
    </ul>
  </section>`;
}

function Bytes({ head, now, length }) {
  const none = now ? html`This space is empty. In Python: <code>await room.save(value)</code>` : "This space was empty.";
  return html`<section aria-label="Bytes">
    <header><h3>${now ? "Bytes now" : "Bytes then"}</h3><span class="dim">${size(length)}</span></header>
    ${head.length ? html`<pre class="wide">${dump(head)}</pre>` : html`<p class="dim">${none}</p>`}
    ${length > head.length && html`<p class="dim">These are the first ${head.length} bytes.</p>`}
  </section>`;
}

/** `at`: a snapshot's id, `lvc:N` or `live`. `lvc`: the version that the space has now. `length`: of what was there. */
export function Content({ space, at, lvc, length }) {
  const now = at === "live";
  const { value, problem } = useLoad((signal) => look(space, at, signal), [space, at, now ? lvc : 0]);
  if (!value) return html`<${Waiting} problem=${problem} />`;
  const where = { space, at, lvc, length };
  if (value.kind === "database") return html`<${Database} ...${where} />`;
  if (value.kind === "state") {
    const savedLvc = at.startsWith("lvc:") ? Number(at.slice(4)) : 0;
    return html`<div class="panes">
      ${!now && html`<div class="stack">
        ${savedLvc > 1 && html`<${SaveChanges} space=${space} lvc=${savedLvc} />`}
        <${StateChanges} ...${where} /></div>`}
      <${StateThen} ...${where} /></div>`;
  }
  return html`${!now && html`<${PageChanges} ...${where} />`}<${Bytes} head=${value.head} now=${now} length=${length} />`;
}
