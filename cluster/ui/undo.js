// The dialogs that reverse an entry of the history: an update or a rollback.
import { html, useState } from "./html.js";
import { clock, useLoad } from "./store.js";
import { activityTitle, formatExactTime, formatOnly, pluralize } from "./format.js";
import { SpaceRollbackDialog, undoMoment } from "./rollback-space.js";
import { Dialog } from "./components.js";
import { ConfirmationControls, reasonOf, useConfirmation } from "./confirmation.js";
import { previewReversal, previewRollback, sendRollback } from "./rollback-many.js";
import { Details, FullRollbackCosts, SelectiveRollbackCosts, Verdict, Warnings } from "./warnings.js";

const MessageDialog = ({ title, onClose, children }) => html`<${Dialog} title=${title} onClose=${onClose}>
  ${children}
  <footer><button type="button" onClick=${onClose}>Close</button></footer>
<//>`;

/** Restores all spaces of an update or a rollback, and its route, to their states before it. */
export function ReversalDialog({ entry, onClose }) {
  // Only the entry of a rollback has `undo`, which is the moment that reverses it.
  const verb = entry.undo ? "Undo" : "Roll back";
  const preview = useLoad((signal) => previewReversal(entry, signal), [entry.update, entry.undo]);
  const confirmation = useConfirmation(preview.value, (signal) => previewRollback(preview.value.body, signal), sendRollback);
  const report = confirmation.preview?.report;
  const [result, setResult] = useState(null);
  const submit = async (event) => {
    event.preventDefault();
    setResult(await confirmation.confirm(reasonOf(event) ?? (entry.undo ? null : "rolled back")));
  };
  if (result) {
    return html`<${MessageDialog} title=${verb} onClose=${onClose}>
      <p class="good" role="status" id="undone">${entry.undo ? "Undone" : "Rolled back"} in ${
        pluralize(result.changed + result.made + result.restored, "space")}.</p>
      <${Warnings} report=${result} />
    <//>`;
  }
  return html`<${Dialog} title=${`${verb} “${activityTitle(entry)}”?`} onClose=${onClose}>
    <form onSubmit=${submit}>
      ${report && html`<${Verdict} report=${report} isUndo=${!!entry.undo} />`}
      ${!report && !preview.problem && html`<p class="dim">Loading preview …</p>`}
      ${entry.service && html`<p>All users are routed to the previous program version of <b>${entry.service}</b>.</p>`}
      <${Warnings} report=${report} />
      <${Details}>
        ${report && html`<${entry.only ? SelectiveRollbackCosts : FullRollbackCosts} ...${report} />`}
        <li>This covers <b>${pluralize(entry.spaces, "space")}</b>. ${entry.only
          ? html`Only <b>${formatOnly(entry.only)}</b> is restored as it was before that rollback. Other fields are kept.`
          : `Each changed space is restored to its state ${entry.undo ? "before that rollback"
            : `at ${formatExactTime(entry.began, clock.now())}`}.`}</li>
        <li>The current state of each space is kept as a snapshot, so that you can undo this.</li>
      <//>
      <${ConfirmationControls} confirmation=${confirmation} label=${verb} previewProblem=${preview.problem} onClose=${onClose} />
    </form>
  <//>`;
}

/** Undoes the rollback of one space. `snapshot` holds the state that the rollback replaced. */
export function UndoSpace({ space, uid, snapshot, onClose }) {
  const [result, setResult] = useState(null);
  if (!result) {
    return html`<${SpaceRollbackDialog} space=${{ name: space, uid }} moment=${undoMoment(snapshot)} onClose=${onClose}
      onDone=${setResult} />`;
  }
  return html`<${MessageDialog} title="Undo" onClose=${onClose}>
    <p class="good" role="status" id="undone">The rollback of ${space} was undone.</p>
    <${Warnings} report=${result} />
  <//>`;
}
