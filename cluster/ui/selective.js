// Taking back only what is bad, as `lastgood rollback` does it with --where, --only and --by: first what would change.
import { html, useId, useState } from "./html.js";
import { clock } from "./store.js";
import { clockText, count, many, time, timeText } from "./format.js";
import { Cancel, Dialog, Outdated, SpaceLinks, Trouble } from "./parts.js";
import { Fields } from "./state.js";
import { preview, useRollback } from "./takeback.js";

const SHOWN = 20, NAMED = 3;
const byName = new Intl.Collator("en", { numeric: true }).compare;

/** The program of a writer: the SDK tells "lastgood (game-server 2.3.1, pid 812 on box)". */
const program = ({ client, address }) => `${client.replace(/^lastgood \((.*)\)$/, "$1")} (${address})`;

/** Why nothing has been chosen, or how much. */
function summary({ seen, changed, spaces, without = [] }, { where, only, to }) {
  const good = changed > 0 && !without.length && !to ? `; each has a good ${only ? "value" : "state"}` : "";
  const mended = new Set(spaces.map((one) => one.space));  // in some of these only a member stays
  const staying = without.filter((one) => !mended.has(one.split(":")[0]));
  return `${count(changed + staying.length)} of ${many(seen, "space")} ${where ? "match" : "would change"}${where ? good : ""}.`;
}

/** What a rollback of everything would do: it deletes what was made since, and undoes good changes too. */
export const Undone = ({ changed, writes, made, restored, deleted = [], notice }) => html`
  <li>${writes > 0
    ? html`<b>${many(writes, "change")}</b> since then would be undone, in ${many(changed, "space")}. That includes good changes.`
    : changed > 0 ? html`There have been no writes since then. <b>${many(changed, "space")}</b> would change.` : "No space that existed then has changed."}</li>
  ${made > 0 && html`<li><b>${many(made, "space")}</b> created since would be deleted: ${deleted.slice(0, NAMED).join(", ")}${
    made > NAMED && ", …"}</li>`}
  ${restored > 0 && html`<li>${many(restored, "space")} deleted since would be restored.</li>`}
  ${notice && html`<li class="warning">Note: ${notice}.</li>`}`;

/** The time that a dry run went back to, if it was a time. */
const timeOf = ({ to }) => /^\d{4}-/.test(to) ? to : null;

const Staying = ({ without }) => html`
  ${without.slice(0, NAMED).map((name) => html`<li class="warning">Not rolled back: ${name.includes(":") ? name : `${name}: it has no good state`}</li>`)}
  ${without.length > NAMED && html`<li class="warning">and ${count(without.length - NAMED)} more skipped</li>`}`;

function DryRun({ found, asked }) {
  const { spaces, without = [], writers = [] } = found;
  return html`<div id="dry-run">
    <ul class="facts">
      ${spaces ? html`<li><b>${summary(found, asked)}</b></li>` : html`<${Undone} ...${found} />`}
      ${spaces && found.writes > 0 && html`<li>${found.at_most && "At most "}<b>${many(found.writes, "change")}</b> would be
        overwritten, good or bad${found.authors?.some((one) => one.program) && `: ${found.authors.slice(0, NAMED).map(
          (one) => `${count(one.count)} by ${one.program ?? "others"}`).join(", ")}`}.</li>`}
      ${found.writes > 0 && html`<li>To keep the good changes, use <code>lastgood repair</code> instead.</li>`}
      ${!found.changed && found.other_authors && html`<li>Other changes are by ${found.other_authors.slice(0, NAMED).join(", ")}${
        found.other_authors.length > NAMED && ", …"}.</li>`}
      ${found.unknown_paths && html`<li class="warning">No state has a value to compare at ${found.unknown_paths.join(", ")}.</li>`}
      ${timeOf(found) && html`<li>The moment is <time datetime=${found.to} title=${found.to}>${time(found.to, clock.now())}</time>.</li>`}
      ${writers.length > 0 && html`<li class="warning">Still written to by ${writers.slice(0, NAMED).map(program).join("; ")}${
        writers.length > NAMED && "; …"}. Stop the faulty version first, or it will corrupt the data again.</li>`}
      <${Staying} without=${without} />
    </ul>
    ${spaces?.length > 0 && html`<ul class="mended">
      ${spaces.toSorted((a, b) => byName(a.space, b.space)).slice(0, SHOWN).map((one) => html`<li key=${one.space}>
        <${SpaceLinks} spaces=${[one]} /> <${Fields} ...${one} />${" "}
        ${one.at && html`<span class="dim">as of ${time(one.at, clock.now())}</span>`}</li>`)}
      ${found.changed > SHOWN && html`<li class="dim">and ${many(found.changed - SHOWN, "more space")}</li>`}
    </ul>`}
  </div>`;
}

const told = ({ changed, made, restored, spaces, without = [] }, { only, where }) =>
  made || restored ? `${many(changed, "space")} rolled back. Newer spaces deleted: ${count(made)}. Restored: ${count(restored)}.`
  : !changed ? `Nothing was rolled back: ${without.length ? "the matching spaces are listed below"
    : where ? "none of these spaces matches any more" : "the state already matches that moment"}.`
  : !spaces ? `${many(changed, "space")} rolled back.`
  : only ? `${only} rolled back in ${many(changed, "space")}, no other field was touched.`
  : `${many(changed, "space")} rolled back, no other was touched.`;

/**
 * Of the spaces below `prefix`, or of these `names`. `since`: the moment that is offered to go back to. `by`: whose changes are
 * to go, one of `authors`.
 */
export function TakeBackBad({ prefix = "", names, since = "", by = "", authors = [], onClose }) {
  const [where, setWhere] = useState("");
  const [picked, setPicked] = useState(null);
  const [dry, setDry] = useState(null);  // {asked, found}
  const [done, setDone] = useState(null);
  const { found, outdated, confirm, busy, problem, run } = useRollback(dry);
  const list = useId();
  const toGood = where.trim() && picked !== "time";
  const go = async (event) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    const text = (name) => form.get(name)?.trim() ?? "";
    if (dry) return setDone(await confirm(text("reason") || null));
    const members = {
      where: text("where"), only: text("only"), changed_by: text("by"), to: toGood ? "" : timeText(text("to"), clock.now(), since),
    };
    const given = Object.fromEntries(Object.entries(members).filter(([, value]) => value));
    const asked = { ...(names ? { names } : { prefix: text("prefix") }), ...given };
    const first = await run(() => preview(asked));
    // `10m ago` would be a later moment at the press of the button.
    if (first) setDry({ asked: { ...asked, ...(timeOf(first) && { to: first.to }) }, found: first });
  };
  if (done) {
    return html`<${Dialog} title="Roll back" onClose=${onClose}>
      <p class="good" role="status" id="taken-back">${told(done, dry.asked)}</p>
      <ul class="facts"><${Staying} without=${[...new Set([done, found].flatMap(({ without = [] }) => without))]} /></ul>
      ${done.undo && html`<p>You can undo this from <a href="#/happened" onClick=${onClose}>What happened</a>.</p>`}
      <footer><button type="button" onClick=${onClose}>Close</button></footer>
    <//>`;
  }
  return html`<${Dialog} title="Roll back" onClose=${onClose}>
    <form onSubmit=${go}>
      <fieldset disabled=${busy || (dry && problem?.open)} onInput=${() => setDry(null)}>
        ${names ? html`<p>Of the <b>${many(names.length, "space")}</b> that you searched for:</p>`
          : html`<label>Spaces whose names begin with <input name="prefix" defaultValue=${prefix} autocomplete="off" placeholder="all spaces" /></label>`}
        <label>Only spaces that match this condition <input name="where" value=${where} onInput=${({ currentTarget }) => setWhere(currentTarget.value)}
          autofocus autocomplete="off" spellcheck=${false} placeholder="gold < 0   or   players/*/gold < 0" /></label>
        <label>Only this field or table <input name="only" autocomplete="off" spellcheck=${false} placeholder="gold (other fields keep their current values)" /></label>
        <label>Only spaces that this program or token has changed since <input name="by" defaultValue=${by} list=${list} autocomplete="off" />
          <datalist id=${list}>${authors.map((one) => html`<option value=${one.program ?? one.by} />`)}</datalist></label>
        <div class="back" role="group" aria-label="Roll back to">
          <label><input type="radio" name="back" checked=${!!toGood} disabled=${!where.trim()} onChange=${() => setPicked("good")} />${" "}
            each to its own last good state</label>
          <label><input type="radio" name="back" checked=${!toGood} onChange=${() => setPicked("time")} /> all to${" "}
            <input name="to" defaultValue=${clockText(since, clock.now())} size="10" aria-label="Moment" autocomplete="off" placeholder="10:15"
              disabled=${!!toGood} required=${!toGood} /></label>
        </div>
      </fieldset>
      ${dry && html`<${DryRun} asked=${dry.asked} found=${found} />
        <label>Reason <input name="reason" maxlength="1024" autocomplete="off" readonly=${problem?.open} placeholder="for the log and your colleagues" /></label>`}
      ${outdated && html`<${Outdated} />`}
      <${Trouble} problem=${problem}>${dry && problem?.open && " The outcome is unknown. It is safe to retry: the rollback is applied at most once."}<//>
      <footer>
        <${Cancel} sent=${dry && (busy || problem?.open)} onClose=${onClose} />
        ${dry ? html`<button class="danger" id="go" key="go" disabled=${busy || !(found.changed || found.made || found.restored)}>
            ${busy ? "Rolling back …" : problem?.open ? "Retry"
              : outdated || found.made || found.restored ? "Roll back" : `Roll back in ${many(found.changed, "space")}`}</button>`
          : html`<button class="main" key="look" disabled=${busy}>${busy ? "Loading preview …" : "Show what would change"}</button>`}
      </footer>
    </form>
  <//>`;
}
