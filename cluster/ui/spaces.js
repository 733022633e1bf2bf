// The Spaces view: a paginated list that can be sorted, and searched by any part of a name.
import { html, useEffect, useState } from "./html.js";
import { get } from "./session.js";
import { subscribe } from "./event-stream.js";
import { useLoad } from "./store.js";
import { formatCount, formatSize, pluralize } from "./format.js";
import { ErrorMessage, Loading, Moment, SearchField, useMutation, WriteButton } from "./components.js";
import { SelectiveRollbackDialog } from "./rollback-selective.js";

const PAGE_SIZE = 50;
const NAMES_PER_REQUEST = 1000;
const RANKED_SPACES_MAX = 1000;  // the node sorts only this many by size or last change

const Row = ({ space }) => html`<tr>
  <th scope="row"><a href=${`#/spaces/${encodeURIComponent(space.name)}`}>${space.name}</a>${" "}
    ${space.state !== "active" && html`<span class="badge warn">${space.state.replace("_", " ")}</span>`}</th>
  <td>${space.changed ? html`<${Moment} at=${space.changed} />`
    : html`<span class="dim" title=${`created ${space.created}`}>${space.lvc ? "long ago" : "not yet"}</span>`}</td>
  <td class="number">${formatSize(space.size)}</td>
  <td class="number spare">${space.lvc}</td>
</tr>`;

function SortableHeader({ column, sort, onSort, kind, children }) {
  const direction = column === "name" ? "ascending" : "descending";
  return html`<th class=${kind} aria-sort=${column === sort ? direction : undefined}>
    <button type="button" onClick=${() => onSort(column)}>${children}</button></th>`;
}

const EmptyMessage = ({ text }) => text
  ? html`<p class="dim">No space has “${text}” in its name.</p>`
  : html`<p>There are no spaces yet. Create one with <code>lastgood put lobby '{"gold": 60}'</code>, or from Python with${" "}
      <code>await store.put("lobby", {"gold": 60})</code>.</p>`;

/** Selects all results of a search for a rollback: by `{prefix}` if all names begin with the text, or by `{names}`. */
async function loadRollbackScope(text) {
  const names = [];
  let hasMore = Boolean(text);
  while (hasMore) {
    const page = await get(`v1/catalogue?${new URLSearchParams({ contains: text, from: names.length, limit: NAMES_PER_REQUEST })}`);
    names.push(...page.spaces.map(({ name }) => name));
    hasMore = page.spaces.length > 0 && names.length < page.count;
  }
  return names.every((name) => name.startsWith(text)) ? { prefix: text } : { names };
}

/** `text` is the search text, which URLs from release 0.2 call `prefix`. `from` is the offset of the page. */
export function Spaces({ prefix = "", text = prefix, sort = "name", from = 0, navigate }) {
  const offset = Math.max(0, Number(from) || 0);
  const query = new URLSearchParams({ contains: text, sort, from: offset, limit: PAGE_SIZE });
  const { value, problem, isStale, reload } = useLoad((signal) => get(`v1/catalogue?${query}`, signal), [`${query}`], 5000);
  // Enter opens the best match, but only once the results for the typed text have arrived.
  const [isEnterPending, setEnterPending] = useState(false);
  useEffect(() => {
    if (!isEnterPending || isStale) return;
    const space = value.spaces.find(({ name }) => name === text) ?? value.spaces[0];
    setEnterPending(false);
    if (space) navigate(`spaces/${encodeURIComponent(space.name)}`);
  }, [isEnterPending, isStale]);
  useEffect(() => subscribe((event) => (!event || /^(space|spaces|rollback|update)\./.test(event.type)) && reload()), []);
  const updateQuery = (changes, replace) => {
    const { text: searchText, sort: column, from: newOffset } = { text, sort, from: 0, ...changes };
    navigate("spaces", {
      ...(searchText && { text: searchText }),
      ...(column !== "name" && { sort: column }),
      ...(newOffset > 0 && { from: newOffset }),
    }, replace);
  };
  const search = (searchText) => {
    setEnterPending(false);
    updateQuery({ text: searchText.trim() }, true);
  };
  const [rollbackScope, setRollbackScope] = useState(null);
  const [busy, scopeProblem, run] = useMutation();
  const sortProps = { sort, onSort: (column) => updateQuery({ sort: column }) };
  const endOffset = offset + (value?.spaces.length ?? 0);
  const hasNextPage = value?.count > endOffset && endOffset > offset && (sort === "name" || endOffset < RANKED_SPACES_MAX);
  return html`
    <header class="title">
      <h1>Spaces</h1>
      <${SearchField} text=${text} label="Search by name" onSearch=${search} onEnter=${() => setEnterPending(true)} autofocus />
      ${!isStale && value.count > 0 && html`<span class="dim">${pluralize(value.count, "space")}${
        value.count > value.spaces.length && endOffset > offset
          && `, showing ${formatCount(offset + 1)} to ${formatCount(endOffset)}`}</span>
        <${WriteButton} disabled=${busy}
          onClick=${async () => setRollbackScope(await run(() => loadRollbackScope(text)))}>Roll back …<//>`}
    </header>
    <${Loading} value=${value} problem=${problem} />
    <${ErrorMessage} problem=${scopeProblem} />
    ${rollbackScope && html`<${SelectiveRollbackDialog} ...${rollbackScope} onClose=${() => setRollbackScope(null)} />`}
    ${!isStale && value.count === 0 && html`<${EmptyMessage} text=${text} />`}
    ${value?.spaces.length > 0 && html`<div class="wide"><table class="spaces" aria-busy=${isStale}>
      <thead><tr>
        <${SortableHeader} column="name" ...${sortProps}>Name<//><${SortableHeader} column="changed" ...${sortProps}>Last change<//>
        <${SortableHeader} column="size" kind="number" ...${sortProps}>Size<//>
        <th class="number spare">Version</th></tr></thead>
      <tbody>${value.spaces.map((space) => html`<${Row} key=${space.name} space=${space} />`)}</tbody>
    </table></div>`}
    <nav class="pages" aria-label="Pages">
      ${offset > 0 && html`<button type="button" onClick=${() => updateQuery({ from: offset - PAGE_SIZE })}>Previous</button>`}
      ${hasNextPage && html`
        <button type="button" onClick=${() => updateQuery({ from: offset + PAGE_SIZE })}>Next</button>`}
    </nav>`;
}
