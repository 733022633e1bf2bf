// The dialogs that reverse an entry of the history: an update or a rollback.
import { html, useState } from "./html.js";
import { get, spacePath } from "./session.js";
import { clock, useLoad } from "./store.js";
import { activityTitle, exactTime, many } from "./format.js";
import { GoBack, undoMoment } from "./goback.js";
import { Cancel, Dialog, Outdated, Trouble, Waiting } from "./parts.js";
import { useRollback, wouldTakeBack } from "./takeback.js";
import { Overwritten, Undone, Warnings } from "./warnings.js";

const Message = ({ title, onClose, children }) => html`<${Dialog} title=${title} onClose=${onClose}>
  ${children}
  <footer><button type="button" onClick=${onClose}>Close</button></footer>
<//>`;

/** Restores all spaces of an update or a rollback, and its route, to their states before it. */
export function TakeBack({ entry, onClose }) {
  const verb = entry.undo ? "Undo" : "Roll back";
  const dry = useLoad((signal) => wouldTakeBack(entry, signal), [entry.update, entry.undo]);
  const { found: report, outdated, confirm, busy, problem } = useRollback(dry.value);
  const [result, setResult] = useState(null);
  const submit = async (event) => {
    event.preventDefault();
    const reason = new FormData(event.currentTarget).get("reason").trim();
    setResult(await confirm(reason || (entry.undo ? null : "rolled back")));
  };
  if (result) {
    return html`<${Message} title=${verb} onClose=${onClose}>
      <p class="good" role="status" id="undone">${entry.undo ? "Undone" : "Rolled back"} in ${
        many(result.changed + result.made + result.restored, "space")}.</p>
      <${Warnings} report=${result} />
    <//>`;
  }
  return html`<${Dialog} title=${`${verb} “${activityTitle(entry)}”?`} onClose=${onClose}>
    <form onSubmit=${submit}>
      <ul class="facts">
        <li>This covers <b>${many(entry.spaces, "space")}</b>. ${entry.only
          ? html`Only <b>${entry.only}</b> is restored to its value before that rollback. Other fields are kept.`
          : `Each changed space is restored to its state ${entry.undo ? "before that rollback" : `at ${exactTime(entry.began, clock.now())}`}.`}</li>
        ${report && html`<${entry.only ? Overwritten : Undone} ...${report} />`}
        ${entry.service && html`<li>All users are routed to the previous version of <b>${entry.service}</b>.</li>`}
        <li>The current state of each space is kept as a snapshot, so that you can undo this.</li>
      </ul>
      ${!report && !dry.problem && html`<p class="dim">Loading preview …</p>`}
      <${Warnings} report=${report} />
      <label>Reason <input name="reason" maxlength="1024" autocomplete="off" readonly=${problem?.open} placeholder="for the log and your colleagues" /></label>
      ${outdated && html`<${Outdated} />`}
      <${Trouble} problem=${problem ?? dry.problem}>${problem?.open && " The outcome is unknown. It is safe to retry: the rollback is applied at most once."}<//>
      <footer>
        <${Cancel} sent=${busy || problem?.open} onClose=${onClose} />
        <button class="danger" disabled=${busy || !dry.value}>
          ${busy ? "Rolling back …" : problem?.open ? "Retry" : verb}</button>
      </footer>
    </form>
  <//>`;
}

/** Undoes the rollback of one space. `back`: the snapshot that the rollback left. */
export function UndoSpace({ entry, space, back, onClose }) {
  const { value: info, problem } = useLoad((signal) => get(spacePath(space), signal), [space]);
  const [result, setResult] = useState(null);
  const isRecreated = info && Date.parse(info.created) > Date.parse(entry.at);  // its snapshots reuse the same IDs
  if (info && !isRecreated && !result) {
    return html`<${GoBack} info=${info} moment=${undoMoment(back)} onClose=${onClose} onDone=${setResult} />`;
  }
  return html`<${Message} title="Undo" onClose=${onClose}>
    <${Waiting} value=${info} problem=${problem} />
    ${isRecreated && html`<p class="trouble">This rollback cannot be undone, because ${space} has been deleted and created again.</p>`}
    ${result && html`<p class="good" role="status" id="undone">The rollback of ${space} was undone.</p>`}
    <${Warnings} report=${result} />
  <//>`;
}
