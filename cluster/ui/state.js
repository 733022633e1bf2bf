// A saved state at one moment: its fields, and those that differ from now.
import { html, useState } from "./html.js";
import { get, spacePath } from "./session.js";
import { useLoad } from "./store.js";
import { many, size } from "./format.js";
import { Waiting } from "./parts.js";
import { brief, Tree } from "./tree.js";

const CHANGES = 200, WHOLE_BYTES = 1 << 20, SHORT = 40;

/** `at`: the moment for the API, `live` for now. `lvc`: the version that the space has now. `length`: its bytes. */
export function StateThen({ space, at, lvc, length }) {
  const [path, setPath] = useState("");
  const [whole, setWhole] = useState(false);
  const asked = path || whole || length <= WHOLE_BYTES;
  const query = new URLSearchParams({ path, at });
  const load = async (signal) => asked ? { path, state: await get(spacePath(space, `/state?${query}`), signal) } : {};
  const { value, problem } = useLoad(load, [space, at, path, asked, at === "live" ? lvc : 0]);
  const look = (event) => {
    event.preventDefault();
    const name = new FormData(event.currentTarget).get("path").trim();
    setPath(name && !name.startsWith("/") ? `/${name}` : name);
  };
  return html`<section aria-label="State">
    <header>
      <h3>${at === "live" ? "State now" : "State then"}</h3>
      <form onSubmit=${look}>
        <input name="path" type="search" placeholder="/players/ann" aria-label="Path of a field" size="18" />
        <button>Show</button>
      </form>
    </header>
    <${Waiting} value=${value} problem=${problem} />
    ${!asked && html`<p>The state has ${size(length)}. Enter a field path, or${" "}
      <button type="button" onClick=${() => setWhole(true)}>show all</button></p>`}
    ${value?.path === path && html`<div class="tree"><${Tree} value=${value.state} key=${path} /></div>`}
  </section>`;
}

const side = (change, name, most) => name in change ? brief(change[name], most) : html`<span class="dim">absent</span>`;

/** Fields that differ, in one line: `gold: 17 → -1`. */
export const Fields = ({ changes, more }) => html`<span class="fields">${changes.map((one, place) => html`
  <span key=${one.path}>${place > 0 && ", "}${(one.item_path ?? one.path).slice(1) || "entire state"}: ${side(one, "before", SHORT)} → <b>${side(one, "after", SHORT)}</b></span>`)}
  ${more && " …"}</span>`;

/** Follows each write, unless the state is so long that this would keep the node busy. */
export function StateChanges({ space, at, lvc, length }) {
  const query = new URLSearchParams({ from: at, limit: CHANGES });
  const [askedLvc, setAskedLvc] = useState(lvc);
  const isBehind = length > WHOLE_BYTES && askedLvc !== lvc, other = isBehind ? `version ${askedLvc}` : "now";
  const load = (signal) => get(spacePath(space, `/state/diff?${query}`), signal);
  const { value, problem } = useLoad(load, [space, at, isBehind ? askedLvc : lvc]);
  const found = value?.changes ?? [];
  return html`<section aria-label="Compared with now">
    <header>
      <h3>Compared with ${other}</h3>
      ${isBehind && html`<button type="button" onClick=${() => setAskedLvc(lvc)}>Compare with now</button>`}
      <span class="dim">${value?.more ? `the first ${CHANGES} fields` : found.length > 0 && many(found.length, "field")}</span>
    </header>
    <${Waiting} value=${value} problem=${problem} />
    ${value && !found.length && html`<p class="dim">The same as ${other}.</p>`}
    <${ChangeTable} changes=${found} columns=${["Then", isBehind ? "Later" : "Now"]} />
  </section>`;
}

/** The fields in which version `lvc` differs from the version before it. */
export function SaveChanges({ space, lvc }) {
  const query = new URLSearchParams({ from: `lvc:${lvc - 1}`, to: `lvc:${lvc}`, limit: CHANGES });
  const { value, problem } = useLoad((signal) => get(spacePath(space, `/state/diff?${query}`), signal), [space, lvc]);
  return html`<section id="save-changes" aria-label="What this save changed">
    <header><h3>What this save changed</h3>
      <span class="dim">${value?.more ? `the first ${CHANGES} fields` : value && many(value.changes.length, "field")}</span></header>
    ${problem ? html`<p class="dim">It cannot be compared with the previous version: ${problem.message}</p>` : html`<${Waiting} value=${value} />`}
    <${ChangeTable} changes=${value?.changes ?? []} columns=${["Before", "After"]} />
  </section>`;
}

const ChangeTable = ({ changes, columns }) => changes.length > 0 && html`<div class="wide"><table class="changes">
  <thead><tr><th>Field</th>${columns.map((column) => html`<th>${column}</th>`)}</tr></thead>
  <tbody>${changes.map((change) => html`<tr key=${change.path}>
    <th scope="row">${change.item_path ?? (change.path || "/")}</th><td class="then">${side(change, "before")}</td><td>${side(change, "after")}</td>
  </tr>`)}</tbody>
</table></div>`;
