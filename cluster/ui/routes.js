// Routes: which version the users of each service meet, and what moves them to another one.
import { html, useEffect, useState } from "./html.js";
import { ask, follow, get } from "./session.js";
import { useLoad } from "./store.js";
import { Action, Sure, Trouble, useChange, Waiting } from "./parts.js";
import { before, noted, promoted, readRoutes, weighted, wentBack } from "./rules.js";
import { loadUpdates, UpdateRow } from "./updates.js";

const SHARES = [1, 10, 50, 100];
const WHY = { conflict: ". Another client has changed the route.", open: ". The change may have been applied." };

/** The share of a version, and others that it may get: none at a slip of the hand. */
const Share = ({ weight, busy, pick }) => html`<span class="number">${weight.percent} %</span>${" "}
  <span class="spans" role="group" aria-label=${`Share of ${weight.target}`}>${SHARES.map((percent) => html`
    <${Action} key=${percent} disabled=${busy || percent === weight.percent} onClick=${() => pick(percent)}>${percent} %<//>`)}</span>`;

/** How far a release is, and what holds it or lets it go on. */
const Release = ({ release: { version, percent, then = [], paused }, busy, note }) => html`<p class="release">
  <b>${version}</b> has ${percent ?? 0} %${then.length > 0 && `, then ${then.join(" %, ")} %`}${" "}
  ${paused
    ? html`· ${paused} <${Action} kind="main" disabled=${busy} onClick=${() => note(null)}>Resume<//>`
    : html`<${Action} disabled=${busy} onClick=${() => note("paused")}>Pause<//>`}</p>`;

/** `updates`: those over the route, newest first. */
function Route({ route, updates, again }) {
  const { service, version, rules } = route;
  const [sure, setSure] = useState(null);
  const [busy, problem, run] = useChange();
  if (!rules) {
    return html`<section class="route" aria-label=${service}><header><h2>${service}</h2></header>
      <p class="trouble">The route is at ${version}, which has no rules.</p></section>`;
  }
  const { cohorts = [], weights = [] } = rules;
  const release = updates.find((one) => one.state === "open");
  const spaces = route.spaces !== null || updates.some((one) => one.spaces.length > 0);  // these need new epochs
  const free = !release && !spaces;
  const back = before(route);
  // Steps hold once at most, as they name what was read: they need no idempotency key.
  const change = (reason, steps) => run(async () => {
    try {
      await ask("POST", "v1/keys", { body: { steps, reason } });
    } finally {
      await again();
    }
  });
  const go = async () => {
    await change(sure.reason, sure.steps);
    setSure(null);
  };
  const promote = () => setSure({
    text: `Route all users to ${weights[0].target}?`, go: "Promote now", kind: "main",
    reason: `everybody meets ${weights[0].target}`,
    steps: promoted(route),
  });
  const share = (weight) => (percent) => setSure({
    text: `Route ${percent} % of users to ${weight.target}?`, go: "Apply", kind: "main", reason: `${percent} %`,
    steps: weighted(route, weight, percent),
  });
  const goBack = () => setSure({
    text: `Roll back to the rules of ${back}?`, go: "Roll back now", kind: "danger", reason: "rolled back",
    steps: wentBack(route),
  });
  return html`<section class="route" aria-label=${service}>
    <header>
      <h2>${service}</h2> <span class="badge">${rules.default}</span>
      <span class="space"></span>
      ${free && html`<div class="buttons">${sure
        ? html`<${Sure} ...${sure} busy=${busy} onNo=${() => setSure(null)} onGo=${go} />`
        : html`
          ${back && html`<${Action} kind="danger" disabled=${busy} onClick=${goBack}>Roll back to ${back} …<//>`}
          ${weights.length === 1 && html`
            <${Action} kind="main" disabled=${busy} onClick=${promote}>Promote ${weights[0].target} …<//>`}`}
      </div>`}
    </header>
    ${release && html`<${UpdateRow} update=${release} />`}
    ${release && route.release && !route.release.ended && html`<${Release} release=${route.release} busy=${busy}
      note=${(paused) => change(paused ?? "goes on", noted(route, paused))} />`}
    <${Trouble} problem=${problem}>${problem && WHY[problem.open ? "open" : problem.code]}<//>
    <div class="wide"><table>
      <thead><tr><th>Rule</th><th>Users</th><th>Version</th></tr></thead>
      <tbody>
        ${cohorts.map(({ name, match, target }) => html`<tr key=${name}>
          <th scope="row">${name}</th><td>${match.attr} in ${match.in.join(", ")}</td><td>${target}</td></tr>`)}
        ${weights.map((one) => html`<tr key=${one.name}>
          <th scope="row">${one.name}</th>
          <td>${free
            ? html`<${Share} weight=${one} busy=${busy || !!sure} pick=${share(one)} />`
            : html`<progress max="100" value=${one.percent} aria-label=${`Share of ${one.target}`}></progress> ${one.percent} %`}
          </td>
          <td>${one.target}</td></tr>`)}
        <tr><th scope="row">default</th><td>${cohorts.length + weights.length ? "all others" : "all"}</td>
          <td>${rules.default}</td></tr>
      </tbody>
    </table></div>
    ${spaces && !release && html`<p class="dim">Spaces move with this route. To roll back both the route and the spaces, see${" "}
      <a href="#/happened">what happened</a>. To roll back only the route, use <code>lastgood route rollback ${service}</code>.</p>`}
  </section>`;
}

export function Routes() {
  const load = async (signal) => {
    const [keys, { updates }] = await Promise.all([get("v1/keys?prefix=route/", signal), loadUpdates(signal)]);
    return { routes: readRoutes(keys.entries), updates: updates.filter((one) => one.keys) };
  };
  const { value, problem, again } = useLoad(load, [], 5000);
  useEffect(() => follow((event) => (!event || /^(route|update)\./.test(event.type)) && again()), []);
  return html`<h1>Routes</h1>
    <${Waiting} value=${value} problem=${problem} />
    ${value?.routes.length === 0 && html`<p class="dim">
      No service has a route yet. Start with the version that currently serves all users:${" "}
      <code>lastgood route start shop v1</code>. Then${" "}
      <code>lastgood route start shop v2 --percent 10</code> routes some users to a new version.</p>`}
    ${value?.routes.map((one) => html`<${Route} key=${one.service} route=${one} again=${again}
      updates=${value.updates.filter(({ keys }) => one.current.key.startsWith(keys))} />`)}`;
}
