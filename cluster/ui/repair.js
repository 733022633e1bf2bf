// Undoes a repair like `lastgood repair NAME --undo`. The nodes do the work, one page of spaces per request.
import { html, useEffect, useState } from "./html.js";
import { request, session } from "./session.js";
import { formatCount, pluralize } from "./format.js";
import { Command, Dialog, ErrorMessage, SpaceLinks } from "./components.js";
import { isRepeatedClick, OutdatedPreview, useConfirmation } from "./confirmation.js";
import { FieldChanges } from "./state.js";

const EXAMPLES_SHOWN = 20;
const SKIPPED_SHOWN = 1000;
const EMPTY_REPORT = { seen: 0, total: 0, changed: 0, names: [], earlier: 0, skipped: [], examples: [], warnings: [], next: null };

/** In a page, `earlier` counts the spaces that were already undone, and `left` has the reason for each skipped space. */
const withPage = (report, page) => ({
  seen: report.seen + page.seen,
  total: page.total,
  changed: report.changed + page.changed.length,
  names: [...report.names, ...page.changed],
  earlier: report.earlier + page.earlier,
  skipped: [...report.skipped, ...Object.entries(page.left)],
  examples: [...report.examples, ...page.examples].slice(0, EXAMPLES_SHOWN),
  warnings: [...report.warnings, ...page.warnings],
  next: page.next,
});

const shellQuote = (text) => `'${text.replaceAll("'", "'\\''")}'`;

function UndoCommand({ name, add = [], ignore_deleted: ignoresDeleted }) {
  const options = [...add.map((path) => `--add ${shellQuote(path)}`), ignoresDeleted && "--ignore-deleted"].filter(Boolean);
  return html`<p>This command previews the undo; omit <code>--dry-run</code> to apply it:</p>
    <p><${Command} parts=${[`lastgood repair ${name}`, "--undo", ...options, "--dry-run"]} /></p>`;
}

async function addNextPage(name, options, { report, isPreview }, signal) {
  const body = { ...options, dry_run: isPreview, cursor: report.next };
  return withPage(report, await request("POST", `v1/repairs/${encodeURIComponent(name)}/undo`, { body, signal }));
}

const previewOf = (report) => ({ report, effect: [report.names, report.examples] });

async function reloadPreview(name, options, signal) {
  let report = EMPTY_REPORT;
  do report = await addNextPage(name, options, { report, isPreview: true }, signal);
  while (report.next);
  return previewOf(report);
}

/** Requests one page whenever `run` advances, until the last page or an error. Closing the dialog therefore stops it. */
function useUndoRun(name, options) {
  const [run, setRun] = useState({ isPreview: true, report: EMPTY_REPORT });
  const isBusy = !!run && !run.isComplete && !run.problem;
  useEffect(() => {
    if (!isBusy) return undefined;
    let isCurrent = true;
    addNextPage(name, options, run)
      .then((report) => ({ report, isComplete: !report.next, preview: run.isPreview && !report.next ? previewOf(report) : null }))
      .catch((problem) => ({ problem }))
      .then((outcome) => isCurrent && setRun({ ...run, ...outcome }));
    return () => { isCurrent = false; };
  }, [run]);
  return {
    ...run,
    isBusy,
    start: ({ isPreview }) => setRun({ isPreview, report: EMPTY_REPORT }),
    retry: () => setRun({ ...run, problem: null }),
    discard: () => setRun(null),
  };
}

function Report({ report: { total, changed, earlier: alreadyUndone, skipped, examples, warnings }, isPreview }) {
  let outcome = "The repair would be undone";
  let outcomeClass = "";
  if (!isPreview) {
    outcome = skipped.length && changed ? "Partly undone: the repair was undone" : "The repair was undone";
    outcomeClass = skipped.length ? "warning" : "good";
  }
  const unaffected = total - changed - alreadyUndone - skipped.length;
  return html`<div id=${isPreview ? "dry-run" : "undone"}>
    <p role="status" class=${outcomeClass}>
      <b>${outcome} in ${formatCount(changed)} of ${pluralize(total, "space")}.</b>
      ${alreadyUndone > 0 && ` It was already undone in ${pluralize(alreadyUndone, "space")}.`}
      ${unaffected > 0 && ` Deleted or with nothing to undo: ${pluralize(unaffected, "space")}.`}</p>
    ${skipped.length + warnings.length > 0 && html`<ul class="warnings">
      ${skipped.length > 0 && html`<li class="warning"><b>${pluralize(skipped.length, "space")} ${isPreview && "would be "}skipped:</b>
        <ul class="facts">
          ${skipped.slice(0, SKIPPED_SHOWN).map(([space, reason]) => html`<li>${space}: ${reason}</li>`)}
          ${skipped.length > SKIPPED_SHOWN && html`<li>and ${formatCount(skipped.length - SKIPPED_SHOWN)} more</li>`}
        </ul></li>`}
      ${warnings.length > 0 && html`<li class="warning"><b>${pluralize(warnings.length, "warning")}:</b>
        <ul class="facts">${warnings.map((warning) => html`<li>${warning}</li>`)}</ul></li>`}
    </ul>`}
    ${changed > 0 && html`<ul class="mended">
      ${examples.map((example) => html`
        <li key=${example.space}><${SpaceLinks} spaces=${[example]} /> <${FieldChanges} ...${example} /></li>`)}
      ${changed > examples.length && html`<li class="dim">and ${pluralize(changed - examples.length, "more space")}</li>`}
    </ul>`}
  </div>`;
}

function UndoInCluster({ name, onClose }) {
  const [options, setOptions] = useState({ add: [], ignore_deleted: false });
  const { isPreview = true, isComplete, isBusy, problem, start, retry, discard, ...run } = useUndoRun(name, options);
  const confirmation = useConfirmation(run.preview, (signal) => reloadPreview(name, options, signal), async () => {
    start({ isPreview: false });
    return true;
  });
  const report = confirmation.preview?.report ?? run.report;
  const updateOptions = ({ currentTarget: { elements } }) => {
    const add = elements.add.value.split(",").map((path) => path.trim()).filter(Boolean);
    setOptions({ add, ignore_deleted: elements.ignore_deleted.checked });
    discard();
  };
  const preview = (event) => {
    event.preventDefault();
    start({ isPreview: true });
  };
  const isUndoing = isBusy && !isPreview;
  const idleCloseLabel = isPreview ? "Cancel" : "Close";
  return html`<${Dialog} title=${`Undo the repair ${name}${isPreview ? "?" : ""}`} onClose=${onClose} isPersistent=${isUndoing}>
    <form onSubmit=${preview} onInput=${updateOptions}>
      <fieldset hidden=${!isPreview} disabled=${confirmation.busy}>
        <p>Only the repaired fields are restored. Later changes are kept.</p>
        <label><span>Counters, for which only the repair's delta is reversed (<code>--add</code>)</span>
          <input name="add" autocomplete="off" spellcheck=${false} placeholder="e.g. players/*/gold, xp" /></label>
        <div class="back"><label>
          <input type="checkbox" name="ignore_deleted" /> Ignore deleted spaces (<code>--ignore-deleted</code>)</label></div>
      </fieldset>
      ${isBusy && html`<p class="dim" role="status">${isPreview ? "Loading preview …" : "Undoing; keep this page open …"}
        ${report.seen > 0 && ` ${formatCount(report.seen)} of ${pluralize(report.total, "space")}`}</p>`}
      ${isComplete && html`<${Report} report=${report} isPreview=${isPreview} />`}
      ${problem && html`<p class="trouble" role="alert">${problem.message}</p>
        <p>${isPreview ? "The preview failed, and nothing was changed." : html`<b>The undo may be incomplete.</b> It is confirmed for ${
          pluralize(report.changed, "space")}. It is safe to retry: each space is undone at most once.`}</p>
        <${UndoCommand} name=${name} ...${options} />`}
      <footer>
        ${confirmation.isOutdated && html`<${OutdatedPreview} />`}
        <${ErrorMessage} problem=${confirmation.problem} />
        <button type="button" onClick=${onClose}>${isUndoing ? "Stop" : idleCloseLabel}</button>
        ${!report && html`<button class="main">Show what would change</button>`}
        ${problem && html`<button type="button" class="main" onClick=${retry}>Retry</button>`}
        ${isComplete && isPreview && html`<button type="button" class="danger" id="go" key="go" disabled=${!report.changed || confirmation.busy}
          onClick=${(event) => isRepeatedClick(event) || confirmation.confirm()}>
          ${confirmation.busy ? "Checking …" : `Undo in ${pluralize(report.changed, "space")}`}</button>`}
        ${isComplete && !isPreview && report.skipped.length > 0 && html`<button>Preview the rest</button>`}
      </footer>
    </form>
  <//>`;
}

const UndoInFleet = ({ name, onClose }) => html`<${Dialog} title=${`Undo the repair ${name}`} onClose=${onClose}>
  <p>A repair can span several clusters of the fleet, but the console reaches only its own.</p>
  <${UndoCommand} name=${name} />
  <footer><button type="button" onClick=${onClose}>Close</button></footer>
<//>`;

export const UndoRepair = (properties) => html`<${session.value.fleet ? UndoInFleet : UndoInCluster} ...${properties} />`;
