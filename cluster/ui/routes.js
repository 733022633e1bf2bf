// The Routes view: which version of each service its users are routed to, with controls that change this.
import { html, useEffect, useState } from "./html.js";
import { get, request } from "./session.js";
import { subscribe } from "./event-stream.js";
import { useLoad } from "./store.js";
import { Confirmation, ErrorMessage, Loading, useMutation, WriteButton } from "./components.js";
import { pauseSteps, previousVersion, promotionSteps, readRoutes, rollbackSteps, setWeightSteps } from "./route-rules.js";
import { loadUpdates, UpdateRow } from "./updates.js";

const SHARE_PERCENTS = [1, 10, 50, 100];
const ERROR_HINTS = { conflict: ". Another client has changed the route.", open: ". The change may have been applied." };

/** Shows the share of users that a version serves. Only fixed choices are offered, to prevent accidental values. */
const ShareSelector = ({ weight, busy, onSelect }) => html`<span class="number">${weight.percent} %</span>${" "}
  <span class="spans" role="group" aria-label=${`Share of ${weight.target}`}>${SHARE_PERCENTS.map((percent) => html`
    <${WriteButton} key=${percent} disabled=${busy || percent === weight.percent} onClick=${() => onSelect(percent)}>
      ${percent} %<//>`)}</span>`;

/** Shows the progress of a release, with a button that pauses or resumes it. */
const ReleaseProgress = ({ release: { version, percent, then: nextPercents = [], paused: pauseReason }, busy, onPauseChange }) => html`<p class="release">
  <b>${version}</b> has ${percent ?? 0} %${nextPercents.length > 0 && `, then ${nextPercents.join(" %, ")} %`}${" "}
  ${pauseReason
    ? html`· ${pauseReason} <${WriteButton} kind="main" disabled=${busy} onClick=${() => onPauseChange(null)}>Resume<//>`
    : html`<${WriteButton} disabled=${busy} onClick=${() => onPauseChange("paused")}>Pause<//>`}</p>`;

/** `updates` are those that cover the route's keys, newest first. */
function Route({ route, updates, reload }) {
  const { service, version, rules } = route;
  const [pendingChange, setPendingChange] = useState(null);
  const [busy, problem, run] = useMutation();
  if (!rules) {
    return html`<section class="route" aria-label=${service}><header><h2>${service}</h2></header>
      <p class="trouble">The route is at ${version}, which has no rules.</p></section>`;
  }
  const { cohorts = [], weights = [] } = rules;
  const openUpdate = updates.find((update) => update.state === "open");
  // Spaces that move with a route need new epochs, which a change of keys alone would not give them.
  const movesSpaces = route.spaces !== null || updates.some((update) => update.spaces.length > 0);
  const isEditable = !openUpdate && !movesSpaces;
  const rollbackVersion = previousVersion(route);
  // The steps are conditional on the indexes that were read, so they need no idempotency key.
  const commit = (reason, steps) => run(async () => {
    try {
      await request("POST", "v1/keys", { body: { steps, reason } });
    } finally {
      await reload();
    }
  });
  const commitPendingChange = async () => {
    await commit(pendingChange.reason, pendingChange.steps);
    setPendingChange(null);
  };
  const proposePromotion = () => setPendingChange({
    text: `Route all users to ${weights[0].target}?`, confirmLabel: "Promote now", kind: "main",
    reason: `everybody meets ${weights[0].target}`,
    steps: promotionSteps(route),
  });
  const proposeShare = (weight) => (percent) => setPendingChange({
    text: `Route ${percent} % of users to ${weight.target}?`, confirmLabel: "Apply", kind: "main", reason: `${percent} %`,
    steps: setWeightSteps(route, weight, percent),
  });
  const proposeRollback = () => setPendingChange({
    text: `Roll back to the rules of ${rollbackVersion}?`, confirmLabel: "Roll back now", kind: "danger", reason: "rolled back",
    steps: rollbackSteps(route),
  });
  return html`<section class="route" aria-label=${service}>
    <header>
      <h2>${service}</h2> <span class="badge">${rules.default}</span>
      <span class="space"></span>
      ${isEditable && html`<div class="buttons">${pendingChange
        ? html`<${Confirmation} ...${pendingChange} busy=${busy} onCancel=${() => setPendingChange(null)}
          onConfirm=${commitPendingChange} />`
        : html`
          ${rollbackVersion && html`
            <${WriteButton} kind="danger" disabled=${busy} onClick=${proposeRollback}>Roll back to ${rollbackVersion} …<//>`}
          ${weights.length === 1 && html`
            <${WriteButton} kind="main" disabled=${busy} onClick=${proposePromotion}>Promote ${weights[0].target} …<//>`}`}
      </div>`}
    </header>
    ${openUpdate && html`<${UpdateRow} update=${openUpdate} />`}
    ${openUpdate && route.release && !route.release.ended && html`<${ReleaseProgress} release=${route.release} busy=${busy}
      onPauseChange=${(pauseReason) => commit(pauseReason ?? "goes on", pauseSteps(route, pauseReason))} />`}
    <${ErrorMessage} problem=${problem}>${problem && ERROR_HINTS[problem.isOutcomeUnknown ? "open" : problem.code]}<//>
    <div class="wide"><table>
      <thead><tr><th>Rule</th><th>Users</th><th>Deploy</th></tr></thead>
      <tbody>
        ${cohorts.map(({ name, match, target }) => html`<tr key=${name}>
          <th scope="row">${name}</th><td>${match.attr} in ${match.in.join(", ")}</td><td>${target}</td></tr>`)}
        ${weights.map((weight) => html`<tr key=${weight.name}>
          <th scope="row">${weight.name}</th>
          <td>${isEditable
            ? html`<${ShareSelector} weight=${weight} busy=${busy || !!pendingChange} onSelect=${proposeShare(weight)} />`
            : html`<progress max="100" value=${weight.percent}
              aria-label=${`Share of ${weight.target}`}></progress> ${weight.percent} %`}
          </td>
          <td>${weight.target}</td></tr>`)}
        <tr><th scope="row">default</th><td>${cohorts.length + weights.length ? "all others" : "all"}</td>
          <td>${rules.default}</td></tr>
      </tbody>
    </table></div>
    ${movesSpaces && !openUpdate && html`
      <p class="dim">Spaces move with this route. To roll back both the route and the spaces, see${" "}
      <a href="#/happened">what happened</a>. To roll back only the route, use <code>lastgood route rollback ${service}</code>.</p>`}
  </section>`;
}

export function Routes() {
  const load = async (signal) => {
    const [keys, { updates }] = await Promise.all([get("v1/keys?prefix=route/", signal), loadUpdates(signal)]);
    return { routes: readRoutes(keys.entries), updates: updates.filter((update) => update.keys) };
  };
  const { value, problem, reload } = useLoad(load, [], 5000);
  useEffect(() => subscribe((event) => (!event || /^(route|update)\./.test(event.type)) && reload()), []);
  return html`<h1>Routes</h1>
    <${Loading} value=${value} problem=${problem} />
    ${value?.routes.length === 0 && html`<p class="dim">
      No service has a route yet. Start with the program version that currently serves all users:${" "}
      <code>lastgood route start shop v1</code>. Then${" "}
      <code>lastgood route start shop v2 --percent 10</code> routes some users to a new one.</p>`}
    ${value?.routes.map((route) => html`<${Route} key=${route.service} route=${route} reload=${reload}
      updates=${value.updates.filter(({ keys: keyPrefix }) => route.currentEntry.key.startsWith(keyPrefix))} />`)}`;
}
