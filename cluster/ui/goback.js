// Going back to a moment: first what it would change, then the rollback itself.
import { html, useState } from "./html.js";
import { ask, get, spacePath } from "./session.js";
import { useLoad } from "./store.js";
import { many, size } from "./format.js";
import { changedRows } from "./database.js";
import { Cancel, Dialog, Moment, Outdated, Trouble, useChange } from "./parts.js";
import { RepairHint, Warnings } from "./warnings.js";

const FIELDS = 200, NAMED = 3;

const rollback = (space, ref, body, options) => {
  const to = ref.startsWith("lvc:") ? { lvc: Number(ref.slice(4)) } : { to: Number(ref) };
  return ask("POST", spacePath(space, "/rollback"), { body: { ...to, ...body }, ...options });
};

/** What a rollback to `ref` would change; for tokens that may go back. */
export const dryRun = (space, ref, signal) => rollback(space, ref, { dry_run: true }, { signal });

/** What differs from now as people know it, `{fields}` or `{rows}`; nothing where the space holds something else. */
async function changes(space, ref, signal) {
  const query = new URLSearchParams({ from: ref, limit: FIELDS });
  const ways = { fields: () => get(spacePath(space, `/state/diff?${query}`), signal), rows: () => changedRows(space, ref, signal) };
  for (const [name, look] of Object.entries(ways)) {
    try {
      return { [name]: await look() };
    } catch (problem) {
      if (signal.aborted) throw problem;
    }
  }
  return {};
}

/** The target that undoes a rollback: the snapshot that the rollback left. */
export const undoMoment = (snapshot) => ({ ref: `${snapshot}`, name: "the state before the rollback", isUndo: true });

/** `moment`: `{ref, name, at, lvc}`. `onDone(answer)` after the rollback. */
export function GoBack({ info, moment, onClose, onDone }) {
  const [begun, setBegun] = useState(info);
  const [written, setWritten] = useState(false);  // since this was opened: then what comes until the next press goes too
  const load = async (signal) => {
    const [dry, found] = await Promise.all([dryRun(info.name, moment.ref, signal), changes(info.name, moment.ref, signal)]);
    return { ...dry, ...found };
  };
  const dry = useLoad(load, [begun]);
  const [busy, problem, run] = useChange();
  const go = async (event) => {
    event.preventDefault();
    const reason = new FormData(event.currentTarget).get("reason").trim() || null;
    // Whoever else has gone back meanwhile made a new epoch: then this one is refused.
    const body = { if: { epoch: begun.epoch, ...(!written && { lvc: begun.lvc }) }, reason };
    const answer = await run(async (headers) => {
      try {
        return await rollback(info.name, moment.ref, body, { headers });
      } catch (refused) {
        if (written || refused.code !== "conflict") throw refused;
        const now = await get(spacePath(info.name));
        if (now.epoch !== begun.epoch) throw refused;
        setBegun(now);
        setWritten(true);
        return null;
      }
    });
    if (answer) onDone(answer);
  };
  return html`<${Dialog} title=${moment.isUndo ? `Undo the rollback of ${info.name}?` : `Roll back to ${moment.name}?`} onClose=${onClose}>
    <form onSubmit=${go}>
      ${moment.at && html`<p><b>${info.name}</b> will be restored to its state at <${Moment} at=${moment.at} />.</p>`}
      <${Trouble} problem=${dry.problem} />
      ${!dry.stale
        ? html`<${Changes} dry=${dry.value} info=${begun} /><${Warnings} report=${dry.value} />`
        : !dry.problem && html`<p class="dim">Loading preview …</p>`}
      <label>Reason <input name="reason" maxlength="1024" autocomplete="off" readonly=${problem?.open}
        placeholder="for the log and your colleagues" /></label>
      ${written && html`<${Outdated} />`}
      <${Trouble} problem=${problem}>${problem?.open && " The outcome is unknown. It is safe to retry: the rollback is applied at most once."}<//>
      <footer>
        <${Cancel} sent=${busy || problem?.open} onClose=${onClose} />
        <button class="danger" id="go" disabled=${dry.stale || busy}>
          ${busy ? "Rolling back …" : problem?.open ? "Retry" : moment.isUndo ? "Undo" : "Roll back"}</button>
      </footer>
    </form>
  <//>`;
}

/** How many fields or rows would change, and the first of them. */
function Counted({ fields, rows, pages_changed: pages }, info) {
  if (!fields && !rows) return html`Up to <b>${size(pages * info.page_size)}</b> would change.`;
  const [all, more, what, named] = fields
    ? [fields.changes.length, fields.more, "field", fields.changes.map(({ path }) => path || "/")]
    : [rows.tables.reduce((sum, [, changed]) => sum + changed, 0), rows.more, "row", rows.tables.map(([table]) => table)];
  const first = `${named.slice(0, NAMED).join(", ")}${named.length > NAMED ? ", …" : ""}`;
  return html`${more && "At least "}<b>${many(all, what)}</b> would change${first && `${fields ? ":" : " in"} ${first}`}.`;
}

const Changes = ({ dry, info }) => html`<ul class="facts" id="dry-run">
  <li>${Counted(dry, info)}</li>
  ${dry.undone > 0 && html`<li>${many(dry.undone, "later change")} would be undone.</li>`}
  ${dry.authors?.slice(0, NAMED).map((author) => html`<li>${many(author.count, "change")} by ${author.program ?? "others"}</li>`)}
  ${dry.undone > 0 && html`<${RepairHint} />`}
  <li>The current state is kept as a snapshot, so that you can undo the rollback.</li>
</ul>`;
