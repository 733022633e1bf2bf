// The dialog for a selective rollback, like `lastgood rollback` with --where, --only and --by. It always shows a
// preview first. rollback-many.js describes the request `body` and the `report`.
import { html, useEffect, useId, useRef, useState } from "./html.js";
import { clock } from "./store.js";
import { formatCount, formatExactTime, formatTimeInput, pluralize, resolveTimeInput } from "./format.js";
import { CancelButton, Dialog, ErrorMessage, OutdatedPreview, rollbackButtonLabel, SpaceLinks } from "./components.js";
import { FieldChanges } from "./state.js";
import { previewRollback, useRollback } from "./rollback-many.js";
import { ReversalDialog } from "./undo.js";
import { Details, FullRollbackCosts, SelectiveRollbackCosts, SnapshotTime, Verdict, Warnings } from "./warnings.js";

const SPACES_SHOWN = 20;
const AUTHORS_SHOWN = 3;
// Each is offered once a refusal, or the reason for a skipped space, has named its command-line option.
const OVERRIDES = {
  keep_new: "Keep the spaces that were created since",
  force: "Delete the newer spaces, even though that cannot be undone",
  or_before: "Use the nearest earlier state that is retained",
  across_migrations: "Restore values from before a migration as they are",
};
const compareNames = new Intl.Collator("en", { numeric: true }).compare;

/** Says how many spaces match the condition or would change. */
function summarizePreview({ seen, changed, spaces, without: skipped = [] }, { where, only, to }) {
  const allHaveGoodState = changed > 0 && !skipped.length && !to;
  const goodStateNote = allHaveGoodState ? `; each has a good ${only ? "value" : "state"}` : "";
  // A space appears in both lists if only a part of its state is skipped.
  const rolledBackNames = new Set(spaces.map((change) => change.space));
  const entirelySkipped = skipped.filter((description) => !rolledBackNames.has(description.split(": ")[0]));
  const matchCount = changed + entirelySkipped.length;
  return `${formatCount(matchCount)} of ${pluralize(seen, "space")} ${where ? "match" : "would change"}${where ? goodStateNote : ""}.`;
}

/** Returns the target of a dry run if it is a timestamp, and otherwise null. */
const targetTime = ({ to }) => /^\d{4}-/.test(to) ? to : null;

/** Where the restored values of a space come from. */
function describeOrigin({ versions, at, lvc }) {
  if (versions) return `from ${versions} versions`;
  return at ? `as of ${formatExactTime(at, clock.now())} (version:${lvc})` : `version:${lvc}`;
}

/** Warns that a field rollback may include valid values. */
function caveat({ only, where }, suggestion) {
  if ((only || suggestion) && !where) {
    return `There is no condition, so undamaged values${only ? ` of ${only}` : ""} would be rolled back too.`;
  }
  return suggestion?.baseline_saves > 0 && where === suggestion.where
    && "The compared saves have this change too, so the condition may also match valid values.";
}

function Preview({ report, body, suggestion }) {
  const { spaces } = report;
  const caveatText = caveat(body, suggestion);
  return html`<div id="dry-run">
    <${Verdict} report=${report} changedBy=${body.changed_by} />
    <${SnapshotTime} ...${report} />
    ${targetTime(report) && html`<p class="dim">
      The moment is <time datetime=${report.to} title=${report.to}>${formatExactTime(report.to, clock.now())}</time>.</p>`}
    <${Warnings} report=${report} />
    <${Details} isOpen=${spaces?.length === 0}>
      ${spaces && html`<li>${summarizePreview(report, body)}</li>`}
      <${spaces ? SelectiveRollbackCosts : FullRollbackCosts} ...${report} />
      ${caveatText && html`<li>${caveatText}</li>`}
      ${!report.changed && report.other_authors && html`
        <li>Other changes are by ${report.other_authors.slice(0, AUTHORS_SHOWN).join(", ")}${
        report.other_authors.length > AUTHORS_SHOWN && ", …"}.</li>`}
      ${body.until && html`<li>The period is ${formatExactTime(body.since, clock.now())} to${" "}
        ${formatExactTime(body.until, clock.now())}.</li>`}
    <//>
    ${spaces?.length > 0 && html`<ul class="mended">
      ${spaces.toSorted((a, b) => compareNames(a.space, b.space)).slice(0, SPACES_SHOWN).map((change) => html`<li key=${change.space}>
        <${SpaceLinks} spaces=${[change]} /> <${FieldChanges} ...${change} />${" "}
        <span class="dim whole">${describeOrigin(change)}</span></li>`)}
      ${report.changed > SPACES_SHOWN && html`<li class="dim">and ${pluralize(report.changed - SPACES_SHOWN, "more space")}</li>`}
    </ul>`}
  </div>`;
}

function summarizeResult({ changed, made: createdSince, restored, spaces, without: skipped = [] }, { only, where }) {
  const changedSpaces = pluralize(changed, "space");
  if (createdSince || restored) {
    return `${changedSpaces} rolled back. Newer spaces deleted: ${formatCount(createdSince)}. Restored: ${formatCount(restored)}.`;
  }
  if (!changed) {
    let reason = "the state already matches that moment";
    if (skipped.length) reason = "the matching spaces are listed below";
    else if (where) reason = "none of these spaces matches any more";
    return `Nothing was rolled back: ${reason}.`;
  }
  if (!spaces) return `${changedSpaces} rolled back.`;
  if (only) return `${only} rolled back in ${changedSpaces}, no other field was touched.`;
  return `${changedSpaces} rolled back, no other was touched.`;
}

/** The count is omitted if the preview was outdated, or if spaces would also be deleted or restored. */
function confirmLabel(report, isOutdated) {
  const deletesOrRestores = report.made || report.restored;
  return isOutdated || deletesOrRestores ? "Roll back" : `Roll back in ${pluralize(report.changed, "space")}`;
}

/** The result of a rollback, with a button that undoes it. */
function Result({ result, body, previewReport, onClose }) {
  const [isUndoing, setUndoing] = useState(false);
  if (isUndoing) {
    const spaces = result.changed + result.made + result.restored;
    const what = `${result.only ? `${result.only} of ` : ""}${pluralize(spaces, "space")} rolled back`;
    return html`<${ReversalDialog} entry=${{ what, spaces, undo: result.undo, only: result.only }} onClose=${onClose} />`;
  }
  // The request named only the previewed spaces, so its response lacks those that the preview had skipped.
  const skipped = [...new Set([result, previewReport].flatMap((report) => report.without ?? []))];
  const { incomplete, notice } = previewReport;
  const { warnings } = result.warnings?.length ? result : previewReport;
  return html`<${Dialog} title="Roll back" onClose=${onClose}>
    <p class="good" role="status" id="taken-back">${summarizeResult(result, body)}</p>
    <${SnapshotTime} ...${result} />
    <${Warnings} report=${{ incomplete, notice, ...result, warnings, without: skipped }} />
    <footer>
      ${result.undo && html`<button type="button" id="undo" onClick=${() => setUndoing(true)}>Undo …</button>`}
      <button type="button" autofocus onClick=${onClose}>Close</button>
    </footer>
  <//>`;
}

/**
 * Covers the spaces with `prefix`, or those in `names`. `since` and `by` are the initial target moment and author, and
 * `authors` are offered for completion. `suggestion` is a row of unusual changes, whose rollback is previewed
 * immediately and limited to its `period`.
 */
export function SelectiveRollbackDialog({ prefix = "", names, since = "", by = "", authors = [], suggestion, onClose }) {
  const [where, setWhere] = useState(suggestion?.where ?? "");
  const [targetKind, setTargetKind] = useState(null);
  const [preview, setPreview] = useState(null);  // {body, report}
  const [result, setResult] = useState(null);
  const { report, isOutdated, confirm, busy, problem, run } = useRollback(preview);
  const offeredOverrides = useRef(new Set()).current;
  const messages = [problem?.message, ...report?.without ?? []].join(" ");
  for (const name of Object.keys(OVERRIDES)) if (messages.includes(`--${name.replace("_", "-")}`)) offeredOverrides.add(name);
  const authorListId = useId();
  const formElement = useRef(null);
  useEffect(() => {
    if (suggestion) formElement.current.requestSubmit();
  }, []);
  const targetsLastGood = where.trim() && targetKind !== "time";
  const submit = async (event) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    const fieldText = (name) => form.get(name)?.trim() ?? "";
    if (preview) return setResult(await confirm(fieldText("reason") || null));
    const only = form.get("only") === suggestion?.path ? suggestion.path : fieldText("only");  // a field name may end with a space
    const options = {
      where: fieldText("where"),
      only,
      changed_by: fieldText("by"),
      to: targetsLastGood ? "" : resolveTimeInput(fieldText("to"), clock.now(), since),
      ...(targetsLastGood && suggestion?.period),
      ...Object.fromEntries([...offeredOverrides].map((name) => [name, form.has(name)])),
    };
    const nonEmptyOptions = Object.fromEntries(Object.entries(options).filter(([, value]) => value));
    const body = { ...(names ? { names } : { prefix: fieldText("prefix") }), ...nonEmptyOptions };
    const firstReport = await run(() => previewRollback(body));
    // A relative time such as `10m ago` is pinned, or it would mean a later moment when the user confirms.
    if (firstReport) setPreview({ body: { ...body, ...(targetTime(firstReport) && { to: firstReport.to }) }, report: firstReport });
  };
  if (result) return html`<${Result} result=${result} body=${preview.body} previewReport=${report} onClose=${onClose} />`;
  return html`<${Dialog} title=${preview?.body.only ? `Roll back ${preview.body.only}?` : "Roll back"} onClose=${onClose}>
    <form onSubmit=${submit} ref=${formElement}>
      <details open=${!suggestion}><summary hidden=${!suggestion}>Options${where && html`: where <code>${where}</code>`}</summary>
      <fieldset disabled=${busy || (preview && problem?.isOutcomeUnknown)} onInput=${() => setPreview(null)}>
        ${names ? html`<p>Of the <b>${pluralize(names.length, "space")}</b> that you searched for:</p>`
          : html`<label>Spaces whose names begin with <input name="prefix" defaultValue=${prefix} autocomplete="off"
            placeholder="all spaces" /></label>`}
        <label>Only spaces that match this condition <input name="where" value=${where}
          onInput=${({ currentTarget }) => setWhere(currentTarget.value)}
          autofocus autocomplete="off" spellcheck=${false} placeholder="gold < 0   or   players/*/gold < 0" /></label>
        <label>Only this field or table <input name="only" defaultValue=${suggestion?.path} autocomplete="off"
          spellcheck=${false} placeholder="gold (other fields keep their current values)" /></label>
        <label>Only spaces that this program or token has changed since <input name="by" defaultValue=${by}
          list=${authorListId} autocomplete="off" />
          <datalist id=${authorListId}>${authors.map((author) => html`
            <option value=${author.program ?? author.by} />`)}</datalist></label>
        <div class="back" role="group" aria-label="Roll back to">
          <label><input type="radio" name="back" checked=${!!targetsLastGood} disabled=${!where.trim()}
            onChange=${() => setTargetKind("good")} />${" "}
            each to its own last good state</label>
          <label><input type="radio" name="back" checked=${!targetsLastGood} onChange=${() => setTargetKind("time")} /> all to${" "}
            <input name="to" defaultValue=${formatTimeInput(since, clock.now())} size="14" aria-label="Moment"
              autocomplete="off" placeholder="10:15 or a label"
              disabled=${!!targetsLastGood} required=${!targetsLastGood} /></label>
        </div>
      </fieldset></details>
      ${preview && html`<${Preview} body=${preview.body} report=${report} suggestion=${suggestion} />
        <label>Reason <input name="reason" maxlength="1024" autocomplete="off" readonly=${problem?.isOutcomeUnknown}
          placeholder="for the log and your colleagues" /></label>`}
      ${isOutdated && html`<${OutdatedPreview} />`}
      <${ErrorMessage} problem=${problem}>
        ${preview && problem?.isOutcomeUnknown
          && ". The outcome is unknown. It is safe to retry: the rollback is applied at most once."}<//>
      ${[...offeredOverrides].map((name) => html`<div class="back" key=${name}><label>
        <input type="checkbox" name=${name} disabled=${busy || problem?.isOutcomeUnknown} onInput=${() => setPreview(null)} />${" "}
        ${OVERRIDES[name]}</label></div>`)}
      <footer>
        <${CancelButton} wasSent=${preview && (busy || problem?.isOutcomeUnknown)} onClose=${onClose} />
        ${preview ? html`<button class="danger" id="go" key="go"
          disabled=${busy || !(report.changed || report.made || report.restored)}>
            ${rollbackButtonLabel(confirmLabel(report, isOutdated), busy, problem)}</button>`
          : html`<button class="main" key="look" disabled=${busy}>${busy ? "Loading preview …" : "Show what would change"}</button>`}
      </footer>
    </form>
  <//>`;
}
