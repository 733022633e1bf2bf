// What happened: one stream over all spaces, each row with who, why, how much, and the way back.
import { html, useEffect, useState } from "./html.js";
import { ask, follow, get, spacePath } from "./session.js";
import { clock, useLoad, useNow } from "./store.js";
import { activityTitle, ago, author, count, day, duration, many, time as timeAndDay } from "./format.js";
import { Changed } from "./changed.js";
import { health, warnings } from "./cluster.js";
import { Action, Cancel, Dialog, Outdated, SpaceLinks, Trouble, useChange, Waiting } from "./parts.js";
import { Undone } from "./selective.js";
import { useRollback, wouldTakeBack } from "./takeback.js";

const SHOWN = 50, MOST = 1000;
const KINDS = [["all", "Everything"], ["back", "Rollbacks"], ["trouble", "Faults"]];
const MARKS = { open: "in progress", done: "done", back: "rolled back", trouble: "fault" };
const TELLING = /^(route|update|rollback|space|kv|member|node|leader)\./;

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

function Row({ one, now, onBack }) {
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
    ${onBack && html`<${Action} onClick=${() => onBack(one)}>${one.undo ? "Undo …" : "Roll back …"}<//>`}
    ${one.kind === "deletion" && html`<${BringBack} one=${one} />`}
  </li>`;
}

/** Asks before all spaces of an update or a rollback, and its route, become what they were before it. */
function TakeBack({ one, onClose }) {
  const verb = one.undo ? "Undo" : "Roll back";
  const dry = useLoad((signal) => wouldTakeBack(one, signal), [one.update, one.undo]);
  const { found, outdated, confirm, busy, problem } = useRollback(dry.value);
  const go = async (event) => {
    event.preventDefault();
    const reason = new FormData(event.currentTarget).get("reason").trim() || "rolled back";
    if (await confirm(reason)) onClose();
  };
  return html`<${Dialog} title=${`${verb} “${activityTitle(one)}”?`} onClose=${onClose}>
    <form onSubmit=${go}>
      <ul class="facts">
        <li>This covers <b>${many(one.spaces, "space")}</b>. Each changed space is restored to its state at ${timeAndDay(one.began, clock.now())}.</li>
        ${one.only ? html`<li>Only <b>${one.only}</b> is rolled back. Other changes are kept.</li>`
          : found ? html`<${Undone} ...${found} />`
          : html`<li>All later writes to these spaces are rolled back.</li>`}
        ${one.service && html`<li>All users are routed to the previous version of <b>${one.service}</b>.</li>`}
        <li>The current state of each space is kept as a snapshot, so that you can undo this.</li>
      </ul>
      <label>Reason <input name="reason" maxlength="1024" autocomplete="off" readonly=${problem?.open} placeholder="for the log and your colleagues" /></label>
      ${outdated && html`<${Outdated} />`}
      <${Trouble} problem=${problem ?? dry.problem}>${problem?.open && " The outcome is unknown. It is safe to retry: the rollback is applied at most once."}<//>
      <footer>
        <${Cancel} sent=${busy || problem?.open} onClose=${onClose} />
        <button class="danger" disabled=${busy || !dry.value}>
          ${busy ? "Rolling back …" : problem?.open ? "Retry" : verb}</button>
      </footer>
    </form>
  <//>`;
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
export function Happened({ cluster, silent, underWay, show = "all", since, until, prefix, go }) {
  const [most, setMost] = useState(SHOWN);
  const now = useNow(5000);
  const { value, problem, stale, again } = useLoad((signal) => get(`v1/history?limit=${most}&consistency=stale`, signal), [most], 5000);
  const [asking, setAsking] = useState(null);
  useEffect(() => follow((event) => (!event || TELLING.test(event.type)) && again()), []);
  const rows = value?.filter((one) => show === "all" || one.state === show) ?? [];
  const more = value && (stale || value.length === most);
  // A route goes back from where it is: only its newest release can.
  const newest = new Map((value ?? []).toReversed().map((one) => [one.service, one]));
  const can = (one) => one.spaces > 0 && (one.service
    ? one.state === "done" && one.update && newest.get(one.service) === one
    : one.undo || one.state === "done" && one.update);
  const move = (part, replace) => {
    const query = Object.entries({ show, since, until, prefix, ...part });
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
    <${Changed} since=${since} until=${until} prefix=${prefix} rows=${rows} show=${move} />
    <${Waiting} value=${value} problem=${problem} />
    ${value && !rows.some(({ kind }) => show !== "all" || kind !== "node") && html`<p class="dim">${show === "all"
      ? html`No activity yet. Releases, updates, rollbacks and node failures appear here. Start by creating a${" "}
        <a href="#/spaces">space</a>.` : `No matching activity${more ? ` in the newest ${count(value.length)} entries` : ""}.`}</p>`}
    <ol class="stream">${dated.flatMap(({ one, heading }) => html`
      ${heading && html`<li class="day" key=${heading}><h2>${heading}</h2></li>`}
      <${Row} key=${`${one.began}${one.what}`} one=${one} now=${now}
        onBack=${can(one) ? setAsking : null} />`)}</ol>
    ${more && (value.length < MOST
      ? html`<button type="button" onClick=${() => setMost(Math.min(MOST, 2 * most))}>Earlier</button>`
      : html`<p class="dim">Only the newest ${count(MOST)} entries are loaded.</p>`)}
    ${asking && html`<${TakeBack} one=${asking} onClose=${() => {
      setAsking(null);
      again();
    }} />`}`;
}
