// All spaces: search inside their names, in an order of one's choice, page by page.
import { html, useEffect, useState } from "./html.js";
import { follow, get } from "./session.js";
import { useLoad } from "./store.js";
import { count, many, size } from "./format.js";
import { Action, Moment, Search, Trouble, useChange, Waiting } from "./parts.js";
import { TakeBackBad } from "./selective.js";

const LISTED = 50, NAMES = 1000, RANKED = 1000;  // by size or change the node knows no more

const Row = ({ one }) => html`<tr>
  <th scope="row"><a href=${`#/spaces/${encodeURIComponent(one.name)}`}>${one.name}</a>${" "}
    ${one.state !== "active" && html`<span class="badge warn">${one.state.replace("_", " ")}</span>`}</th>
  <td>${one.changed ? html`<${Moment} at=${one.changed} />`
    : html`<span class="dim" title=${`created ${one.created}`}>${one.lvc ? "long ago" : "not yet"}</span>`}</td>
  <td class="number">${size(one.size)}</td>
  <td class="number spare">${one.lvc}</td>
</tr>`;

/** The head of a column that the list can be put in order by. */
const Sorted = ({ by, sort, pick, kind, children }) => html`
  <th class=${kind} aria-sort=${by !== sort ? undefined : by === "name" ? "ascending" : "descending"}>
    <button type="button" onClick=${() => pick(by)}>${children}</button></th>`;

const None = ({ text }) => text
  ? html`<p class="dim">No space has “${text}” in its name.</p>`
  : html`<p>There are no spaces yet. Create one with <code>lastgood space create lobby</code>, or from Python with${" "}
      <code>await store.space("lobby", create=True)</code>.</p>`;

/** All spaces that a search has found, as a rollback names them: by the text if their names begin with it. */
async function chosen(text) {
  const names = [];
  for (let found = null; text && (!found || (found.spaces.length && names.length < found.count));) {
    found = await get(`v1/catalogue?${new URLSearchParams({ contains: text, from: names.length, limit: NAMES })}`);
    names.push(...found.spaces.map(({ name }) => name));
  }
  return names.every((name) => name.startsWith(text)) ? { prefix: text } : { names };
}

/** `text`: what names have in them; addresses of 0.2 say `prefix`. `from`: place of the first one that is shown. */
export function Spaces({ prefix = "", text = prefix, sort = "name", from = 0, go }) {
  const first = Math.max(0, Number(from) || 0);
  const query = new URLSearchParams({ contains: text, sort, from: first, limit: LISTED });
  const { value, problem, stale, again } = useLoad((signal) => get(`v1/catalogue?${query}`, signal), [`${query}`], 5000);
  const [entered, setEntered] = useState(false);  // Enter waits for the answer to what was typed
  useEffect(() => {
    if (!entered || stale) return;
    const one = value.spaces.find(({ name }) => name === text) ?? value.spaces[0];
    setEntered(false);
    if (one) go(`spaces/${encodeURIComponent(one.name)}`);
  }, [entered, stale]);
  useEffect(() => follow((event) => (!event || /^(space|spaces|rollback|update)\./.test(event.type)) && again()), []);
  const show = (part, replace) => {
    const { text: wanted, sort: by, from: place } = { text, sort, from: 0, ...part };
    go("spaces", { ...(wanted && { text: wanted }), ...(by !== "name" && { sort: by }), ...(place > 0 && { from: place }) }, replace);
  };
  const search = (wanted) => {
    setEntered(false);
    show({ text: wanted.trim() }, true);
  };
  const [asking, setAsking] = useState(null);
  const [busy, refused, run] = useChange();
  const sorted = { sort, pick: (by) => show({ sort: by }) };
  const last = first + (value?.spaces.length ?? 0);
  return html`
    <header class="title">
      <h1>Spaces</h1>
      <${Search} text=${text} label="Search by name" onSearch=${search} onEnter=${() => setEntered(true)} autofocus />
      ${!stale && value.count > 0 && html`<span class="dim">${many(value.count, "space")}${
        value.count > value.spaces.length && last > first && `, showing ${count(first + 1)} to ${count(last)}`}</span>
        <${Action} disabled=${busy} onClick=${async () => setAsking(await run(() => chosen(text)))}>Roll back …<//>`}
    </header>
    <${Waiting} value=${value} problem=${problem} />
    <${Trouble} problem=${refused} />
    ${asking && html`<${TakeBackBad} ...${asking} onClose=${() => setAsking(null)} />`}
    ${!stale && value.count === 0 && html`<${None} text=${text} />`}
    ${value?.spaces.length > 0 && html`<div class="wide"><table class="spaces" aria-busy=${stale}>
      <thead><tr>
        <${Sorted} by="name" ...${sorted}>Name<//><${Sorted} by="changed" ...${sorted}>Last change<//>
        <${Sorted} by="size" kind="number" ...${sorted}>Size<//>
        <th class="number spare">Version</th></tr></thead>
      <tbody>${value.spaces.map((one) => html`<${Row} key=${one.name} one=${one} />`)}</tbody>
    </table></div>`}
    <nav class="pages" aria-label="Pages">
      ${first > 0 && html`<button type="button" onClick=${() => show({ from: first - LISTED })}>Previous</button>`}
      ${value?.count > last && last > first && (sort === "name" || last < RANKED) && html`
        <button type="button" onClick=${() => show({ from: first + LISTED })}>Next</button>`}
    </nav>`;
}
