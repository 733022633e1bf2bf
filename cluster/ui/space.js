// The view of one space. The user selects a moment in its history, inspects the content, and can roll back to it.
import { html, useEffect, useRef, useState } from "./html.js";
import { get, hasRole, readPath } from "./session.js";
import { clock, useLoad } from "./store.js";
import { formatCount, formatSize, pluralize, resolveMoment } from "./format.js";
import { Content } from "./content.js";
import { SpaceRollbackDialog, SpaceRollbackResult } from "./rollback-space.js";
import { PAGE_LIMIT, useHistory } from "./history.js";
import { countWritesSince, findMoment, historyRows, survivalTest, versionAt } from "./history-model.js";
import { HistoryList } from "./history-list.js";
import { ErrorMessage, Loading, Moment, WriteButton, spaceLink } from "./components.js";
import { TakeSnapshot } from "./snapshot.js";
import { Timeline } from "./timeline.js";
import { filterOpen, UpdateRow } from "./updates.js";

const TIME_RANGES = [["1 min", 60e3], ["10 min", 600e3], ["1 h", 3600e3], ["1 d", 86400e3]];
const PERIOD_MIN_MS = 1000;

/** The value of `?at=` that selects a version, or null for the current one. */
const versionRef = (info, lvc) => lvc >= info.lvc ? null : `lvc:${lvc}`;

/**
 * `at` is the moment that the URL selects, in any form that the API accepts. The page stays with the space of the URL's
 * `uid`, or else with the one that it has shown first, because a later space has the same versions and snapshot IDs.
 */
export function Space({ name, uid, at, navigate }) {
  const { value: history, ...loading } = useHistory(name);
  const currentUid = history?.info.uid;
  const select = (ref, replace) => navigate(`spaces/${name}`, { ...(ref && { at: ref }), uid: currentUid }, replace);
  const shownUid = useRef(null);
  const isOtherSpace = currentUid && `${uid ?? shownUid.current ?? currentUid}` !== `${currentUid}`;
  if (!isOtherSpace) shownUid.current = currentUid;
  useEffect(() => {
    if (currentUid && at && !uid && !isOtherSpace) select(at, true);  // makes the URL safe to share
  }, [currentUid, uid, at]);
  if (!history) {
    return html`<h1>${name}</h1>
      <${Loading} problem=${loading.problem} />
      ${loading.problem && html`<p><a href="#/spaces">All spaces</a></p>`}`;
  }
  if (isOtherSpace) {
    return html`<h1>${name}</h1>
      <p class="trouble" role="alert">This page is for a space that was deleted or has another name. This name now belongs to another space.</p>
      <p><a href=${spaceLink(name, currentUid)}>Open the current ${name}</a>, created <${Moment} at=${history.info.created} /></p>`;
  }
  return html`<${SpaceView} key=${currentUid} history=${history} at=${at} select=${(ref) => select(ref)} ...${loading} />`;
}

function SpaceView({ history, problem, loadPeriod, loadAround, at, select }) {
  const { info } = history;
  const { name } = info;
  const [space] = useState({ name, uid: info.uid });  // always the same object, because loads depend on it
  const [rollbackTarget, setRollbackTarget] = useState(null);
  const [path, setPath] = useState("");  // of the field to show, which stays the same for all versions
  const [lastRollback, setLastRollback] = useState(null);
  const requestedLvc = at?.startsWith("lvc:") ? Number(at.slice(4)) : null;
  useEffect(() => {
    if (requestedLvc > info.undo_from_lvc) loadAround(requestedLvc);
  }, [requestedLvc]);
  const cachedMoment = findMoment(at, history);
  // The node resolves any moment that is not in the loaded history, such as a time or an archived version.
  const loadMoment = (signal) => at && !cachedMoment ? lookUpMoment(space, at, signal) : null;
  const lookup = useLoad(loadMoment, [at, !cachedMoment]);
  const rows = historyRows(history);
  const isLookupCurrent = at && lookup.value?.requested === at;  // `useLoad` keeps the previous value while it loads
  const selected = cachedMoment ?? (isLookupCurrent ? lookup.value : null);
  // While a selected version is loading, only the URL knows it.
  const [stepVersion, stepProblem] = useVersionSteps(history, at, at ? selected?.lvc ?? requestedLvc : info.lvc, select);
  const selectTime = (atMs) => {
    const version = versionAt(history.versions, atMs);
    if (version || atMs < Date.parse(history.earliest)) select(versionRef(info, version?.lvc ?? info.undo_from_lvc));
    else select(new Date(atMs).toISOString());
  };
  const finishRollback = (response) => {
    setRollbackTarget(null);
    setLastRollback({ response, moment: rollbackTarget });
    select(null);
  };
  return html`
    <header class="title">
      <h1>${name}</h1>
      ${info.state !== "active" && html`<span class="badge warn">${info.state.replace("_", " ")}</span>`}
      <span class="dim">version ${info.lvc} · ${formatSize(info.size)} · ${
        history.snapshots.length === PAGE_LIMIT && "the newest "}${pluralize(history.snapshots.length, "snapshot")}</span>
      <span class="space"></span>
      <${TakeSnapshot} space=${name} />
    </header>
    <${BaselineProgress} ...${history} />
    <${ErrorMessage} problem=${problem} />
    ${filterOpen(history.updates).map((update) => html`<${UpdateRow} key=${update.id} update=${update} />`)}
    ${lastRollback && html`<${SpaceRollbackResult} space=${space} ...${lastRollback} onUndo=${setRollbackTarget}
      onClose=${() => setLastRollback(null)} />`}
    <${ZoomableTimeline} history=${history} rows=${rows} selected=${selected} loadPeriod=${loadPeriod} onStep=${stepVersion}
      onPick=${selectTime} />
    <div class="split">
      <${HistoryList} rows=${rows} selected=${selected ?? (at && { ref: at })} info=${info} />
      <div class="then">
        <header class="moment">
          <button type="button" aria-label="One version earlier" onClick=${() => stepVersion(-1)}
            disabled=${(selected?.lvc ?? info.lvc) === 0}>‹</button>
          <button type="button" aria-label="One version later" onClick=${() => stepVersion(1)} disabled=${!at}>›</button>
          ${selected
            ? html`<${SelectedMoment} moment=${selected} onNow=${() => select(null)} onRollBack=${() => setRollbackTarget(selected)} />`
            : !at && html`<h2>Now</h2><span class="dim">Select a moment on the timeline or in the list to compare it or roll back to it.</span>`}
        </header>
        <${ErrorMessage} problem=${stepProblem} />
        ${at && !selected ? html`<${Loading} problem=${lookup.problem} />` : html`
          <${Content} key=${selected?.ref ?? "live"} space=${space} at=${selected?.ref ?? "live"} lvc=${info.lvc}
            length=${selected ? selected.bytes : info.size} path=${path} onPath=${setPath} />`}
      </div>
    </div>
    ${rollbackTarget && html`
      <${SpaceRollbackDialog} space=${space} moment=${rollbackTarget} onClose=${() => setRollbackTarget(null)}
        onDone=${finishRollback} />`}`;
}

/**
 * Returns `[step, problem]`. `step(delta)` selects the version that is `delta` away from `lvc` or, if that is not retained,
 * the nearest one in the same direction. `problem` explains why there is none.
 */
function useVersionSteps({ info, snapshots }, at, lvc, select) {
  const [failure, setFailure] = useState(null);
  const isSearching = useRef(false);
  const findRetained = (targetLvc) => get(readPath(info, `/moment?at=lvc:${targetLvc}`)).then(() => `lvc:${targetLvc}`, (problem) => {
    if (problem.code !== "outside_window") throw problem;
    // A node without an archive does not name the nearest versions, but still has the snapshots.
    const versions = [problem.beforeLvc, problem.afterLvc, info.undo_from_lvc].filter(Number.isInteger);
    const [nearest] = [...versions.map((known) => [known, `lvc:${known}`]), ...snapshots.map(({ lvc: known, id }) => [known, `${id}`])]
      .filter(([known]) => Math.sign(known - lvc) === Math.sign(targetLvc - lvc))
      .sort(([a], [b]) => Math.abs(a - targetLvc) - Math.abs(b - targetLvc));
    if (!nearest) throw problem;
    return nearest[1];
  });
  const step = async (delta) => {
    const targetLvc = Math.max(0, lvc + delta);
    if (lvc === null || targetLvc === lvc || isSearching.current) return;
    if (targetLvc >= info.undo_from_lvc) return select(versionRef(info, targetLvc));
    const startHash = location.hash;
    isSearching.current = true;
    const ref = await findRetained(targetLvc).catch((problem) => setFailure({ at, problem }));
    isSearching.current = false;
    if (ref && location.hash === startHash) select(ref);
  };
  return [step, failure && failure.at === at && failure.problem];
}

/** Shows the counters that trigger the next baseline snapshot, and their thresholds. */
function BaselineProgress({ info, snapshots, rollbacks }) {
  const { baseline, policy } = info;
  if (!baseline && policy.baseline !== "full") {
    return html`<details class="dim" id="dirty"><summary>No baseline yet</summary>
      <p>The counters that trigger automatic snapshots are inactive until the space
        has a snapshot, or its policy's <code>baseline</code> is <code>full</code>.</p></details>`;
  }
  const formatPercent = (ratio) => `${Math.round(100 * ratio)} %`;
  const baselineLvc = snapshots.find((snapshot) => snapshot.id === baseline)?.lvc;
  const dirtyPageCount = Math.min(info.baseline_dirty_pages, info.pages); // The space may have shrunk.
  const isRatioActive = info.pages >= policy.dirty_pages_min || info.baseline_dirty_pages >= policy.dirty_pages_min;
  return html`<details class="dim" id="dirty">
    <summary>${baseline ? `Baseline: snapshot ${baseline}, ${formatPercent(info.dirty_ratio)} changed since` : "No baseline yet"}</summary>
    <p>${formatCount(dirtyPageCount)} of ${pluralize(info.pages, "page")} changed${
    baselineLvc !== undefined && ` in ${pluralize(countWritesSince(rollbacks, info.lvc, baselineLvc), "version")}`}.${" "}
    The next baseline is due at <span class="whole">
      ${formatPercent(policy.dirty_ratio)}</span> and at least ${pluralize(policy.dirty_pages_min, "page")},${" "}
    or at ${pluralize(policy.lvc_delta, "version")}.${
    !isRatioActive && ` The dirty ratio is inactive, because the space has fewer than ${pluralize(policy.dirty_pages_min, "page")}.`}</p>
  </details>`;
}

/** Resolves a moment on the node. The result has the fields of `findMoment`, plus the `requested` text. */
async function lookUpMoment(space, requested, signal) {
  const moment = resolveMoment(requested, clock.now());
  const { lvc, at, size: bytes } = await get(readPath(space, `/moment?${new URLSearchParams({ at: moment })}`), signal);
  const requestedTime = /^\d{4}-.*T/.test(requested) ? requested : null;
  return { requested, ref: `lvc:${lvc}`, lvc, at: at ?? requestedTime, name: `version ${lvc}`, bytes };
}

/** The timeline, with buttons that select its time range. */
function ZoomableTimeline({ history: { info, versions, rollbacks }, rows, selected, loadPeriod, ...handlers }) {
  const [range, setRange] = useState({});  // {ms} for a period that ends now, {from, to}, or {} for everything
  // The full range starts at the oldest moment to which the space can be rolled back.
  const retainedMoments = [...rows.filter((item) => item.ref), ...versions.values()].filter((item) => item.at);
  const now = clock.now();
  const oldest = Math.min(now, ...retainedMoments.map((item) => Date.parse(item.at)));
  const to = range.to ?? now;
  const from = range.from ?? (range.ms ? now - range.ms : Math.min(oldest, now - PERIOD_MIN_MS));
  const margin = (to - from) / 50;
  const zoom = (start, stop, ms) => {
    setRange(ms ? { ms } : { from: start, to: stop });
    loadPeriod(start, stop);
  };
  const rangeChoices = TIME_RANGES.filter(([, ms]) => ms < now - oldest);
  const showsAll = !range.ms && !range.from;
  return html`
    <div class="spans" role="group" aria-label="Time range">
      ${rangeChoices.map(([label, ms]) => html`
        <button key=${label} type="button" aria-pressed=${ms === range.ms}
          onClick=${() => zoom(now - ms, now, ms)}>${label}</button>`)}
      ${(rangeChoices.length > 0 || !showsAll) && html`
        <button type="button" aria-pressed=${showsAll} onClick=${() => setRange({})}>all</button>`}
    </div>
    <${Timeline} from=${from - margin} to=${to + margin} versions=${versions} rows=${rows} survives=${survivalTest(rollbacks, info.lvc)}
      selected=${selected} onZoom=${zoom} ...${handlers} />`;
}

function SelectedMoment({ moment, onNow, onRollBack }) {
  return html`<h2>${moment.name}</h2>
    ${moment.at && html`<${Moment} at=${moment.at} />`}
    <span class="space"></span>
    ${!hasRole("write") && html`<span class="dim">This token is read-only.</span>`}
    <button type="button" onClick=${onNow}>Now</button>
    <${WriteButton} kind="main" id="go-back" onClick=${onRollBack}>Roll back to here …<//>`;
}
