// The console's entry point: routing by URL fragment, sign-in, and the warnings that appear on every page.
import { html, render, useEffect } from "./html.js";
import { session, signIn, signOut } from "./session.js";
import { receiveEvents } from "./event-stream.js";
import { createStore, useStore } from "./store.js";
import { pluralize } from "./format.js";
import { Backups } from "./backups.js";
import { Cluster, clusterHealth, TryOtherNodes, useCluster } from "./cluster.js";
import { Activity } from "./activity.js";
import { useFeatures } from "./features.js";
import { Keys } from "./keys.js";
import { Routes } from "./routes.js";
import { Snapshots } from "./snapshots.js";
import { Space } from "./space.js";
import { Spaces } from "./spaces.js";
import { Transfers } from "./transfers.js";
import { filterOpen, UpdateRow, Updates, useUpdates } from "./updates.js";

// To add a view, add a row. `detailComponent` is used if a name follows the path, as in `#/spaces/lobby`.
//
// A component receives the query parameters, that `name`, `cluster`, `navigate`, `openUpdateCount`, and
// `isUnresponsive`, which is true while requests for the cluster's status fail.
const VIEWS = [
  { path: "happened", title: "What happened", component: Activity },
  { path: "spaces", title: "Spaces", component: Spaces, detailComponent: Space },
  { path: "snapshots", title: "Snapshots", component: Snapshots },
  { path: "routes", title: "Routes", component: Routes },
  { path: "updates", title: "Updates", component: Updates },
  { path: "keys", title: "Keys", component: Keys },
  { path: "backups", title: "Backups", component: Backups },
  { path: "transfers", title: "Transfers", component: Transfers },
  { path: "cluster", title: "Cluster", component: Cluster },
];
const UPDATE_BANNERS_MAX = 3;

/** Parses a fragment such as `#/spaces/lobby?at=3` into `{view, name, query}`. */
function parseLocation() {
  const [path = "", query = ""] = location.hash.replace(/^#\/?/, "").split("?");
  const [viewPath, name] = path.split("/");
  const view = VIEWS.find((candidate) => candidate.path === viewPath) ?? VIEWS[0];
  return { view, name: view.detailComponent && name ? decodeName(name) : null, query: Object.fromEntries(new URLSearchParams(query)) };
}

const currentLocation = createStore(parseLocation());
for (const eventName of ["hashchange", "popstate"]) addEventListener(eventName, () => currentLocation.set(parseLocation()));

function decodeName(name) {
  try {
    return decodeURIComponent(name);
  } catch {
    return name;
  }
}

/** Opens a view. With `replace`, no entry is added to the browser's history. */
function navigate(path, query = {}, replace = false) {
  const search = new URLSearchParams(query).toString().replaceAll("%3A", ":");
  history[replace ? "replaceState" : "pushState"](null, "", `#/${path}${search && `?${search}`}`);
  currentLocation.set(parseLocation());
}

function SignIn({ errorMessage }) {
  const submit = (event) => {
    event.preventDefault();
    signIn(new FormData(event.currentTarget).get("token").trim());
  };
  return html`<main class="sign-in"><form onSubmit=${submit}>
    <h1>lastgood</h1>
    <label>Token <input name="token" type="password" required autofocus autocomplete="off" /></label>
    ${errorMessage && html`<p class="trouble" role="alert">${errorMessage}</p>`}
    <button class="main">Open</button>
    <p class="dim">The token is kept only in this tab. Viewing requires the <code>read</code> role, and rolling back requires${" "}
      <code>write</code>.</p>
  </form></main>`;
}

function TopBar({ view, health, updates, openUpdateCount, live }) {
  const { name, role } = useStore(session);
  const features = useFeatures(updates);
  const tabs = VIEWS.filter((tab) => tab === view || !(tab.path in features) || features[tab.path]);
  const skipToContent = (event) => {
    event.preventDefault();
    document.querySelector("main").focus();
  };
  return html`<header class="bar">
    <a class="skip" href="#main" onClick=${skipToContent}>Skip to content</a>
    <b>lastgood</b>
    <nav aria-label="Views">${tabs.map((tab) => html`
      <a key=${tab.path} href=${`#/${tab.path}`} aria-current=${tab === view ? "page" : undefined}>${tab.title}
        ${tab.component === Updates && openUpdateCount > 0 && html` <span class="badge warn">${openUpdateCount}</span>`}</a>`)}</nav>
    <span class="space"></span>
    ${health && html`<a class=${`badge ${health.kind}`} href="#/cluster">${health.text}</a>`}
    <span class=${live ? "live" : "live off"} role="status">${live ? "live" : "connecting"}</span>
    ${name && html`<span class="who dim">${name}, ${role}</span><button type="button" onClick=${signOut}>Sign out</button>`}
  </header>`;
}

function Console() {
  const { view, name, query } = useStore(currentLocation);
  const { cluster, problem } = useCluster();
  const { updates } = useUpdates();
  const { fleet, live } = useStore(session);
  useEffect(() => {
    document.title = `${name ?? view.title} · lastgood`;
    document.querySelector("nav [aria-current]").scrollIntoView({ block: "nearest", inline: "center" });
  }, [name, view]);
  const pendingUpdates = filterOpen(updates ?? []);
  // An open update needs no banner if the current view already shows it.
  const isShownByView = ({ spaces, keys }) =>
    view.component === Updates
    || (view.component === Routes && keys?.startsWith("route/"))
    || spaces.some(({ space }) => space === name);
  const bannerUpdates = pendingUpdates.filter((update) => !isShownByView(update));
  const health = problem ? { kind: "bad", text: "no response" } : cluster && clusterHealth(cluster);
  return html`<${TopBar} view=${view} health=${health} updates=${updates} openUpdateCount=${pendingUpdates.length}
      live=${live && !problem} />
    <main tabindex="-1">
      ${problem && html`<p class="trouble" role="alert">${problem.message}. This page may be out of date.${" "}
        <${TryOtherNodes} cluster=${cluster} /></p>`}
      ${health?.outage && html`<p class="trouble" role="alert" id="outage"><b>${health.outage}</b>${" "}
        <${TryOtherNodes} cluster=${cluster} /> This page shows the node's local state, which may be stale, and cannot make changes.</p>`}
      ${fleet && html`<p class="now warn">
        This is one cluster of a fleet. Only its own spaces are shown. Use the command line to access the whole fleet.</p>`}
      ${bannerUpdates.slice(0, UPDATE_BANNERS_MAX).map((update) => html`<${UpdateRow} key=${update.id} update=${update} />`)}
      ${bannerUpdates.length > UPDATE_BANNERS_MAX && html`
        <p><a href="#/updates">and ${pluralize(bannerUpdates.length - UPDATE_BANNERS_MAX, "more open update")}</a></p>`}
      <${name ? view.detailComponent : view.component} key=${`${view.path}/${name}`} ...${query} cluster=${cluster}
        navigate=${navigate} name=${name} isUnresponsive=${!!problem} openUpdateCount=${pendingUpdates.length} />
    </main>`;
}

function App() {
  const { state, errorMessage } = useStore(session);
  if (state === "open") return html`<${Console} />`;
  if (state === "asking") return html`<${SignIn} errorMessage=${errorMessage} />`;
  return html`<main><p class="dim">${errorMessage || "Opening …"}</p></main>`;
}

render(html`<${App} />`, document.body);
signIn();
receiveEvents();
