// The frame: views by the part of the address after #, who is signed in, and what can't wait on every page.
import { html, render, useEffect } from "./html.js";
import { leave, listen, open, session } from "./session.js";
import { store, useStore } from "./store.js";
import { many } from "./format.js";
import { Backups } from "./backups.js";
import { Cluster, consoleOf, health, others, useCluster } from "./cluster.js";
import { Happened } from "./happened.js";
import { Keys } from "./keys.js";
import { Routes } from "./routes.js";
import { Space } from "./space.js";
import { Spaces } from "./spaces.js";
import { Transfers } from "./transfers.js";
import { openUpdates, UpdateRow, Updates, useUpdates } from "./updates.js";

// One more view is one more row. A view gets `cluster`, `go`, the `name` after its path, and the members of the query;
// also `silent`, true while the node does not say how the cluster is, and `underWay`, the number of open updates.
const VIEWS = [
  { path: "happened", title: "What happened", view: Happened },
  { path: "spaces", title: "Spaces", view: Spaces, one: Space },
  { path: "routes", title: "Routes", view: Routes },
  { path: "updates", title: "Updates", view: Updates },
  { path: "keys", title: "Keys", view: Keys },
  { path: "backups", title: "Backups", view: Backups },
  { path: "transfers", title: "Transfers", view: Transfers },
  { path: "cluster", title: "Cluster", view: Cluster },
];
const URGENT = 3;

/** `#/spaces/lobby?at=3` as `{view, name, query}`. */
function place() {
  const [path = "", query = ""] = location.hash.replace(/^#\/?/, "").split("?");
  const [first, name] = path.split("/");
  const view = VIEWS.find((one) => one.path === first) ?? VIEWS[0];
  return { view, name: view.one && name ? plain(name) : null, query: Object.fromEntries(new URLSearchParams(query)) };
}

const address = store(place());
for (const moved of ["hashchange", "popstate"]) addEventListener(moved, () => address.set(place()));

function plain(name) {
  try {
    return decodeURIComponent(name);
  } catch {
    return name;
  }
}

/** `replace`: without a step in the browser's history. */
function go(path, query = {}, replace = false) {
  const search = new URLSearchParams(query).toString().replaceAll("%3A", ":");
  history[replace ? "replaceState" : "pushState"](null, "", `#/${path}${search && `?${search}`}`);
  address.set(place());
}

function SignIn({ why }) {
  const enter = (event) => {
    event.preventDefault();
    open(new FormData(event.currentTarget).get("token").trim());
  };
  return html`<main class="sign-in"><form onSubmit=${enter}>
    <h1>lastgood</h1>
    <label>Token <input name="token" type="password" required autofocus autocomplete="off" /></label>
    ${why && html`<p class="trouble" role="alert">${why}</p>`}
    <button class="main">Open</button>
    <p class="dim">The token is kept only in this tab. Viewing requires the <code>read</code> role, and rolling back requires${" "}
      <code>write</code>.</p>
  </form></main>`;
}

function Bar({ view, state, updates, live }) {
  const { name, role } = useStore(session);
  const skip = (event) => {
    event.preventDefault();
    document.querySelector("main").focus();
  };
  return html`<header class="bar">
    <a class="skip" href="#main" onClick=${skip}>Skip to content</a>
    <b>lastgood</b>
    <nav aria-label="Views">${VIEWS.map((one) => html`
      <a key=${one.path} href=${`#/${one.path}`} aria-current=${one === view ? "page" : undefined}>${one.title}
        ${one.view === Updates && updates > 0 && html` <span class="badge warn">${updates}</span>`}</a>`)}</nav>
    <span class="space"></span>
    ${state && html`<a class=${`badge ${state.kind}`} href="#/cluster">${state.text}</a>`}
    <span class=${live ? "live" : "live off"} role="status">${live ? "live" : "connecting"}</span>
    ${name && html`<span class="who dim">${name}, ${role}</span><button type="button" onClick=${leave}>Sign out</button>`}
  </header>`;
}

function Console() {
  const { view, name, query } = useStore(address);
  const { cluster, problem } = useCluster();
  const { updates } = useUpdates();
  const { fleet, live } = useStore(session);
  useEffect(() => {
    document.title = `${name ?? view.title} · lastgood`;
    document.querySelector("nav [aria-current]").scrollIntoView({ block: "nearest", inline: "center" });
  }, [name, view]);
  const waiting = openUpdates(updates ?? []);
  // A space shows its own updates, routes those that move them, and the view of updates all.
  const here = ({ spaces, keys }) =>
    view.view === Updates || (view.view === Routes && keys?.startsWith("route/")) || spaces.some(({ space }) => space === name);
  const urgent = waiting.filter((one) => !here(one));
  const state = problem ? { kind: "bad", text: "no response" } : cluster && health(cluster);
  return html`<${Bar} view=${view} state=${state} updates=${waiting.length} live=${live && !problem} />
    <main tabindex="-1">
      ${problem && html`<p class="trouble" role="alert">${problem.message}. This page may be out of date. Other nodes:${" "}
        ${others(cluster).map((one) => html`<a href=${consoleOf(one)}>${one.id}</a> `)}</p>`}
      ${!problem && state?.text === "no quorum" && view.view !== Happened && html`<p class="trouble" role="alert">
        The cluster has no quorum. This page shows this node's local state, which may be stale, and changes are not possible.</p>`}
      ${fleet && html`<p class="now warn">This is one cluster of a fleet. Only its own spaces are shown. Use the command line to access the whole fleet.</p>`}
      ${urgent.slice(0, URGENT).map((one) => html`<${UpdateRow} key=${one.id} update=${one} />`)}
      ${urgent.length > URGENT && html`<p><a href="#/updates">and ${many(urgent.length - URGENT, "more open update")}</a></p>`}
      <${name ? view.one : view.view} key=${`${view.path}/${name}`} ...${query} cluster=${cluster} go=${go} name=${name}
        silent=${!!problem} underWay=${waiting.length} />
    </main>`;
}

function App() {
  const { state, why } = useStore(session);
  if (state === "open") return html`<${Console} />`;
  return state === "asking" ? html`<${SignIn} why=${why} />` : html`<main><p class="dim">${why || "Opening …"}</p></main>`;
}

render(html`<${App} />`, document.body);
open();
listen();
