// The dialogs that reverse an entry of the history: an update or a rollback.
import { html, useState } from "./html.js";
import { get, readPath } from "./session.js";
import { clock, useLoad } from "./store.js";
import { activityTitle, formatExactTime, pluralize } from "./format.js";
import { SpaceRollbackDialog, undoMoment } from "./rollback-space.js";
import { CancelButton, Dialog, ErrorMessage, Loading, OutdatedPreview, rollbackButtonLabel } from "./components.js";
import { previewReversal, useRollback } from "./rollback-many.js";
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
  const { report, isOutdated, confirm, busy, problem } = useRollback(preview.value);
  const [result, setResult] = useState(null);
  const submit = async (event) => {
    event.preventDefault();
    const reason = new FormData(event.currentTarget).get("reason").trim();
    setResult(await confirm(reason || (entry.undo ? null : "rolled back")));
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
          ? html`Only <b>${entry.only}</b> is restored to its value before that rollback. Other fields are kept.`
          : `Each changed space is restored to its state ${entry.undo ? "before that rollback"
            : `at ${formatExactTime(entry.began, clock.now())}`}.`}</li>
        <li>The current state of each space is kept as a snapshot, so that you can undo this.</li>
      <//>
      <label>Reason <input name="reason" autofocus maxlength="1024" autocomplete="off" readonly=${problem?.isOutcomeUnknown}
        placeholder="for the log and your colleagues" /></label>
      ${isOutdated && html`<${OutdatedPreview} />`}
      <${ErrorMessage} problem=${problem ?? preview.problem}>
        ${problem?.isOutcomeUnknown && ". The outcome is unknown. It is safe to retry: the rollback is applied at most once."}<//>
      <footer>
        <${CancelButton} wasSent=${busy || problem?.isOutcomeUnknown} onClose=${onClose} />
        <button class="danger" disabled=${busy || !preview.value}>
          ${rollbackButtonLabel(verb, busy, problem)}</button>
      </footer>
    </form>
  <//>`;
}

/** Undoes the rollback of one space. `snapshot` holds the state that the rollback replaced. */
export function UndoSpace({ space, uid, snapshot, onClose }) {
  const { value: info, problem } = useLoad((signal) => get(readPath({ name: space, uid }), signal), [space, uid]);
  const [result, setResult] = useState(null);
  if (info && !result) {
    return html`<${SpaceRollbackDialog} info=${info} moment=${undoMoment(snapshot)} onClose=${onClose} onDone=${setResult} />`;
  }
  return html`<${MessageDialog} title="Undo" onClose=${onClose}>
    <${Loading} value=${info} problem=${problem} />
    ${result && html`<p class="good" role="status" id="undone">The rollback of ${space} was undone.</p>`}
    <${Warnings} report=${result} />
  <//>`;
}
