// The history of a space as a list of links, newest first.
import { html, useState } from "./html.js";
import { clock } from "./store.js";
import { formatAuthor, formatExactTime, formatOnly, formatSize, pluralize } from "./format.js";
import { spaceLink } from "./components.js";

const INITIAL_ROWS = 100;

const byline = (change) => formatAuthor(change) && `by ${formatAuthor(change)}`;

/** Each function returns the `[name, detail, note]` of a row from `historyRows`. */
const DESCRIBE_BY_KIND = {
  // A later row names its baseline by number, so a labelled snapshot shows its number too.
  snapshot: ({ subject: { id, label }, kindText }) => [label ?? `snapshot ${id}`, label ? `snapshot ${id}` : "", kindText],
  rollback: ({ subject: rollback }) => {
    const wholeRollbackName = rollback.to_lvc === rollback.lvc - 1 ? "replaced" : `back to version ${rollback.to_lvc}`;
    const attribution = [byline(rollback), rollback.reason].filter(Boolean).join(": ");
    return [
      rollback.only ? "field rollback" : wholeRollbackName,
      rollback.update ? "end of an update" : "",
      [rollback.only && `only ${formatOnly(rollback.only)}`, attribution].filter(Boolean).join(", "),
    ];
  },
  update: ({ subject: update }) =>
    [`update ${update.label}`, update.state, update.snapshot && `began with snapshot ${update.snapshot}`],
  oldest: ({ lvc }) => [`version ${lvc}`, lvc ? "each change since" : "the empty space"],
  earliest: () => ["earlier states", "sampled"],
  writes: ({ subject: version, count, lvc }) => {
    if (count > 1) return [pluralize(count, "write"), `up to version ${lvc}`, byline(version)];
    return [`version ${lvc}`, version.at ? formatSize(version.bytes) : "", byline(version)];
  },
};

/** Returns whether a row refers to the moment, or represents a range of writes that includes it. */
const containsMoment = (row, { ref, lvc }) => row.ref === ref
  || (row.kind === "writes" && ref.startsWith("lvc:") && lvc <= row.lvc && lvc > row.lvc - row.count);

function Row({ row, momentUrl, current }) {
  const [name, detail, note] = DESCRIBE_BY_KIND[row.kind](row);
  const content = html`
    <span class=${`mark ${row.kind}`}></span>
    <span class="name">${name}</span>
    <span class="dim more">${detail}</span>
    <time class="dim">${row.at ? formatExactTime(row.at, clock.now()) : ""}</time>
    ${note && html`<span class="why">${note}</span>`}`;
  return row.ref
    ? html`<li><a href=${momentUrl(row.ref)} title=${`${name} ${detail}`} aria-current=${current}>${content}</a></li>`
    : html`<li><span class="gone" title="This state is no longer retained">${content}</span></li>`;
}

/** `selected` is the displayed moment, or null for the current state. */
export function HistoryList({ rows, selected, info }) {
  const [limit, setLimit] = useState(INITIAL_ROWS);
  const momentUrl = (ref) => spaceLink(info.name, info.uid, ref);
  return html`<nav class="history" aria-label="History">
    <ol>
      <li><a href=${momentUrl(null)} aria-current=${selected ? undefined : "true"}>
        <span class="mark"></span><b>Now</b><span class="dim">version ${info.lvc}</span></a></li>
      ${rows.slice(0, limit).map((row) => html`
        <${Row} key=${row.key} row=${row} momentUrl=${momentUrl}
          current=${selected && containsMoment(row, selected) ? "true" : undefined} />`)}
    </ol>
    ${rows.length > limit && html`<button type="button" onClick=${() => setLimit(limit + 2 * INITIAL_ROWS)}>Earlier</button>`}
  </nav>`;
}
