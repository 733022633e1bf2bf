// What happened: one stream over all spaces, each row with who, why, how much, and the way back.
import { html, useEffect, useState } from "./html.js";
import { ask, follow, get, spacePath } from "./session.js";
import { clock, useLoad, useNow } from "./store.js";
import { activityTitle, ago, author, count, day, duration, many } from "./format.js";
import { Changed } from "./changed.js";
import { health, warnings } from "./cluster.js";
import { Action, SpaceLinks, Trouble, useChange, Waiting } from "./parts.js";
import { UndoRepair } from "./repair.js";
import { TakeBack, UndoSpace } from "./undo.js";

const SHOWN = 50, MOST = 1000;
const KINDS = [["all", "Everything"], ["back", "Rollbacks"], ["trouble", "Faults"]];
const MARKS = { open: "in progress", done: "done", back: "rolled back", trouble: "fault" };
const TELLING = /^(route|update|rollback|spaces?|kv|member|node|leader)\./;

const time = (at) => new Date(at).toLocaleTimeString("en-GB");

/** Its first spaces, each at the moment that leads back. */
const Spaces = ({ named, spaces, state }) => spaces > 0 && html`<span>
  ${named[0]?.back && (state === "back" ? "replaced state: " : "previous state: ")}<${SpaceLinks} spaces=${named} />
  ${spaces > named.length && (named.length ? `and ${count(spaces - named.length)} more` : many(spaces, "space"))}</span>`;

/** Restores those that this row tells of: a name may have been deleted again since. Gives the names that are not kept. */
async function bringBack({ named, began, at }) {
  const missing = [];
  for (const { space } of named) {
    const kept = await get(`v1/deleted?${new URLSearchParams({ prefix: space, limit: MOST })}`);
    const one = kept.find(({ name, deleted }) => name === space && began <= deleted && deleted <= at);
    if (one) await ask("POST", spacePath(space, "/restore"), { body: { uid: one.uid } });
    else missing.push(space);
  }
  return missing;
}

/** Of deleted spaces, as long as they are kept. */
function BringBack({ one }) {
  const [busy, problem, run] = useChange();
  const [missing, setMissing] = useState(null);
  if (one.spaces > one.named.length) return html`<code>lastgood space restore</code>`;
  const go = async () => setMissing(await run(() => bringBack(one)));
  const told = missing?.length ? `Already restored or no longer retained: ${missing.join(", ")}` : "The spaces were restored.";
  return html`<div>${missing ? told : html`<${Action} disabled=${busy} onClick=${go}>Restore<//>`}
    <${Trouble} problem=${problem} /></div>`;
}

function Row({ one, now, reversals, onReverse }) {
  const took = Date.parse(one.at) - Date.parse(one.began);
  const facts = [
    author(one) && html`<span>by <b>${author(one)}</b></span>`,
    html`<${Spaces} ...${one} />`,
    one.undone > 0 && html`<span>${many(one.undone, "change")} undone</span>`,
    took > 1000 && one.state !== "open" && one.kind !== "node" && html`<span>took ${duration(took)}</span>`,
  ].filter(Boolean);
  return html`<li class="happened">
    <time datetime=${one.at} title=${one.at}>${time(one.at)} <span class="dim">${ago(one.at, now)}</span></time>
    <span class=${`mark is-${one.state}`} role="img" aria-label=${MARKS[one.state] ?? one.state}></span>
    <div>
      <h3>${activityTitle(one)}</h3>
      ${one.reason && html`<p class="reason">${one.reason}</p>`}
      <p class="facts dim">${facts}</p>
      ${one.steps.length > 0 && html`<details><summary>${many(one.steps.length, "step")}</summary>
        <ol>${one.steps.map((step) => html`<li><time>${time(step.at)}</time> ${step.what}
          ${step.by && html`<span class="dim"> by ${step.by}</span>`}</li>`)}</ol></details>`}
    </div>
    ${reversals.length > 0 && html`<div class="buttons">${reversals.map((reversal) => html`
      <${Action} onClick=${() => onReverse(reversal)}>${reversal.label}<//>`)}</div>`}
    ${one.kind === "deletion" && html`<${BringBack} one=${one} />`}
  </li>`;
}

const repairName = ({ kind, what }) => kind === "repair" && what.split(" ")[1];

/** The ways to reverse an entry, each with a `label`, a `dialog` and its properties. `entries` are ordered newest first. */
function reversalsOf(entry, entries) {
  const isNewest = (matches) => entries.find(matches) === entry;
  const isConfirmedUpdate = entry.state === "done" && entry.update;
  // A route is rolled back from its current state, so only its newest release qualifies.
  if (entry.service ? isConfirmedUpdate && isNewest(({ service }) => service === entry.service) : entry.undo || isConfirmedUpdate) {
    return entry.spaces > 0 ? [{ label: entry.undo ? "Undo …" : "Roll back …", dialog: TakeBack, entry }] : [];
  }
  const name = repairName(entry);
  if (name && isNewest((other) => repairName(other) === name && other.state === "done")) {
    const runs = entries.filter((other) => repairName(other) === name);
    const stillRepaired = runs.reduce((sum, { state, spaces }) => sum + (state === "done" ? spaces : -spaces), 0);
    const isUndone = stillRepaired === 0 && runs[0] !== entry;
    return isUndone ? [] : [{ label: "Undo …", dialog: UndoRepair, name }];
  }
  if (entry.kind !== "rollback" || !/ (was|were) rolled back$/.test(entry.what)) return [];
  const isInEffect = ({ space }) => isNewest(({ kind, named }) => kind === "rollback" && named.some((other) => other.space === space));
  return entry.named.filter(isInEffect).map(({ space, back }) =>
    ({ label: entry.spaces > 1 ? `Undo in ${space} …` : "Undo …", dialog: UndoSpace, entry, space, back }));
}

/** How it is now, in one line. `open`: the number of open updates. */
function Now({ cluster, open }) {
  const { kind, text } = health(cluster);
  const away = cluster.nodes.filter((one) => one.reachable === false || one.state === "down").map((one) => one.id);
  const said = kind === "good" ? `The cluster is healthy: ${text} respond${cluster.nodes.length === 1 ? "s" : ""}`
    : `Now: ${text}${away.length ? `, ${away.join(" and ")} can't be reached` : ""}`;
  return html`<div class=${`now ${kind}`} role="status">${said}${open ? `, ${many(open, "update")} in progress` : ""}.
    ${warnings(cluster).map((text) => html`<p key=${text}>${text}</p>`)}</div>`;
}

/** Asks this node alone, which tells what it knows also while there is no majority: that is when people come here. */
export function Happened({ cluster, silent, underWay, show = "all", since, until, prefix, by, go }) {
  const [most, setMost] = useState(SHOWN);
  const now = useNow(5000);
  const { value, problem, stale, again } = useLoad((signal) => get(`v1/history?limit=${most}&consistency=stale`, signal), [most], 5000);
  const [asking, setAsking] = useState(null);
  useEffect(() => follow((event) => (!event || TELLING.test(event.type)) && again()), []);
  const rows = value?.filter((one) => show === "all" || one.state === show) ?? [];
  const more = value && (stale || value.length === most);
  const move = (part, replace) => {
    const query = Object.entries({ show, since, until, prefix, by, ...part });
    go("happened", Object.fromEntries(query.filter(([name, value]) => value && (name !== "show" || value !== "all"))), replace);
  };
  // Shown as one flat list: only then a row keeps what it says when a newer one comes above it.
  let last = null;
  const dated = rows.map((one) => {
    const of = day(new Date(one.at)), fresh = of !== last;
    last = of;
    return { one, heading: fresh && (of === day(new Date(clock.now())) ? "Today" : of) };
  });
  return html`
    <header class="title">
      <h1>What happened</h1>
      <div class="spans" role="group" aria-label="Shown">${KINDS.map(([name, text]) => html`
        <button key=${name} type="button" aria-pressed=${name === show}
          onClick=${() => move({ show: name }, true)}>${text}</button>`)}</div>
    </header>
    ${cluster && value && !silent && html`<${Now} cluster=${cluster} open=${underWay} />`}
    <${Changed} since=${since} until=${until} prefix=${prefix} by=${by} rows=${rows} show=${move} />
    <${Waiting} value=${value} problem=${problem} />
    ${value && !rows.some(({ kind }) => show !== "all" || kind !== "node") && html`<p class="dim">${show === "all"
      ? html`Releases, updates and rollbacks of your <a href="#/spaces">spaces</a> will appear here, as will node failures.`
      : `No matching activity${more ? ` in the newest ${count(value.length)} entries` : ""}.`}</p>`}
    <ol class="stream">${dated.flatMap(({ one, heading }) => html`
      ${heading && html`<li class="day" key=${heading}><h2>${heading}</h2></li>`}
      <${Row} key=${`${one.began}${one.what}`} one=${one} now=${now}
        reversals=${reversalsOf(one, value)} onReverse=${setAsking} />`)}</ol>
    ${more && (value.length < MOST
      ? html`<button type="button" onClick=${() => setMost(Math.min(MOST, 2 * most))}>Earlier</button>`
      : html`<p class="dim">Only the newest ${count(MOST)} entries are loaded.</p>`)}
    ${asking && html`<${asking.dialog} ...${asking} onClose=${() => {
      setAsking(null);
      again();
    }} />`}`;
}
