// The "What happened" view: the history of the whole cluster, with buttons that reverse its entries.
//
// The entries come from GET /v1/history. In each, `what` is the description, `spaces` counts the affected spaces, and `named`
// lists the first few. `state` is a key of STATE_LABELS.
import { html, useEffect, useState } from "./html.js";
import { get } from "./session.js";
import { subscribe } from "./event-stream.js";
import { clock, useLoad, useNow } from "./store.js";
import { activityTitle, formatAgo, formatAuthor, formatCount, formatDay, formatDuration, pluralize } from "./format.js";
import { ChangeSearch } from "./change-search.js";
import { clusterHealth, clusterWarnings } from "./cluster.js";
import { Loading, SpaceLinks, WriteButton } from "./components.js";
import { UndoRepair } from "./repair.js";
import { RestoreButton, useDeletedSpaces } from "./restore.js";
import { ReversalDialog, UndoSpace } from "./undo.js";

const INITIAL_ENTRIES = 50;
const ENTRIES_MAX = 1000;
const FILTERS = [["all", "Everything"], ["back", "Rollbacks"], ["trouble", "Faults"]];
const STATE_LABELS = { open: "in progress", done: "done", back: "rolled back", trouble: "fault" };
const RELEVANT_EVENTS = /^(route|update|rollback|spaces?|kv|member|node|leader)\./;

const formatTimeOfDay = (at) => new Date(at).toLocaleTimeString("en-GB");

/**
 * Links to the first few spaces of an entry, each at its state before the entry. The only entries of the kind "node"
 * that have spaces are purges, and purged spaces have no page.
 */
const AffectedSpaces = ({ kind, named: listedSpaces, spaces: spaceCount, state }) => spaceCount > 0 && html`<span>
  ${listedSpaces[0]?.back && (state === "back" ? "replaced state: " : "previous state: ")}${kind === "node"
    ? `${listedSpaces.map(({ space }) => space).join(", ")} ` : html`<${SpaceLinks} spaces=${listedSpaces} />`}
  ${spaceCount > listedSpaces.length
    && (listedSpaces.length ? `and ${formatCount(spaceCount - listedSpaces.length)} more` : pluralize(spaceCount, "space"))}</span>`;

function EntryRow({ entry, deleted, now, reversals, onReverse }) {
  const durationMs = Date.parse(entry.at) - Date.parse(entry.began);
  const details = [
    formatAuthor(entry) && html`<span>by <b>${formatAuthor(entry)}</b></span>`,
    html`<${AffectedSpaces} ...${entry} />`,
    entry.undone > 0 && html`<span>${pluralize(entry.undone, "change")} undone</span>`,
    durationMs > 1000 && entry.state !== "open" && entry.kind !== "node" && html`<span>took ${formatDuration(durationMs)}</span>`,
  ].filter(Boolean);
  return html`<li class="happened">
    <time datetime=${entry.at} title=${entry.at}>${formatTimeOfDay(entry.at)} <span class="dim">
      ${formatAgo(entry.at, now)}</span></time>
    <span class=${`mark is-${entry.state}`} role="img" aria-label=${STATE_LABELS[entry.state] ?? entry.state}></span>
    <div>
      <h3>${activityTitle(entry)}</h3>
      ${entry.reason && html`<p class="reason">${entry.reason}</p>`}
      <p class="facts dim">${details}</p>
      ${entry.steps.length > 0 && html`<details><summary>${pluralize(entry.steps.length, "step")}</summary>
        <ol>${entry.steps.map((step) => html`<li><time>${formatTimeOfDay(step.at)}</time> ${step.what}
          ${step.by && html`<span class="dim"> by ${step.by}</span>`}</li>`)}</ol></details>`}
    </div>
    ${reversals.length > 0 && html`<div class="buttons">${reversals.map((reversal) => html`
      <${WriteButton} onClick=${() => onReverse(reversal)}>${reversal.label}<//>`)}</div>`}
    ${entry.kind === "deletion" && html`<${RestoreButton} entry=${entry} deleted=${deleted} />`}
  </li>`;
}

/** The title of a deletion changes as its series grows, and its row must keep the result of "Restore". */
const rowKey = ({ began, kind, what, by, program, reason }) => `${began}${kind === "deletion" ? [by, program, reason] : what}`;

/** The ways to reverse an entry, each with a `label`, a `dialog` and its properties. `entries` are ordered newest first. */
function reversalsOf(entry, entries) {
  const isNewest = (matches) => entries.find(matches) === entry;
  const isConfirmedUpdate = entry.state === "done" && entry.update;
  // A route is rolled back from its current state, so only its newest release qualifies.
  const canReverseAll = entry.service
    ? isConfirmedUpdate && isNewest(({ service }) => service === entry.service)
    : entry.undo || isConfirmedUpdate;
  if (canReverseAll) {
    return entry.spaces > 0 ? [{ label: entry.undo ? "Undo …" : "Roll back …", dialog: ReversalDialog, entry }] : [];
  }
  const name = entry.repair;
  if (name && isNewest((other) => other.repair === name && other.state === "done")) {
    const runs = entries.filter((other) => other.repair === name);
    const stillRepaired = runs.reduce((sum, { state, spaces }) => sum + (state === "done" ? spaces : -spaces), 0);
    const isUndone = stillRepaired === 0 && runs[0] !== entry;
    return isUndone ? [] : [{ label: "Undo …", dialog: UndoRepair, name }];
  }
  const isSeriesOfSingleRollbacks = entry.kind === "rollback" && entry.state === "back" && entry.event_seq === undefined;
  if (!isSeriesOfSingleRollbacks) return [];
  const isInEffect = ({ space }) => isNewest(({ kind, named }) => kind === "rollback" && named.some((other) => other.space === space));
  return entry.named.filter(isInEffect).map(({ space, uid, back: snapshot }) =>
    ({ label: entry.spaces > 1 ? `Undo in ${space} …` : "Undo …", dialog: UndoSpace, space, uid, snapshot }));
}

function HealthSummary({ cluster, openUpdateCount }) {
  const { kind, text, outage } = clusterHealth(cluster);
  const status = kind === "good" ? `The cluster is healthy: ${text} respond${cluster.nodes.length === 1 ? "s" : ""}` : `Now: ${text}`;
  const updates = openUpdateCount ? `${pluralize(openUpdateCount, "update")} in progress` : "";
  const summary = cluster.problem ? `${cluster.problem}${updates && ` ${updates}.`}` : `${status}${updates && `, ${updates}`}.`;
  const warnings = clusterWarnings(cluster);
  // An outage is reported at the top of every page.
  return (!outage || warnings.length > 0) && html`<div class=${`now ${kind}`} role="status">
    ${!outage && summary}
    ${warnings.map((warning) => html`<p key=${warning}>${warning}</p>`)}</div>`;
}

/** Uses stale reads, because the history is needed most when the cluster has no quorum. */
export function Activity({ cluster, isUnresponsive, openUpdateCount, show: filter = "all", since, until, prefix, by, navigate }) {
  const [limit, setLimit] = useState(INITIAL_ENTRIES);
  const now = useNow(5000);
  const load = (signal) => get(`v1/history?limit=${limit}&consistency=stale`, signal);
  const { value: entries, problem, isStale, reload } = useLoad(load, [limit], 5000);
  const deleted = useDeletedSpaces(entries);
  const [activeReversal, setActiveReversal] = useState(null);
  useEffect(() => subscribe((event) => (!event || RELEVANT_EVENTS.test(event.type)) && reload()), []);
  const passesFilter = ({ kind, state }) => filter === "all" || state === filter || (filter === "back" && kind === "repair");
  const visibleEntries = entries?.filter(passesFilter) ?? [];
  const mayHaveMore = entries && (isStale || entries.length === limit);
  const updateQuery = (changes, replace) => {
    const query = Object.entries({ show: filter, since, until, prefix, by, ...changes });
    const differsFromDefault = ([name, value]) => value && (name !== "show" || value !== "all");
    navigate("happened", Object.fromEntries(query.filter(differsFromDefault)), replace);
  };
  // Headings and rows form one flat list, so that a row keeps its component state when another is inserted above it.
  let previousDay = null;
  const datedEntries = visibleEntries.map((entry) => {
    const day = formatDay(new Date(entry.at));
    const isNewDay = day !== previousDay;
    previousDay = day;
    return { entry, heading: isNewDay && (day === formatDay(new Date(clock.now())) ? "Today" : day) };
  });
  return html`
    <header class="title">
      <h1>What happened</h1>
      <div class="spans" role="group" aria-label="Shown">${FILTERS.map(([name, label]) => html`
        <button key=${name} type="button" aria-pressed=${name === filter}
          onClick=${() => updateQuery({ show: name }, true)}>${label}</button>`)}</div>
    </header>
    ${cluster && entries && !isUnresponsive && html`<${HealthSummary} cluster=${cluster} openUpdateCount=${openUpdateCount} />`}
    <${ChangeSearch} since=${since} until=${until} prefix=${prefix} by=${by} entries=${visibleEntries} updateQuery=${updateQuery} />
    <${Loading} value=${entries} problem=${problem} />
    ${entries && !visibleEntries.some(({ kind }) => filter !== "all" || kind !== "node") && html`<p class="dim">${filter === "all"
      ? html`Releases, updates and rollbacks of your <a href="#/spaces">spaces</a> will appear here, as will node failures.`
      : `No matching activity${mayHaveMore ? ` in the newest ${formatCount(entries.length)} entries` : ""}.`}</p>`}
    <ol class="stream">${datedEntries.flatMap(({ entry, heading }) => html`
      ${heading && html`<li class="day" key=${heading}><h2>${heading}</h2></li>`}
      <${EntryRow} key=${rowKey(entry)} entry=${entry} deleted=${deleted} now=${now}
        reversals=${reversalsOf(entry, entries)} onReverse=${setActiveReversal} />`)}</ol>
    ${mayHaveMore && (entries.length < ENTRIES_MAX
      ? html`<button type="button" onClick=${() => setLimit(Math.min(ENTRIES_MAX, 2 * limit))}>Earlier</button>`
      : html`<p class="dim">Only the newest ${formatCount(ENTRIES_MAX)} entries are loaded.</p>`)}
    ${activeReversal && html`<${activeReversal.dialog} ...${activeReversal} onClose=${() => {
      setActiveReversal(null);
      reload();
    }} />`}`;
}
