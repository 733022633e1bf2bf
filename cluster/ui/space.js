// One space as a time line: click a moment, see what was there, go back.
import { html, useEffect, useState } from "./html.js";
import { get, may, spacePath } from "./session.js";
import { clock, useLoad } from "./store.js";
import { count, duration, many, momentText, size } from "./format.js";
import { Content } from "./content.js";
import { GoBack, undoMoment } from "./goback.js";
import { lineage, LISTED, momentOf, rows, useHistory, versionAt, writesSince } from "./history.js";
import { List } from "./list.js";
import { Action, Moment, Trouble, Waiting } from "./parts.js";
import { TakeSnapshot } from "./snapshot.js";
import { Timeline } from "./timeline.js";
import { openUpdates, UpdateRow } from "./updates.js";
import { Warnings } from "./warnings.js";

const SPANS = [["1 min", 60e3], ["10 min", 600e3], ["1 h", 3600e3], ["1 d", 86400e3]];
const LEAST_MS = 1000;

/** `at`: what the address picks, as the API names moments. */
export function Space({ name, at, go }) {
  const { value, problem, closer, beside } = useHistory(name);
  const [asking, setAsking] = useState(null);
  const [done, setDone] = useState(null);
  const loaded = value !== null;
  const wanted = at?.startsWith("lvc:") ? Number(at.slice(4)) : null;
  useEffect(() => {
    if (loaded && wanted) beside(wanted);
  }, [name, wanted, loaded]);
  const near = loaded ? momentOf(at, value) : null;
  // What is older than the undo window is looked up by itself, and so is a time.
  const past = useLoad((signal) => loaded && at && !near ? pastMoment(value.info, at, signal) : null, [name, at, loaded && !near]);
  if (!loaded) {
    return html`<h1>${name}</h1>
      <${Waiting} problem=${problem} />
      ${problem && html`<p><a href="#/spaces">All spaces</a></p>`}`;
  }
  const { info } = value;
  const listed = rows(value);
  const picked = near ?? (at && past.value?.asked === at ? past.value : null);  // not the one that was picked before
  const gone = at && !picked && past.problem;
  const pick = (ref) => go(`spaces/${name}`, ref ? { at: ref } : {});
  const pickVersion = (lvc) => pick(lvc === undefined || lvc >= info.lvc ? null : `lvc:${Math.max(info.undo_from_lvc, lvc)}`);
  const step = (by) => pickVersion((picked?.lvc ?? info.lvc) + by);
  // Right after a rollback, its response is newer than `info`.
  const newest = done?.answer.epoch > info.epoch ? { ...info, epoch: done.answer.epoch, lvc: done.answer.lvc } : info;
  const back = (answer) => {
    setAsking(null);
    setDone({ answer, moment: asking });
    pick(null);
  };
  return html`
    <header class="title">
      <h1>${name}</h1>
      ${info.state !== "active" && html`<span class="badge warn">${info.state.replace("_", " ")}</span>`}
      <span class="dim">version ${info.lvc} · ${size(info.size)} · ${
        value.snapshots.length === LISTED && "the newest "}${many(value.snapshots.length, "snapshot")}</span>
      <span class="space"></span>
      <${TakeSnapshot} space=${name} />
    </header>
    <${Dirty} ...${value} />
    <${Trouble} problem=${problem} />
    ${openUpdates(value.updates).map((one) => html`<${UpdateRow} key=${one.id} update=${one} />`)}
    ${done && html`<${Done} info=${info} ...${done} onUndo=${() => setAsking(undoMoment(done.answer.left_snapshot))}
      onClose=${() => setDone(null)} />`}
    <${Line} value=${value} listed=${listed} picked=${picked} closer=${closer} step=${step}
      pick=${(atMs) => {
        const one = versionAt(value.known, atMs);
        if (one || atMs < Date.parse(value.earliest)) pickVersion(one?.lvc ?? info.undo_from_lvc);
        else pick(new Date(atMs).toISOString());
      }} />
    <div class="split">
      <${List} rows=${listed} picked=${picked} info=${info} />
      <div class="then">
        <header class="moment">
          <button type="button" aria-label="One version earlier" onClick=${() => step(-1)}
            disabled=${(picked?.lvc ?? info.lvc) <= info.undo_from_lvc}>‹</button>
          <button type="button" aria-label="One version later" onClick=${() => step(1)} disabled=${!picked}>›</button>
          ${picked
            ? html`<${Picked} moment=${picked} onNow=${() => pick(null)} onBack=${() => setAsking(picked)} />`
            : html`<h2>Now</h2><span class="dim">${gone?.other ? gone.message : gone ? "The selected moment is no longer retained."
              : "Select a moment on the timeline or in the list to compare it or roll back to it."}</span>`}
        </header>
        <${Content} key=${picked?.ref ?? "live"} space=${name} at=${picked?.ref ?? "live"} lvc=${info.lvc}
          length=${picked ? picked.bytes : info.size} />
      </div>
    </div>
    ${asking && html`<${GoBack} info=${newest} moment=${asking} onClose=${() => setAsking(null)} onDone=${back} />`}`;
}

/** The counters that make the next baseline due, beside their thresholds. */
function Dirty({ info, snapshots, turned }) {
  const { baseline, policy } = info;
  if (!baseline) return html`<p class="dim" id="dirty">No baseline yet: automatic snapshots begin after the first snapshot.</p>`;
  const percent = (share) => `${Math.round(100 * share)} %`;
  const kept = snapshots.find((one) => one.id === baseline);
  return html`<p class="dim" id="dirty">Since the baseline, snapshot ${baseline}:${" "}
    ${count(info.baseline_dirty_pages)} of ${many(info.pages, "page")} changed (${percent(info.dirty_ratio)})${
    kept && ` in ${many(writesSince(turned, info.lvc, kept.lvc), "version")}`}.${" "}
    The next is due at <span class="whole">${percent(policy.dirty_ratio)}</span> and at least ${many(policy.dirty_pages_min, "page")},${" "}
    or at ${many(policy.lvc_delta, "version")}.</p>`;
}

/** As `momentOf` has them, with what was `asked`. */
async function pastMoment({ name, created }, asked, signal) {
  const moment = momentText(asked, clock.now());
  const { lvc, at, size: bytes } = await get(spacePath(name, `/moment?${new URLSearchParams({ at: moment })}`), signal);
  // A time means the space that had the name then. The same version of this space is another state.
  if (!/^(lvc:|@|update:|\d+$)/.test(moment) && Date.parse(at ?? moment) < Date.parse(created)) {
    throw Object.assign(new Error("Another space had this name then."), { other: true });
  }
  return { asked, ref: `lvc:${lvc}`, lvc, at: at ?? (/^\d{4}-.*T/.test(asked) ? asked : null), name: `version ${lvc}`, bytes };
}

/** The time line with the stretch that it shows. */
function Line({ value: { info, known, turned }, listed, picked, closer, ...does }) {
  const [span, setSpan] = useState({});  // {ms} up to the end, {from, to}, or all
  // From the oldest moment that one can go back to, until now.
  const there = [...listed.filter((one) => one.ref), ...known.values()].filter((one) => one.at);
  const end = clock.now(), oldest = Math.min(end, ...there.map((one) => Date.parse(one.at)));
  const to = span.to ?? end, from = span.from ?? (span.ms ? end - span.ms : Math.min(oldest, end - LEAST_MS));
  const margin = (to - from) / 50;
  const zoom = (start, stop, ms) => {
    setSpan(ms ? { ms } : { from: start, to: stop });
    closer(start, stop);
  };
  const spans = SPANS.filter(([, ms]) => ms < end - oldest);
  const all = !span.ms && !span.from;
  return html`
    <div class="spans" role="group" aria-label="Time range">
      ${spans.map(([text, ms]) => html`
        <button key=${text} type="button" aria-pressed=${ms === span.ms}
          onClick=${() => zoom(end - ms, end, ms)}>${text}</button>`)}
      ${(spans.length > 0 || !all) && html`
        <button type="button" aria-pressed=${all} onClick=${() => setSpan({})}>all</button>`}
    </div>
    <${Timeline} from=${from - margin} to=${to + margin} known=${known} rows=${listed} lives=${lineage(turned, info.lvc)}
      picked=${picked} zoom=${zoom} ...${does} />`;
}

function Picked({ moment, onNow, onBack }) {
  return html`<h2>${moment.name}</h2>
    ${moment.at && html`<${Moment} at=${moment.at} />`}
    <span class="space"></span>
    ${!may("write") && html`<span class="dim">This token is read-only.</span>`}
    <button type="button" onClick=${onNow}>Now</button>
    <${Action} kind="main" id="go-back" onClick=${onBack}>Roll back to here …<//>`;
}

function Done({ info, answer, moment, onUndo, onClose }) {
  const took = answer.took_ms ? ` in ${duration(answer.took_ms)}` : "";
  return html`<p class="good" role="status" id="done">
    Back at ${moment.name}: ${many(answer.undone ?? answer.from_lvc - answer.to_lvc, "change")} undone${took}.${" "}
    The replaced state is${" "}
    <a href=${`#/spaces/${info.name}?at=${answer.left_snapshot}`}>snapshot ${answer.left_snapshot}</a>.${" "}
    ${!moment.isUndo && html`<${Action} onClick=${onUndo}>Undo …<//> `}
    <button type="button" onClick=${onClose} aria-label="Close">×</button></p>
    <${Warnings} report=${answer} />`;
}
