// The Updates view, and the banner that counts down to the deadline of an open update.
import { html, useEffect, useState } from "./html.js";
import { getPage, request } from "./session.js";
import { subscribe } from "./event-stream.js";
import { clock, useLoad, useNow } from "./store.js";
import { formatCount, formatDuration, formatTime } from "./format.js";
import { Confirmation, ErrorMessage, Loading, SpaceLinks, useMutation, WriteButton } from "./components.js";

export const filterOpen = (updates) => updates.filter((update) => update.state === "open");

/** Returns the newest `updates`, and all older ones that are still open. If `more` is set, others may be omitted. */
export async function loadUpdates(signal) {
  let { rows: updates, next: nextQuery } = await getPage("v1/updates", signal);
  const more = !!nextQuery;
  while (nextQuery) {
    const query = new URLSearchParams(nextQuery);
    query.set("state", "open");
    const olderPage = await getPage(`v1/updates?${query}`, signal);
    updates.push(...olderPage.rows);
    nextQuery = olderPage.next;
  }
  return { updates, more };
}

/** Keeps the result of `loadUpdates` up to date. */
export function useUpdates() {
  const { value, problem, reload } = useLoad(loadUpdates, [], 5000);
  useEffect(() => subscribe((event) => (!event || /^(route|update)\./.test(event.type)) && reload()), []);
  return { ...value, problem };
}

/** Shows what an update covers: its prefix, links to its first spaces, and its keys. */
const renderScope = ({ spaces, keys, prefix, count: spaceCount }, linksMax) => html`
  ${spaceCount > 0 && html`<b>${formatCount(spaceCount)}</b> spaces <code>${prefix}</code>`}
  <${SpaceLinks} spaces=${spaces.slice(0, linksMax).map(({ space, uid }) => ({ space, uid }))} />
  ${spaces.length > linksMax && `and ${formatCount(spaces.length - linksMax)} more `}
  ${keys && html`<code>${keys}</code>`}`;

/** Shows an open update with its countdown and the buttons that end it. */
export function UpdateRow({ update }) {
  const now = useNow(200);
  const [isConfirmingAbort, setConfirmingAbort] = useState(false);
  const [busy, problem, run] = useMutation();
  const isRelease = update.keys && update.holder;  // its holder confirms it after the last step
  // In a fleet all clusters must end it together, and a node reaches only its own.
  const spansFleet = update.keys?.startsWith("fleet/update/");
  const totalMs = Date.parse(update.deadline) - Date.parse(update.opened);
  const remainingMs = Date.parse(update.deadline) - now;
  const endUpdate = (action) => run((headers) => request("POST", `v1/updates/${update.id}/${action}`, { headers }));
  const renderControls = () => {
    if (spansFleet) {
      return html`<span>Covers all clusters: <code>lastgood update confirm ${update.id}</code>, or <code>abort</code></span>`;
    }
    if (isConfirmingAbort) {
      return html`<${Confirmation} text=${`Roll back all changes since the start of ${update.label}?`} confirmLabel="Roll back now"
        kind="danger" busy=${busy} onCancel=${() => setConfirmingAbort(false)} onConfirm=${() => endUpdate("abort")} />`;
    }
    return html`
      <${WriteButton} kind="danger" disabled=${busy} onClick=${() => setConfirmingAbort(true)}>
        ${isRelease ? "Roll back …" : "Abort …"}<//>
      ${!isRelease && html`<${WriteButton} kind="main" disabled=${busy} onClick=${() => endUpdate("confirm")}>Confirm<//>`}`;
  };
  const deadlineAction = isRelease ? "continues automatically, or rolls back" : "rolls back";
  return html`<div class="update-row" role="group" aria-label=${`Update ${update.label}`}>
    <div><b>${update.label}</b> <span class="dim">on</span> ${renderScope(update, 3)}</div>
    <div class="countdown">
      <progress max=${totalMs} value=${Math.max(0, remainingMs)} aria-label="Time left"></progress>
      <span>${remainingMs > 0 ? `${deadlineAction} in ${formatDuration(remainingMs)}` : "rolls back now"}</span>
    </div>
    <div class="buttons">${renderControls()}</div>
    <${ErrorMessage} problem=${problem} />
  </div>`;
}

const EndedUpdateRow = ({ update }) => html`<tr>
  <th scope="row">${update.label}</th>
  <td class="reason"><span class=${`badge ${update.state === "confirmed" ? "good" : "bad"}`}>
    ${update.state}</span> ${update.reason}</td>
  <td>${renderScope(update, 5)}</td>
  <td>${formatTime(update.opened, clock.now())}</td>
  <td class="number">${formatDuration(Date.parse(update.ended) - Date.parse(update.opened))}</td>
</tr>`;

export function Updates() {
  const { updates, more, problem } = useUpdates();
  const openUpdates = filterOpen(updates ?? []);
  const endedUpdates = updates?.filter((update) => update.state !== "open") ?? [];
  return html`<h1>Updates</h1>
    <${Loading} value=${updates} problem=${problem} />
    ${openUpdates.map((update) => html`<${UpdateRow} key=${update.id} update=${update} />`)}
    ${updates && !openUpdates.length && html`<p class="dim">
      No update is open. Before a deploy run <code>lastgood update open SPACE --label v2 --deadline-s 60</code>:${" "}
      unless it is confirmed in time, the space is rolled back.</p>`}
    ${endedUpdates.length > 0 && html`<div class="wide"><table>
      <thead><tr><th>Update</th><th>Outcome</th><th>Spaces</th><th>Opened</th><th class="number">Duration</th></tr></thead>
      <tbody>${endedUpdates.map((update) => html`<${EndedUpdateRow} key=${update.id} update=${update} />`)}</tbody>
    </table></div>`}
    ${more && html`<p class="dim">Older updates that have ended are not shown.</p>`}`;
}
