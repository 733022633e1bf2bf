// The Snapshots view: the snapshots of all spaces, with links to their states and to the previews of rollbacks.
import { html, useEffect, useState } from "./html.js";
import { get } from "./session.js";
import { subscribe } from "./event-stream.js";
import { clock, useLoad } from "./store.js";
import { formatCount, formatExactTime, formatTime, pluralize } from "./format.js";
import { Loading, SearchField, WriteButton, spaceLink } from "./components.js";
import { SelectiveRollbackDialog } from "./rollback-selective.js";
import { SpaceRollbackDialog, SpaceRollbackResult } from "./rollback-space.js";
import { groupSnapshots } from "./snapshot-groups.js";
import { describeKinds, kindDescriber } from "./snapshot-kinds.js";

const ROWS_SHOWN = 50;
const SNAPSHOTS_PER_REQUEST = 1000;  // the limit of the API
const REQUESTS_PER_PAGE_MAX = 5;

const withoutEmpty = (values) => Object.fromEntries(Object.entries(values).filter(([, value]) => value));

/** The API orders snapshots by space, so a page must span many spaces to find all those that were taken together. */
async function loadPage(filters, signal) {
  const snapshots = [];
  let next = filters.after;
  for (let count = 0; count < REQUESTS_PER_PAGE_MAX && next !== null; count++) {
    const query = new URLSearchParams(withoutEmpty({ ...filters, after: next, limit: SNAPSHOTS_PER_REQUEST }));
    const page = await get(`v1/snapshots?${query}`, signal);
    snapshots.push(...page.snapshots);
    next = page.next;
  }
  const isPartial = !!filters.after || next !== null;
  return { snapshots, next, groups: groupSnapshots(snapshots), describeKind: kindDescriber(snapshots), isPartial };
}

/** Returns the `space` and `moment` for a SpaceRollbackDialog. */
const rollbackTarget = ({ space: name, uid, id, label, created }) =>
  ({ space: { name, uid }, moment: { ref: `${id}`, at: created, name: label ?? `snapshot ${id}` } });

const TakenCell = ({ snapshot: { created, expires } }) => html`
  <td><time datetime=${created} title=${created}>${formatExactTime(created, clock.now())}</time>
    ${expires && html` <span class="dim spare">expires ${formatTime(expires, clock.now())}</span>`}</td>`;

const Row = ({ snapshot, describeKind, isMember, onRollBack }) => html`<tr class=${isMember ? "member" : undefined}>
  <th scope="row"><a href=${spaceLink(snapshot.space, snapshot.uid)}>${snapshot.space}</a></th>
  <td><a class="one" href=${spaceLink(snapshot.space, snapshot.uid, snapshot.id)} title="Show the state in this snapshot">
    ${snapshot.id}${snapshot.label && ` (${snapshot.label})`}</a>${" "}
    ${snapshot.pins.length > 0 && html`<span class="badge" title=${`Pinned by ${snapshot.pins.join(", ")}`}>pinned</span>`}</td>
  <td class="spare">${describeKind(snapshot)}</td>
  <${TakenCell} snapshot=${snapshot} />
  <td><${WriteButton} onClick=${() => onRollBack(snapshot)}>Roll back …<//></td>
</tr>`;

const MoreRow = ({ hiddenCount, isMember, onClick }) => hiddenCount > 0 && html`<tr class=${isMember ? "member" : undefined}>
  <th colspan="5"><button type="button" onClick=${onClick}>Show ${Math.min(hiddenCount, ROWS_SHOWN)} more</button></th></tr>`;

/** Snapshots that were taken together. If `isPartial`, other pages may have more of them. */
function GroupRows({ group: { snapshots }, describeKind, isPartial, onRollBack, onFilterByLabel }) {
  const [shownCount, setShownCount] = useState(0);
  const [{ label }] = snapshots;
  const pinnedCount = snapshots.filter(({ pins }) => pins.length).length;
  return html`<tr>
    <th scope="row"><button type="button" class="expand" aria-expanded=${shownCount > 0}
      onClick=${() => setShownCount(shownCount ? 0 : ROWS_SHOWN)}>${shownCount ? "▾" : "▸"} ${`${snapshots[0].space} … ${snapshots.at(-1).space} `}
      <span class="dim">${pluralize(snapshots.length, "space")}${isPartial && " on this page"}</span></button></th>
    <td>${label && html`<span class="one">${label}</span> `}
      ${pinnedCount > 0 && html`<span class="badge">${formatCount(pinnedCount)} pinned</span>`}</td>
    <td class="spare">${describeKinds(snapshots)}</td>
    <${TakenCell} snapshot=${snapshots[0]} />
    <td>${label && onFilterByLabel && html`<button type="button" onClick=${() => onFilterByLabel(label)}>Select label</button>`}</td>
  </tr>
  ${snapshots.slice(0, shownCount).map((snapshot) => html`
    <${Row} key=${`${snapshot.uid}/${snapshot.id}`} snapshot=${snapshot} describeKind=${describeKind} isMember onRollBack=${onRollBack} />`)}
  ${shownCount > 0 && html`
    <${MoreRow} hiddenCount=${snapshots.length - shownCount} isMember onClick=${() => setShownCount(shownCount + ROWS_SHOWN)} />`}`;
}

function SnapshotTable({ page: { snapshots, groups, describeKind, isPartial }, isStale, onRollBack, onFilterByLabel }) {
  const [shownCount, setShownCount] = useState(ROWS_SHOWN);
  const rowsOf = (group) => group.snapshots.length === 1
    ? html`<${Row} key=${group.key} snapshot=${group.snapshots[0]} describeKind=${describeKind} onRollBack=${onRollBack} />`
    : html`<${GroupRows} key=${group.key} group=${group} describeKind=${describeKind} isPartial=${isPartial}
      onRollBack=${onRollBack} onFilterByLabel=${onFilterByLabel} />`;
  return html`
    ${isPartial && html`<p class="dim">This page covers only the spaces from ${snapshots[0].space} to ${snapshots.at(-1).space}.</p>`}
    <div class="wide"><table class="snapshots" aria-busy=${isStale}>
      <thead><tr><th>Space</th><th>Snapshot</th><th class="spare">Kind</th><th>Taken</th><th></th></tr></thead>
      <tbody>${groups.slice(0, shownCount).map(rowsOf)}
        <${MoreRow} hiddenCount=${groups.length - shownCount} onClick=${() => setShownCount(shownCount + ROWS_SHOWN)} /></tbody>
    </table></div>`;
}

function EmptyMessage({ isFiltered, hasMore }) {
  if (hasMore) return html`<p class="dim">No snapshot has matched so far. “Next” searches more spaces.</p>`;
  if (isFiltered) return html`<p class="dim">No snapshot matches.</p>`;
  return html`<p>There are no snapshots yet. Take one with <code>lastgood snapshot create lobby --label good</code>.</p>`;
}

/** `prefix` and `label` filter the list, and `after` is the position of the page. */
export function Snapshots({ prefix = "", label = "", after = "", navigate }) {
  const bareLabel = label.replace(/^@/, "");
  const load = (signal) => loadPage({ prefix, label: bareLabel, after }, signal);
  const { value, problem, isStale, reload } = useLoad(load, [prefix, bareLabel, after], 10_000);
  useEffect(() => subscribe((event) => (!event || /^(spaces|rollback)\./.test(event.type)) && reload()), []);
  const [target, setTarget] = useState(null);
  const [lastRollback, setLastRollback] = useState(null);
  const [bulkTarget, setBulkTarget] = useState(null);  // {prefix, label}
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
        <${WriteButton} id="roll-back-all" onClick=${() => setBulkTarget({ prefix, label: bareLabel })}>Roll back all to ${bareLabel} …<//>`}
    </header>
    <${Loading} value=${value} problem=${problem} />
    ${lastRollback && html`<${SpaceRollbackResult} ...${lastRollback} onClose=${() => setLastRollback(null)}
      onUndo=${(moment) => setTarget({ space: lastRollback.space, moment })} />`}
    ${!isStale && !value.snapshots.length && html`<${EmptyMessage} isFiltered=${prefix || label || after} hasMore=${value.next !== null} />`}
    ${value?.snapshots.length > 0 && html`<${SnapshotTable} page=${value} isStale=${isStale}
      onFilterByLabel=${!bareLabel && ((text) => updateQuery({ label: text }))}
      onRollBack=${(snapshot) => setTarget(rollbackTarget(snapshot))} />`}
    <nav class="pages" aria-label="Pages">
      ${after && html`<button type="button" onClick=${() => updateQuery({})}>First page</button>`}
      ${!isStale && value.next !== null && html`<button type="button" onClick=${() => updateQuery({ after: value.next })}>Next</button>`}
    </nav>
    ${target && html`<${SpaceRollbackDialog} ...${target} onClose=${() => setTarget(null)} onDone=${finishRollback} />`}
    ${bulkTarget && html`
      <${SelectiveRollbackDialog} prefix=${bulkTarget.prefix} since=${`@${bulkTarget.label}`} onClose=${() => setBulkTarget(null)} />`}`;
}
