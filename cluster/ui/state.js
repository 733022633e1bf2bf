// A saved state at one moment: its fields, and those that differ from now.
import { html, useState } from "./html.js";
import { get, readPath } from "./session.js";
import { useLoad } from "./store.js";
import { formatPath, formatSize, pluralize } from "./format.js";
import { Loading } from "./components.js";
import { formatValue, Tree, Truncated } from "./tree.js";

const CHANGES_MAX = 200;
const LARGE_STATE_BYTES = 1 << 20;
const INLINE_VALUE_CHARS = 40;

/**
 * Shows the state at the moment `at`, where it has `length` bytes. A large state is loaded only on request. If `at` is
 * `live`, the state is reloaded whenever the current version `lvc` changes.
 */
export function StateViewer({ space, at, lvc, length, path, onPath }) {
  const [showsAll, setShowsAll] = useState(false);
  const shouldLoad = path || showsAll || length <= LARGE_STATE_BYTES;
  const query = new URLSearchParams({ path, at });
  const load = async (signal) => shouldLoad ? { path, state: await get(readPath(space, `/state?${query}`), signal) } : {};
  const { value, problem } = useLoad(load, [space, at, path, shouldLoad, at === "live" ? lvc : 0]);
  const submitPath = (event) => {
    event.preventDefault();
    const enteredPath = new FormData(event.currentTarget).get("path").trim();
    onPath(enteredPath && !enteredPath.startsWith("/") ? `/${enteredPath}` : enteredPath);
  };
  return html`<section aria-label="State">
    <header>
      <h3>${at === "live" ? "State now" : "State then"}</h3>
      <form onSubmit=${submitPath}>
        <input name="path" defaultValue=${path.slice(1)} type="search" placeholder="players/ann" aria-label="Path of a field" size="18" />
        <button>Show</button>
      </form>
    </header>
    <${Loading} value=${value} problem=${problem} />
    ${!shouldLoad && html`<p>The state has ${formatSize(length)}. Enter a field path, or${" "}
      <button type="button" onClick=${() => setShowsAll(true)}>show all</button></p>`}
    ${value?.path === path && html`<div class="tree"><${Tree} value=${value.state} key=${path} /></div>`}
  </section>`;
}

const renderSide = (change, side, charsMax) =>
  side in change ? html`<${Truncated} text=${formatValue(change[side])} charsMax=${charsMax} />` : html`<span class="dim">absent</span>`;

/** Names the types of a change that the values alone do not show, such as from a Decimal to its text. */
const TypeChange = ({ change }) => change.types && html` <span class="dim">(${change.types.join(" → ")})</span>`;

/** Fields that differ, in one line: `gold: 17 → -1`. */
export const FieldChanges = ({ changes, more }) => html`<span class="fields">${changes.map((change, index) => html`
  <span key=${change.path}>
    ${index > 0 && ", "}${formatPath(change.item_path ?? change.path)}: ${
      renderSide(change, "before", INLINE_VALUE_CHARS)} → <b>${renderSide(change, "after", INLINE_VALUE_CHARS)}</b><${
      TypeChange} change=${change} /></span>`)}
  ${more && " …"}</span>`;

/**
 * Compares a moment with the current state after every write. To spare the node, a large state is compared again only
 * on request.
 */
export function StateChanges({ space, at, lvc, length }) {
  const query = new URLSearchParams({ from: at, limit: CHANGES_MAX });
  const [comparedLvc, setComparedLvc] = useState(lvc);
  const isBehind = length > LARGE_STATE_BYTES && comparedLvc !== lvc;
  const comparedName = isBehind ? `version ${comparedLvc}` : "now";
  const load = (signal) => get(readPath(space, `/state/diff?${query}`), signal);
  const { value, problem } = useLoad(load, [space, at, isBehind ? comparedLvc : lvc]);
  const changes = value?.changes ?? [];
  return html`<section aria-label="Compared with now">
    <header>
      <h3>Compared with ${comparedName}</h3>
      ${isBehind && html`<button type="button" onClick=${() => setComparedLvc(lvc)}>Compare with now</button>`}
      <span class="dim">${value?.more ? `the first ${CHANGES_MAX} fields`
        : changes.length > 0 && pluralize(changes.length, "field")}</span>
    </header>
    <${Loading} value=${value} problem=${problem} />
    ${value && !changes.length && html`<p class="dim">The same as ${comparedName}.</p>`}
    <${ChangeTable} changes=${changes} columns=${["Then", isBehind ? "Later" : "Now"]} />
  </section>`;
}

/** The fields in which version `lvc` differs from the version before it. */
export function SaveChanges({ space, lvc }) {
  const query = new URLSearchParams({ from: `lvc:${lvc - 1}`, to: `lvc:${lvc}`, limit: CHANGES_MAX });
  const { value, problem } = useLoad((signal) => get(readPath(space, `/state/diff?${query}`), signal), [space, lvc]);
  return html`<section id="save-changes" aria-label="What this save changed">
    <header><h3>What this save changed</h3>
      <span class="dim">${value?.more ? `the first ${CHANGES_MAX} fields`
        : value && pluralize(value.changes.length, "field")}</span></header>
    ${problem ? html`<p class="dim">It cannot be compared with the previous version: ${problem.message}</p>` : html`
      <${Loading} value=${value} />`}
    <${ChangeTable} changes=${value?.changes ?? []} columns=${["Before", "After"]} />
  </section>`;
}

/** Allows line breaks only after `separators`. A browser would also break an ID at its hyphens. */
const unbrokenWords = (text, separators) => text.split(separators).map((word) => html`<span class="word">${word}</span>`);

const ValueCell = ({ change, side }) => html`<td>${side in change
  ? html`<span class=${side}><${Truncated} text=${formatValue(change[side])}
    render=${(text) => unbrokenWords(text, /(?<=[ ,]|":)/)} /></span>`
  : renderSide(change, side)}</td>`;

const ChangeTable = ({ changes, columns }) => changes.length > 0 && html`<div class="wide diff"><table class="changes">
  <thead><tr><th>Field</th>${columns.map((column) => html`<th>${column}</th>`)}</tr></thead>
  <tbody>${changes.map((change) => html`<tr key=${change.path}>
    <th scope="row">${unbrokenWords(formatPath(change.item_path ?? change.path), /(?<=\/)/)}<${TypeChange} change=${change} /></th>
    <${ValueCell} change=${change} side="before" /><${ValueCell} change=${change} side="after" />
  </tr>`)}</tbody>
</table></div>`;
