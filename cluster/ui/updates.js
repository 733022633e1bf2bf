// Updates that wait for their confirmation, with what is left of their time.
import { html, useEffect, useState } from "./html.js";
import { ask, follow, page } from "./session.js";
import { clock, useLoad, useNow } from "./store.js";
import { count, duration, time } from "./format.js";
import { Action, SpaceLinks, Sure, Trouble, useChange, Waiting } from "./parts.js";

export const openUpdates = (updates) => updates.filter((one) => one.state === "open");

/** The newest `updates` of all spaces, and all older ones that are still open. `more`: older ones may have ended. */
export async function loadUpdates(signal) {
  let { rows: updates, next } = await page("v1/updates", signal);
  const more = !!next;
  while (next) {
    const query = new URLSearchParams(next);
    query.set("state", "open");
    const older = await page(`v1/updates?${query}`, signal);
    updates.push(...older.rows);
    next = older.next;
  }
  return { updates, more };
}

/** The same, followed. */
export function useUpdates() {
  const { value, problem, again } = useLoad(loadUpdates, [], 5000);
  useEffect(() => follow((event) => (!event || /^(route|update)\./.test(event.type)) && again()), []);
  return { ...value, problem };
}

/** Links to the first `most` spaces of an update, and its keys. */
const links = ({ spaces, keys, prefix, count: all }, most) => html`
  ${all > 0 && html`<b>${count(all)}</b> spaces <code>${prefix}</code>`}
  <${SpaceLinks} spaces=${spaces.slice(0, most).map(({ space }) => ({ space }))} />
  ${spaces.length > most && `and ${count(spaces.length - most)} more `}
  ${keys && html`<code>${keys}</code>`}`;

/** One open update: its countdown, and what ends it. */
export function UpdateRow({ update }) {
  const now = useNow(200);
  const [sure, setSure] = useState(false);
  const [busy, problem, run] = useChange();
  const release = update.keys && update.holder;  // whoever holds it confirms it, after its last step
  // In a fleet all clusters must end it together, and a node reaches only its own.
  const ofFleet = update.keys?.startsWith("fleet/update/");
  const whole = Date.parse(update.deadline) - Date.parse(update.opened);
  const left = Date.parse(update.deadline) - now;
  const end = (how) => run((headers) => ask("POST", `v1/updates/${update.id}/${how}`, { headers }));
  return html`<div class="update-row" role="group" aria-label=${`Update ${update.label}`}>
    <div><b>${update.label}</b> <span class="dim">on</span> ${links(update, 3)}</div>
    <div class="countdown">
      <progress max=${whole} value=${Math.max(0, left)} aria-label="Time left"></progress>
      <span>${left > 0 ? `${release ? "continues automatically, or rolls back" : "rolls back"} in ${duration(left)}` : "rolls back now"}</span>
    </div>
    <div class="buttons">${ofFleet
      ? html`<span>Covers all clusters: <code>lastgood update confirm ${update.id}</code>, or <code>abort</code></span>`
      : sure ? html`<${Sure} text=${`Roll back all changes since the start of ${update.label}?`} go="Roll back now" kind="danger" busy=${busy}
          onNo=${() => setSure(false)} onGo=${() => end("abort")} />`
      : html`<${Action} kind="danger" disabled=${busy} onClick=${() => setSure(true)}>${release ? "Roll back …" : "Abort …"}<//>
          ${!release && html`<${Action} kind="main" disabled=${busy} onClick=${() => end("confirm")}>Confirm<//>`}`}
    </div>
    <${Trouble} problem=${problem} />
  </div>`;
}

const Ended = ({ update }) => html`<tr>
  <th scope="row">${update.label}</th>
  <td class="reason"><span class=${`badge ${update.state === "confirmed" ? "good" : "bad"}`}>${update.state}</span> ${update.reason}</td>
  <td>${links(update, 5)}</td>
  <td>${time(update.opened, clock.now())}</td>
  <td class="number">${duration(Date.parse(update.ended) - Date.parse(update.opened))}</td>
</tr>`;

export function Updates() {
  const { updates, more, problem } = useUpdates();
  const open = openUpdates(updates ?? []);
  const ended = updates?.filter((one) => one.state !== "open") ?? [];
  return html`<h1>Updates</h1>
    <${Waiting} value=${updates} problem=${problem} />
    ${open.map((one) => html`<${UpdateRow} key=${one.id} update=${one} />`)}
    ${updates && !open.length && html`<p class="dim">
      No update is open. Before a deploy run <code>lastgood update open SPACE --label v2 --deadline-s 60</code>:${" "}
      unless it is confirmed in time, the space is rolled back.</p>`}
    ${ended.length > 0 && html`<div class="wide"><table>
      <thead><tr><th>Update</th><th>Outcome</th><th>Spaces</th><th>Opened</th><th class="number">Duration</th></tr></thead>
      <tbody>${ended.map((one) => html`<${Ended} key=${one.id} update=${one} />`)}</tbody>
    </table></div>`}
    ${more && html`<p class="dim">Older updates that have ended are not shown.</p>`}`;
}
