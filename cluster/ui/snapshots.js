// The Snapshots view: the snapshots of all spaces, with links to their states and to the previews of rollbacks.
import { html, useEffect, useState } from "./html.js";
import { get, spacePath } from "./session.js";
import { subscribe } from "./event-stream.js";
import { clock, useLoad } from "./store.js";
import { formatCount, formatExactTime, formatTime } from "./format.js";
import { ErrorMessage, Loading, SearchField, useMutation, WriteButton } from "./components.js";
import { SelectiveRollbackDialog } from "./rollback-selective.js";
import { SpaceRollbackDialog } from "./rollback-space.js";
import { Warnings } from "./warnings.js";

const PAGE_SIZE = 50;
const REQUESTS_PER_PAGE_MAX = 5;

const withoutEmpty = (values) => Object.fromEntries(Object.entries(values).filter(([, value]) => value));
const statePath = (space, id) => `#/spaces/${encodeURIComponent(space)}?at=${id}`;

/** Returns `{snapshots, next}`. A response may be short or empty although more follow, so it may take several. */
async function loadPage(filters, signal) {
  const snapshots = [];
  let next = filters.after;
  for (let count = 0; count < REQUESTS_PER_PAGE_MAX && next !== null && snapshots.length < PAGE_SIZE; count++) {
    const query = new URLSearchParams(withoutEmpty({ ...filters, after: next, limit: PAGE_SIZE - snapshots.length }));
    const page = await get(`v1/snapshots?${query}`, signal);
    snapshots.push(...page.snapshots);
    next = page.next;
  }
  return { snapshots, next };
}

/** Returns the `info` and `moment` for a SpaceRollbackDialog. */
async function loadRollbackTarget({ space, uid, id, label, created }) {
  const info = await get(spacePath(space));
  if (info.uid !== uid) throw new Error(`${space} has been deleted, and another space has its name now.`);
  return { info, moment: { ref: `${id}`, at: created, name: label ? `@${label}` : `snapshot ${id}` } };
}

const Row = ({ snapshot, onRollBack }) => html`<tr>
  <th scope="row"><a href=${`#/spaces/${encodeURIComponent(snapshot.space)}`}>${snapshot.space}</a></th>
  <td><a class="one" href=${statePath(snapshot.space, snapshot.id)} title="Show the state in this snapshot">
    ${snapshot.id}${snapshot.label && ` @${snapshot.label}`}</a>${" "}
    ${snapshot.pins.length > 0 && html`<span class="badge" title=${`Pinned by ${snapshot.pins.join(", ")}`}>pinned</span>`}</td>
  <td class="spare">${snapshot.kind}</td>
  <td class="spare">${snapshot.reason}</td>
  <td class="number spare">${formatCount(snapshot.dirty_pages)} of ${formatCount(snapshot.pages)}</td>
  <td><time datetime=${snapshot.created} title=${snapshot.created}>${formatExactTime(snapshot.created, clock.now())}</time>
    ${snapshot.expires && html` <span class="dim spare">expires ${formatTime(snapshot.expires, clock.now())}</span>`}</td>
  <td><${WriteButton} onClick=${onRollBack}>Roll back …<//></td>
</tr>`;

function EmptyMessage({ isFiltered, hasMore }) {
  if (hasMore) return html`<p class="dim">No snapshot has matched so far. “Next” searches more spaces.</p>`;
  if (isFiltered) return html`<p class="dim">No snapshot matches.</p>`;
  return html`<p>There are no snapshots yet. Take one with <code>lastgood snapshot create lobby --label good</code>.</p>`;
}

const RollbackResult = ({ info, moment, response }) => html`
  <p class="good" role="status" id="done">${info.name} is back at ${moment.name}. The replaced state is${" "}
    <a href=${statePath(info.name, response.left_snapshot)}>snapshot ${response.left_snapshot}</a>.</p>
  <${Warnings} report=${response} />`;

/** `prefix` and `label` filter the list, and `after` is the position of the page. */
export function Snapshots({ prefix = "", label = "", after = "", navigate }) {
  const bareLabel = label.replace(/^@/, "");
  const load = (signal) => loadPage({ prefix, label: bareLabel, after }, signal);
  const { value, problem, isStale, reload } = useLoad(load, [prefix, bareLabel, after], 10_000);
  useEffect(() => subscribe((event) => (!event || /^(spaces|rollback)\./.test(event.type)) && reload()), []);
  const [target, setTarget] = useState(null);
  const [lastRollback, setLastRollback] = useState(null);
  const [isRollingBackAll, setRollingBackAll] = useState(false);
  const [, targetProblem, run] = useMutation();
  const updateQuery = (changes, replace) => navigate("snapshots", withoutEmpty({ prefix, label, ...changes }), replace);
  const finishRollback = (response) => {
    setLastRollback({ ...target, response });
    setTarget(null);
  };
  return html`
    <header class="title">
      <h1>Snapshots</h1>
      <${SearchField} text=${prefix} label="Prefix of the spaces" onSearch=${(text) => updateQuery({ prefix: text.trim() }, true)} />
      <${SearchField} text=${label} label="Label" onSearch=${(text) => updateQuery({ label: text }, true)} />
      ${!isStale && bareLabel && value.snapshots.length > 0 && html`
        <${WriteButton} id="roll-back-all" onClick=${() => setRollingBackAll(true)}>Roll back all to @${bareLabel} …<//>`}
    </header>
    <${Loading} value=${value} problem=${problem} />
    <${ErrorMessage} problem=${targetProblem} />
    ${lastRollback && html`<${RollbackResult} ...${lastRollback} />`}
    ${!isStale && !value.snapshots.length && html`<${EmptyMessage} isFiltered=${prefix || label || after} hasMore=${value.next !== null} />`}
    ${value?.snapshots.length > 0 && html`<div class="wide"><table class="snapshots" aria-busy=${isStale}>
      <thead><tr><th>Space</th><th>Snapshot</th><th class="spare">Kind</th><th class="spare">Reason</th>
        <th class="number spare">Changed pages</th><th>Taken</th><th></th></tr></thead>
      <tbody>${value.snapshots.map((snapshot) => html`<${Row} key=${`${snapshot.uid}/${snapshot.id}`} snapshot=${snapshot}
        onRollBack=${async () => setTarget(await run(() => loadRollbackTarget(snapshot)))} />`)}</tbody>
    </table></div>`}
    <nav class="pages" aria-label="Pages">
      ${after && html`<button type="button" onClick=${() => updateQuery({})}>First page</button>`}
      ${!isStale && value.next !== null && html`<button type="button" onClick=${() => updateQuery({ after: value.next })}>Next</button>`}
    </nav>
    ${target && html`<${SpaceRollbackDialog} ...${target} onClose=${() => setTarget(null)} onDone=${finishRollback} />`}
    ${isRollingBackAll && html`
      <${SelectiveRollbackDialog} prefix=${prefix} since=${`@${bareLabel}`} onClose=${() => setRollingBackAll(false)} />`}`;
}
