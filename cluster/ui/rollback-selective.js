// The dialog for a selective rollback, like `lastgood rollback` with --where, --only and --by. It always shows a
// preview first. rollback-many.js describes the request `body` and the `report`.
import { html, useEffect, useId, useRef, useState } from "./html.js";
import { get, pinMoment } from "./session.js";
import { clock } from "./store.js";
import { formatCount, formatExactTime, formatOnly, formatTimeInput, pluralize } from "./format.js";
import { Dialog, SpaceLinks } from "./components.js";
import { ConfirmationControls, reasonOf, useConfirmation, withoutEffect } from "./confirmation.js";
import { FieldChanges } from "./state.js";
import { describeCounts, previewSelection, sendRollback } from "./rollback-many.js";
import { ReversalDialog } from "./undo.js";
import { Details, FullRollbackCosts, SelectiveRollbackCosts, SnapshotTime, Verdict, Warnings } from "./warnings.js";

const SPACES_SHOWN = 20;
const AUTHORS_SHOWN = 3;
// Each is offered once a refusal has named it, or a space was skipped for a reason that it overrides.
const OVERRIDES = {
  keep_new: "Keep the spaces that were created since",
  force: "Delete the newer spaces, even though that cannot be undone",
  or_before: "Use the nearest earlier state that is retained",
  across_migrations: "Restore values from before a migration as they are",
  shared_snapshot: "Use the snapshot that was taken of all spaces together",
  split_trades: "Undo only one side of trades, which may duplicate or lose items",
};
const OVERRIDE_BY_SKIP_CODE = {
  earlier_state_only: "or_before", thinned_out: "or_before", other_migrations: "across_migrations", split_trade: "split_trades",
};
const OPPOSITE_OVERRIDES = { keep_new: "force", force: "keep_new" };
const compareNames = new Intl.Collator("en", { numeric: true }).compare;

/** Says how many spaces match the condition or would change. */
function summarizePreview({ seen, changed, spaces, skipped = {} }, { where, only, to }) {
  const skippedNames = new Set(Object.keys(skipped));
  const allHaveGoodState = changed > 0 && !skippedNames.size && !to;
  const goodStateNote = allHaveGoodState ? `; each has a good ${only ? "value" : "state"}` : "";
  // A space appears in both lists if only a part of its state is skipped.
  const matchCount = changed + skippedNames.difference(new Set(spaces.map((change) => change.space))).size;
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
    return `There is no condition, so undamaged values${only ? ` of ${formatOnly(only)}` : ""} would be rolled back too.`;
  }
  return suggestion?.baseline_saves > 0 && where === suggestion.where
    && "The compared saves have this change too, so the condition may also match valid values.";
}

function Preview({ report, body, labelledCount, suggestion, children }) {
  const { spaces } = report;
  const caveatText = caveat(body, suggestion);
  return html`<div id="dry-run">
    <${Verdict} report=${report} changedBy=${body.changed_by} />
    ${labelledCount && html`<p>This covers only the ${pluralize(labelledCount, "space")} with that label.</p>`}
    <${SnapshotTime} ...${report} />
    ${targetTime(report) && html`<p class="dim">
      The moment is <time datetime=${report.to} title=${report.to}>${formatExactTime(report.to, clock.now())}</time>.</p>`}
    ${children}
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

function summarizeResult(result, { only, where }) {
  const { changed, made: createdSince, restored, spaces, without: skipped = [] } = result;
  const changedSpaces = pluralize(changed, "space");
  if (createdSince || restored) return `${describeCounts(result)}.`;
  if (!changed) {
    let reason = "the state already matches that moment";
    if (skipped.length) reason = "the matching spaces are listed below";
    else if (where) reason = "none of these spaces matches any more";
    return `Nothing was rolled back: ${reason}.`;
  }
  if (!spaces) return `${changedSpaces} rolled back.`;
  if (only) return `${formatOnly(only)} rolled back in ${changedSpaces}, no other field was touched.`;
  return `${changedSpaces} rolled back, no other was touched.`;
}

/** The count is omitted if the preview was outdated, or if spaces would also be deleted or restored. */
function confirmLabel(report, isOutdated) {
  const deletesOrRestores = report.made || report.restored;
  return isOutdated || deletesOrRestores ? "Roll back" : `Roll back in ${pluralize(report.changed, "space")}`;
}

/** Adds the `laterSaves` of `author` to the preview of a period: their `count` and the time of the `last`, or a `problem`. */
async function loadPreview(body, author, signal) {
  const preview = await previewSelection(body, signal);
  if (!body.until) return preview;
  const query = new URLSearchParams({ since: body.until, changed_by: author, prefix: body.prefix, limit: 1 });
  const laterSaves = await get(`v1/changes?${query}`, signal).then(({ authors }) => {
    const known = authors.filter(({ last, program, by }) => last && (program || by));
    return { count: known.reduce((sum, { count }) => sum + count, 0), last: known.map(({ last }) => last).sort().at(-1) };
  }, (problem) => ({ problem }));
  return { ...preview, laterSaves, effect: [preview.effect, laterSaves.count > 0] };
}

const LaterSaves = ({ author, count, last, problem, disabled, onExtend }) => (problem || count > 0) && html`
  <p class="warnings warning" id="later-saves">${problem ? `Cannot check whether ${author} has saved since: ${problem.message}` : html`
    <span>${author} has made ${pluralize(count, "change")} since the end of the period, the last at${" "}
      ${formatExactTime(last, clock.now())}. Damage from after the period is not rolled back.${" "}
      <button type="button" disabled=${disabled} onClick=${() => onExtend(last)}>Extend the period</button></span>`}</p>`;

/** Separates the last warnings of a report, which explain the counts in its `deadlines`, from the others. */
function splitWarnings({ warnings = [], deadlines = [] }) {
  const explained = deadlines.flatMap(({ existing, expired, overdue, purged }) => [existing, expired, overdue, purged]);
  const otherCount = warnings.length - explained.filter(Boolean).length;
  return [warnings.slice(0, otherCount), warnings.slice(otherCount)];
}

/** The result of a rollback, with a button that undoes it. */
function Result({ result, body, previewReport, onClose }) {
  const [isUndoing, setUndoing] = useState(false);
  if (isUndoing) {
    const spaces = result.changed + result.made + result.restored;
    const what = `${result.only ? `${formatOnly(result.only)} of ` : ""}${describeCounts(result)}`;
    return html`<${ReversalDialog} entry=${{ what, spaces, undo: result.undo, only: result.only }} onClose=${onClose} />`;
  }
  // The request named only the previewed spaces, so its response lacks those that the preview had skipped.
  const without = [...new Set([result, previewReport].flatMap((report) => report.without ?? []))];
  const skipped = { ...previewReport.skipped, ...result.skipped };
  const { incomplete, notice } = previewReport;
  const [resultWarnings] = splitWarnings(result);
  const [previewWarnings, deadlineWarnings] = splitWarnings(previewReport);
  const warnings = [...resultWarnings.length > 0 ? resultWarnings : previewWarnings, ...deadlineWarnings];
  return html`<${Dialog} title="Roll back" onClose=${onClose}>
    <p class="good" role="status" id="taken-back">${summarizeResult(result, body)}</p>
    <${SnapshotTime} ...${result} />
    <${Warnings} report=${{ incomplete, notice, ...result, warnings, without, skipped }} />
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
  const [firstPreview, setFirstPreview] = useState(null);
  const [result, setResult] = useState(null);
  const [extraFieldCount, setExtraFieldCount] = useState(0);
  const confirmation = useConfirmation(firstPreview, (signal) => loadPreview(firstPreview.body, by, signal), sendRollback);
  const { preview, isOutdated, busy, problem } = confirmation;
  const report = preview?.report;
  const isLocked = busy || confirmation.isOutcomeUnknown;
  const offeredOverrides = useRef(new Set()).current;
  const skipCodes = Object.keys(report?.skipped_counts ?? {});
  const namedOverrides = [...problem?.overrides ?? [], ...skipCodes.map((code) => OVERRIDE_BY_SKIP_CODE[code])];
  for (const name of Object.keys(OVERRIDES)) if (namedOverrides.includes(name)) offeredOverrides.add(name);
  const period = useRef(suggestion?.period);
  const pinnedMoments = useRef(new Map()).current;  // by the entered text, so that `10m ago` means the same in each preview
  const authorListId = useId();
  const formElement = useRef(null);
  const targetsLastGood = where.trim() && targetKind !== "time";
  const resolveTarget = async (text) => {
    if (text === formatTimeInput(since, clock.now())) return since;
    if (!pinnedMoments.has(text)) pinnedMoments.set(text, await withoutEffect(pinMoment(text)));
    return pinnedMoments.get(text);
  };
  const showPreview = async () => {
    const form = new FormData(formElement.current);
    const fieldText = (name) => form.get(name)?.trim() ?? "";
    setFirstPreview(null);
    setFirstPreview(await confirmation.run(async () => {
      const overrides = Object.fromEntries([...offeredOverrides].map((name) => [name, form.has(name)]));
      // A field name may end with a space.
      const paths = form.getAll("only").map((path) => (path === suggestion?.path ? path : path.trim())).filter(Boolean);
      const options = {
        where: fieldText("where"),
        only: paths.length > 1 ? paths : paths[0],
        changed_by: fieldText("by"),
        ...(targetsLastGood ? period.current : { to: await resolveTarget(fieldText("to")) }),
        ...overrides,
      };
      // Without a prefix, a label or an update selects its own spaces, as in `lastgood rollback`.
      const needsPrefix = fieldText("prefix") || !options.to || /(^|=)\d{4}-\d\d-\d\dT/.test(options.to);
      const scope = names ? { names } : needsPrefix && { prefix: fieldText("prefix"), ...(!fieldText("prefix") && { all: true }) };
      return loadPreview({ ...scope, ...Object.fromEntries(Object.entries(options).filter(([, value]) => value)) }, by);
    }));
  };
  useEffect(() => {
    if (suggestion) showPreview();
  }, []);
  const toggleOverride = (name) => {
    const opposite = formElement.current.elements[OPPOSITE_OVERRIDES[name]];
    if (opposite) opposite.checked = false;
    showPreview();
  };
  const extendPeriod = (until) => {
    period.current = { ...period.current, until };
    showPreview();
  };
  const submit = async (event) => {
    event.preventDefault();
    if (preview) setResult(await confirmation.confirm(reasonOf(event)));
    else showPreview();
  };
  if (result) return html`<${Result} result=${result} body=${preview.body} previewReport=${report} onClose=${onClose} />`;
  return html`<${Dialog} title=${preview?.body.only ? `Roll back ${formatOnly(preview.body.only)}?` : "Roll back"} onClose=${onClose}>
    <form onSubmit=${submit} ref=${formElement}>
      <details open=${!suggestion}><summary hidden=${!suggestion}>Options${where && html`: where <code>${where}</code>`}</summary>
      <fieldset disabled=${isLocked} onInput=${() => setFirstPreview(null)}>
        ${names ? html`<p>Of the <b>${pluralize(names.length, "space")}</b> that you searched for:</p>`
          : html`<label>Spaces whose names begin with <input name="prefix" defaultValue=${prefix} autocomplete="off"
            placeholder="all spaces, or those of the label" /></label>`}
        <label>Only spaces that match this condition <input name="where" value=${where}
          onInput=${({ currentTarget }) => setWhere(currentTarget.value)}
          autofocus autocomplete="off" spellcheck=${false} placeholder="gold < 0   or   players/*/gold < 0" /></label>
        <label>Only this field or table <input name="only" defaultValue=${suggestion?.path} autocomplete="off"
          spellcheck=${false} placeholder="gold (other fields keep their current values)" /></label>
        ${Array.from({ length: extraFieldCount }, () => html`
          <label>And this field or table <input name="only" autocomplete="off" spellcheck=${false} /></label>`)}
        <p><button type="button" id="add-field" onClick=${() => setExtraFieldCount(extraFieldCount + 1)}>Add a field</button></p>
        <label>Only spaces that this program or token has changed since <input name="by" defaultValue=${by}
          list=${authorListId} autocomplete="off" />
          <datalist id=${authorListId}>${authors.map((author) => html`
            <option value=${author.program ?? author.by} />`)}</datalist></label>
        <div class="back" role="group" aria-label="Roll back to">
          <label><input type="radio" name="back" checked=${!!targetsLastGood} disabled=${!where.trim()}
            onChange=${() => setTargetKind("good")} />${" "}
            each to its own last good state</label>
          <label><input type="radio" name="back" checked=${!targetsLastGood} onChange=${() => setTargetKind("time")} /> all to${" "}
            <input name="to" defaultValue=${formatTimeInput(since, clock.now())} size="22" aria-label="Moment"
              autocomplete="off" placeholder="10:15 or a label"
              disabled=${!!targetsLastGood} required=${!targetsLastGood} /></label>
        </div>
      </fieldset></details>
      ${preview && html`<${Preview} ...${preview} labelledCount=${firstPreview.labelledCount} suggestion=${suggestion}>
        <${LaterSaves} author=${by} ...${preview.laterSaves} disabled=${isLocked} onExtend=${extendPeriod} /><//>`}
      <${ConfirmationControls} confirmation=${confirmation} label=${report && confirmLabel(report, isOutdated)}
        hasEffect=${!!report && report.changed + report.made + report.restored > 0} onClose=${onClose}
        previewButton=${html`<button class="main" key="look" disabled=${busy}>${busy ? "Loading preview …" : "Show what would change"}</button>`}>
        ${[...offeredOverrides].map((name) => html`<div class="back" key=${name}><label>
          <input type="checkbox" name=${name} disabled=${isLocked} onChange=${() => toggleOverride(name)} /> ${OVERRIDES[name]}</label></div>`)}
      <//>
    </form>
  <//>`;
}
