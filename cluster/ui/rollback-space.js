// The dialog that previews and performs the rollback of one space.
import { html, useState } from "./html.js";
import { get, readPath, request, spacePath } from "./session.js";
import { useLoad } from "./store.js";
import { formatPath, formatSize, pluralize } from "./format.js";
import { countChangedRows } from "./database.js";
import { CancelButton, Dialog, ErrorMessage, Moment, OutdatedPreview, rollbackButtonLabel, useMutation } from "./components.js";
import { Details, DiscardedChanges, Warnings, describeAuthor } from "./warnings.js";

const FIELDS_MAX = 200;
const NAMES_SHOWN = 3;

/** `ref` is `lvc:N` or a snapshot ID. */
const postRollback = (space, ref, body, options) => {
  const target = ref.startsWith("lvc:") ? { lvc: Number(ref.slice(4)) } : { to: Number(ref) };
  return request("POST", spacePath(space, "/rollback"), { body: { ...target, ...body }, ...options });
};

/** Returns what a rollback to `ref` would change. It requires the write role. */
export const dryRun = (space, ref, signal) => postRollback(space, ref, { dry_run: true }, { signal });

/** Returns the changes since `ref`: `{fields}` for a saved state, `{rows}` for a database, and otherwise `{}`. */
async function loadDifferences(space, ref, signal) {
  const query = new URLSearchParams({ from: ref, limit: FIELDS_MAX });
  const loaders = { fields: () => get(readPath(space, `/state/diff?${
    query}`), signal), rows: () => countChangedRows(space, ref, signal) };
  for (const [kind, load] of Object.entries(loaders)) {
    try {
      return { [kind]: await load() };
    } catch (problem) {
      if (signal.aborted) throw problem;
    }
  }
  return {};
}

/** The target that undoes a rollback: the snapshot that the rollback left. */
export const undoMoment = (snapshot) => ({ ref: `${snapshot}`, name: "the state before the rollback", isUndo: true });

/**
 * Rolls the space described by `info` back to `moment` (see `findMoment`), and calls `onDone(response)`.
 *
 * If writes arrived after the preview, the first confirmation only refreshes it. The next one also rolls back any
 * further writes, so that a busy writer cannot prevent the rollback.
 */
export function SpaceRollbackDialog({ info, moment, onClose, onDone }) {
  const [previewedInfo, setPreviewedInfo] = useState(info);
  const [wasOutdated, setWasOutdated] = useState(false);
  const load = async (signal) => {
    const [report, differences] = await Promise.all([
      dryRun(info.name, moment.ref, signal),
      loadDifferences(info, moment.ref, signal),
    ]);
    await get(readPath(info), signal);  // a dry run takes no uid, and may have described a later space of this name
    return { ...report, ...differences };
  };
  const preview = useLoad(load, [previewedInfo]);
  const [busy, problem, run] = useMutation();
  const submit = async (event) => {
    event.preventDefault();
    const reason = new FormData(event.currentTarget).get("reason").trim() || null;
    // The epoch condition rejects this rollback if another one has happened since the preview, or the name was reused.
    const body = { if: { epoch: previewedInfo.epoch, ...(!wasOutdated && { lvc: previewedInfo.lvc }) }, reason };
    const response = await run(async (headers) => {
      try {
        return await postRollback(info.name, moment.ref, body, { headers });
      } catch (error) {
        if (wasOutdated || error.code !== "conflict") throw error;
        const currentInfo = await get(readPath(info));
        if (currentInfo.epoch !== previewedInfo.epoch) throw error;
        setPreviewedInfo(currentInfo);
        setWasOutdated(true);
        return null;
      }
    });
    if (response) onDone(response);
  };
  const buttonLabel = rollbackButtonLabel(moment.isUndo ? "Undo" : "Roll back", busy, problem);
  return html`<${Dialog} title=${moment.isUndo ? `Undo the rollback of ${info.name}?` : `Roll back to ${moment.name}?`}
    onClose=${onClose}>
    <form onSubmit=${submit}>
      ${moment.at && html`<p><b>${info.name}</b> will be restored to its state at <${Moment} at=${moment.at} />.</p>`}
      <${ErrorMessage} problem=${preview.problem} />
      ${!preview.isStale
        ? html`<${Preview} report=${preview.value} info=${previewedInfo} isUndo=${moment.isUndo} />`
        : !preview.problem && html`<p class="dim">Loading preview …</p>`}
      <label>Reason <input name="reason" maxlength="1024" autocomplete="off" readonly=${problem?.isOutcomeUnknown}
        placeholder="for the log and your colleagues" /></label>
      ${wasOutdated && html`<${OutdatedPreview} />`}
      <${ErrorMessage} problem=${problem}>
        ${problem?.isOutcomeUnknown && ". The outcome is unknown. It is safe to retry: the rollback is applied at most once."}<//>
      <footer>
        <${CancelButton} wasSent=${busy || problem?.isOutcomeUnknown} onClose=${onClose} />
        <button class="danger" id="go" disabled=${preview.isStale || busy}>${buttonLabel}</button>
      </footer>
    </form>
  <//>`;
}

/** Says how many fields or rows would change, and names the first few fields or tables. */
function summarizeDifferences({ fields, rows, pages_changed: pages }, info) {
  if (!fields && !rows) return html`Up to <b>${formatSize(pages * info.page_size)}</b> would change.`;
  const { more } = fields || rows;
  const amount = fields
    ? pluralize(fields.changes.length, "field")
    : pluralize(rows.tables.reduce((sum, [, rowCount]) => sum + rowCount, 0), "row");
  const names = fields ? fields.changes.map(({ path }) => formatPath(path)) : rows.tables.map(([table]) => table);
  const firstNames = `${names.slice(0, NAMES_SHOWN).join(", ")}${names.length > NAMES_SHOWN ? " and others" : ""}`;
  return html`${more && "At least "}<b>${amount}</b> would change${firstNames && `${fields ? ":" : " in"} ${firstNames}`}.`;
}

function Preview({ report, info, isUndo }) {
  const isUpperBound = report.advice?.includes("at most");  // this dry run has no field `at_most`
  return html`<div id="dry-run">
    <p class="verdict">${summarizeDifferences(report, info)}
      <${DiscardedChanges} report=${{ writes: report.undone, authors: report.authors, at_most: isUpperBound }} isUndo=${isUndo} /></p>
    <${Warnings} report=${report} />
    <${Details}>
      ${report.authors?.slice(0, NAMES_SHOWN).map((author) => html`
        <li>${describeAuthor(author, report.authors, (count) => pluralize(count, "change"))}</li>`)}
      <li>The current state is kept as a snapshot, so that you can undo the rollback.</li>
    <//>
  </div>`;
}
