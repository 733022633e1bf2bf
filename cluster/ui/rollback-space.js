// The dialog that previews and performs the rollback of one space.
import { html } from "./html.js";
import { get, readPath, request, spacePath } from "./session.js";
import { useLoad } from "./store.js";
import { formatDuration, formatPath, formatSize, pluralize } from "./format.js";
import { countChangedRows } from "./database.js";
import { Dialog, Moment, spaceLink, WriteButton } from "./components.js";
import { ConfirmationControls, reasonOf, useConfirmation, withoutEffect } from "./confirmation.js";
import { Details, DiscardedChanges, Warnings, describeAuthor } from "./warnings.js";

const FIELDS_MAX = 200;
const NAMES_SHOWN = 3;

/** `ref` is `lvc:N` or a snapshot ID. */
const postRollback = (space, ref, body, options) => {
  const target = ref.startsWith("lvc:") ? { lvc: Number(ref.slice(4)) } : { to: `snapshot:${ref}` };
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

async function loadPreview(space, ref, signal) {
  const info = await get(readPath(space), signal);
  const [report, differences] = await Promise.all([dryRun(space.name, ref, signal), loadDifferences(space, ref, signal)]);
  await get(readPath(space), signal);  // a dry run takes no uid, and may have described a later space of this name
  return { info, report: { ...report, ...differences }, effect: [info.epoch, info.lvc] };
}

/** Rolls `space`, which is `{name, uid}`, back to `moment` (see `findMoment`), and calls `onDone(response)`. */
export function SpaceRollbackDialog({ space, moment, onClose, onDone }) {
  const load = (signal) => withoutEffect(loadPreview(space, moment.ref, signal));
  const firstPreview = useLoad(load, []);
  // Even a final confirmation is refused after another rollback, or if the name was reused, because the epoch changes.
  const send = ({ info: { epoch, lvc } }, { reason, isFinal, headers }) =>
    postRollback(space.name, moment.ref, { if: { epoch, ...(!isFinal && { lvc }) }, reason }, { headers }).catch((problem) => {
      if (problem.code === "stale_epoch" || (problem.code === "conflict" && !isFinal)) return null;
      throw problem;
    });
  const confirmation = useConfirmation(firstPreview.value, load, send);
  const submit = async (event) => {
    event.preventDefault();
    const response = await confirmation.confirm(reasonOf(event));
    if (response) onDone(response);
  };
  return html`<${Dialog} title=${moment.isUndo ? `Undo the rollback of ${space.name}?` : `Roll back to ${moment.name}?`}
    onClose=${onClose}>
    <form onSubmit=${submit}>
      ${moment.at && html`<p><b>${space.name}</b> will be restored to its state at <${Moment} at=${moment.at} />.</p>`}
      ${confirmation.preview
        ? html`<${Preview} ...${confirmation.preview} isUndo=${moment.isUndo} />`
        : !firstPreview.problem && html`<p class="dim">Loading preview …</p>`}
      <${ConfirmationControls} confirmation=${confirmation} label=${moment.isUndo ? "Undo" : "Roll back"}
        previewProblem=${firstPreview.problem} onClose=${onClose} />
    </form>
  <//>`;
}

/** Reports the `response` to a rollback to `moment`. `onUndo` receives the moment that reverses it. */
export function SpaceRollbackResult({ space, moment, response, onUndo, onClose }) {
  const { undone, took_ms: tookMs, left_snapshot: replacedSnapshot } = response;
  const outcome = moment.isUndo ? `The rollback of ${space.name} was undone` : `${space.name} is back at ${moment.name}`;
  return html`<p class="good" role="status" id="done">
    ${outcome}${tookMs > 0 && ` (${formatDuration(tookMs)})`}.${undone > 0 && ` Discarded: ${pluralize(undone, "later change")}.`}${" "}
    The replaced state is <a href=${spaceLink(space.name, space.uid, replacedSnapshot)}>snapshot ${replacedSnapshot}</a>.${" "}
    ${!moment.isUndo && html`<${WriteButton} onClick=${() => onUndo(undoMoment(replacedSnapshot))}>Undo …<//> `}
    <button type="button" onClick=${onClose} aria-label="Close">×</button></p>
    <${Warnings} report=${response} />`;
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
  return html`<div id="dry-run">
    <p class="verdict">${summarizeDifferences(report, info)}
      <${DiscardedChanges} report=${{ writes: report.undone, authors: report.authors, at_most: report.at_most }} isUndo=${isUndo} /></p>
    <${Warnings} report=${report} />
    <${Details}>
      ${report.authors?.slice(0, NAMES_SHOWN).map((author) => html`
        <li>${describeAuthor(author, report.authors, (count) => pluralize(count, "change"))}</li>`)}
      <li>The current state is kept as a snapshot, so that you can undo the rollback.</li>
    <//>
  </div>`;
}
