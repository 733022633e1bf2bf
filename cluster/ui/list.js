// The history of a space as a list of links, newest first.
import { html, useState } from "./html.js";
import { clock } from "./store.js";
import { author, exactTime, many, size } from "./format.js";

const SHOWN = 100;
const REASONS = { requested: "", rollback: "taken before a rollback" };  // else in the API's own words

/** What a row says: a name, more about it, and why. */
const WORDS = {
  snapshot: ({ one }) => [
    one.label ? `@${one.label}` : `snapshot ${one.id}`,
    // A later row names its base by number, so a labelled snapshot shows its number too.
    [one.label && `snapshot ${one.id}`, REASONS[one.reason] ?? one.reason.replace("_", " ")].filter(Boolean).join(", "),
    one.base ? `${one.kind}: ${many(one.dirty_pages, "page")} changed since snapshot ${one.base}`
      : `${one.kind}: ${many(one.pages, "page")}`,
  ],
  rollback: ({ one }) => [
    one.only ? "field rollback" : one.to_lvc === one.lvc - 1 ? "replaced" : `back to version ${one.to_lvc}`,
    one.update ? "end of an update" : "",
    [one.only && `only ${one.only}`, [author(one) && `by ${author(one)}`, one.reason].filter(Boolean).join(": ")].filter(Boolean).join(", "),
  ],
  update: ({ one }) => [`update ${one.label}`, one.state, one.snapshot && `began with snapshot ${one.snapshot}`],
  oldest: ({ lvc }) => [`version ${lvc}`, lvc ? "each change since" : "the empty space"],
  earliest: () => ["earlier states", "sampled"],
  writes: ({ one, count, lvc }) => [
    count > 1 ? many(count, "write") : `version ${lvc}`,
    count > 1 ? `up to version ${lvc}` : one.at ? size(one.bytes) : "",
    author(one) && `by ${author(one)}`,
  ],
};

/** Whether the row stands for that moment, alone or with others. */
const holds = (row, { ref, lvc }) => row.ref === ref
  || (row.kind === "writes" && ref.startsWith("lvc:") && lvc <= row.lvc && lvc > row.lvc - row.count);

function Row({ row, link, current }) {
  const [name, more, why] = WORDS[row.kind](row);
  const inside = html`
    <span class=${`mark ${row.kind}`}></span>
    <span class="name">${name}</span>
    <span class="dim more">${more}</span>
    <time class="dim">${row.at ? exactTime(row.at, clock.now()) : ""}</time>
    ${why && html`<span class="why">${why}</span>`}`;
  return row.ref
    ? html`<li><a href=${link(row.ref)} title=${`${name} ${more}`} aria-current=${current}>${inside}</a></li>`
    : html`<li><span class="gone" title="This state is no longer retained">${inside}</span></li>`;
}

/** `picked`: the moment that is shown, null for now. */
export function List({ rows, picked, info }) {
  const [most, setMost] = useState(SHOWN);
  const link = (ref) => `#/spaces/${encodeURIComponent(info.name)}${ref ? `?at=${ref}` : ""}`;
  return html`<nav class="history" aria-label="History">
    <ol>
      <li><a href=${link(null)} aria-current=${picked ? undefined : "true"}>
        <span class="mark"></span><b>Now</b><span class="dim">version ${info.lvc}</span></a></li>
      ${rows.slice(0, most).map((row) => html`
        <${Row} key=${row.key} row=${row} link=${link} current=${picked && holds(row, picked) ? "true" : undefined} />`)}
    </ol>
    ${rows.length > most && html`<button type="button" onClick=${() => setMost(most + 2 * SHOWN)}>Earlier</button>`}
  </nav>`;
}
