// Taking back only what is bad, as `lastgood rollback` does it with --where, --only and --by: first what would change.
import { html, useEffect, useId, useRef, useState } from "./html.js";
import { clock } from "./store.js";
import { clockText, count, exactTime, many, timeText } from "./format.js";
import { Cancel, Dialog, Outdated, SpaceLinks, Trouble } from "./parts.js";
import { Fields } from "./state.js";
import { preview, useRollback } from "./takeback.js";
import { TakeBack } from "./undo.js";
import { Overwritten, RepairHint, Undone, Warnings } from "./warnings.js";

const SHOWN = 20, NAMED = 3;
const byName = new Intl.Collator("en", { numeric: true }).compare;

/** Why nothing has been chosen, or how much. */
function summary({ seen, changed, spaces, without = [] }, { where, only, to }) {
  const good = changed > 0 && !without.length && !to ? `; each has a good ${only ? "value" : "state"}` : "";
  const mended = new Set(spaces.map((one) => one.space));  // in some of these only a member stays
  const staying = without.filter((one) => !mended.has(one.split(": ")[0]));
  return `${count(changed + staying.length)} of ${many(seen, "space")} ${where ? "match" : "would change"}${where ? good : ""}.`;
}

/** The time that a dry run went back to, if it was a time. */
const timeOf = ({ to }) => /^\d{4}-/.test(to) ? to : null;

/** Where the restored values of a space come from. */
const origin = ({ versions, at, lvc }) =>
  versions ? `from ${versions} versions` : at ? `as of ${exactTime(at, clock.now())} (lvc:${lvc})` : `lvc:${lvc}`;

/** Warns that a field rollback may include valid values. */
function caveat({ only, where }, suggested) {
  if ((only || suggested) && !where) {
    return html`There is no condition, so undamaged values${only && ` of ${only}`} would be rolled back too.${" "}
      <code>lastgood repair</code> can correct only the damaged ones.
      ${suggested?.savedEarlier && " This version also saved before the examined period, so the restored values may be damaged too."}`;
  }
  return suggested?.baseline_saves > 0 && where === suggested.where
    && "The compared saves have this change too, so the condition may also match valid values.";
}

function DryRun({ found, asked, suggested }) {
  const { spaces } = found;
  return html`<div id="dry-run">
    <ul class="facts">
      ${spaces ? html`<li><b>${summary(found, asked)}</b></li>` : html`<${Undone} ...${found} />`}
      ${spaces && html`<${Overwritten} ...${found} />`}
      ${found.writes > 0 && html`<${RepairHint} />`}
      ${!found.changed && found.other_authors && html`<li>Other changes are by ${found.other_authors.slice(0, NAMED).join(", ")}${
        found.other_authors.length > NAMED && ", …"}.</li>`}
      ${timeOf(found) && html`<li>The moment is <time datetime=${found.to} title=${found.to}>${exactTime(found.to, clock.now())}</time>.</li>`}
    </ul>
    <${Warnings} report=${found}>${caveat(asked, suggested)}<//>
    ${spaces?.length > 0 && html`<ul class="mended">
      ${spaces.toSorted((a, b) => byName(a.space, b.space)).slice(0, SHOWN).map((one) => html`<li key=${one.space}>
        <${SpaceLinks} spaces=${[one]} /> <${Fields} ...${one} />${" "}
        <span class="dim whole">${origin(one)}</span></li>`)}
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

/** The result of a rollback, with a button that undoes it. */
function Result({ result, asked, previewed, onClose }) {
  const [isUndoing, setUndoing] = useState(false);
  if (isUndoing) {
    const spaces = result.changed + result.made + result.restored;
    const what = `${result.only ? `${result.only} of ` : ""}${many(spaces, "space")} rolled back`;
    return html`<${TakeBack} entry=${{ what, spaces, undo: result.undo, only: result.only }} onClose=${onClose} />`;
  }
  // The request named only the previewed spaces, so its response lacks those that the preview had skipped.
  const without = [...new Set([result, previewed].flatMap((report) => report.without ?? []))];
  return html`<${Dialog} title="Roll back" onClose=${onClose}>
    <p class="good" role="status" id="taken-back">${told(result, asked)}</p>
    <${Warnings} report=${{ incomplete: previewed.incomplete, notice: previewed.notice, ...result, without }} />
    <footer>
      ${result.undo && html`<button type="button" id="undo" onClick=${() => setUndoing(true)}>Undo …</button>`}
      <button type="button" autofocus onClick=${onClose}>Close</button>
    </footer>
  <//>`;
}

/**
 * Of the spaces below `prefix`, or of these `names`. `since`: the moment that is offered to go back to. `by`: whose changes are
 * to go, one of `authors`. `suggested`: a row of unusual changes, whose rollback is previewed immediately.
 */
export function TakeBackBad({ prefix = "", names, since = "", by = "", authors = [], suggested, onClose }) {
  const [where, setWhere] = useState(suggested?.where ?? "");
  const [picked, setPicked] = useState(null);
  const [dry, setDry] = useState(null);  // {asked, found}
  const [done, setDone] = useState(null);
  const { found, outdated, confirm, busy, problem, run } = useRollback(dry);
  const list = useId();
  const formElement = useRef(null);
  useEffect(() => {
    if (suggested) formElement.current.requestSubmit();
  }, []);
  const toGood = where.trim() && picked !== "time";
  const go = async (event) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    const text = (name) => form.get(name)?.trim() ?? "";
    if (dry) return setDone(await confirm(text("reason") || null));
    const only = form.get("only") === suggested?.path ? suggested.path : text("only");  // a field name may end with a space
    const members = {
      where: text("where"), only, changed_by: text("by"), to: toGood ? "" : timeText(text("to"), clock.now(), since),
    };
    const given = Object.fromEntries(Object.entries(members).filter(([, value]) => value));
    const asked = { ...(names ? { names } : { prefix: text("prefix") }), ...given };
    const first = await run(() => preview(asked));
    // `10m ago` would be a later moment at the press of the button.
    if (first) setDry({ asked: { ...asked, ...(timeOf(first) && { to: first.to }) }, found: first });
  };
  if (done) return html`<${Result} result=${done} asked=${dry.asked} previewed=${found} onClose=${onClose} />`;
  return html`<${Dialog} title=${dry?.asked.only ? `Roll back ${dry.asked.only}?` : "Roll back"} onClose=${onClose}>
    <form onSubmit=${go} ref=${formElement}>
      <details open=${!suggested}><summary hidden=${!suggested}>Options${where && html`: where <code>${where}</code>`}</summary>
      <fieldset disabled=${busy || (dry && problem?.open)} onInput=${() => setDry(null)}>
        ${names ? html`<p>Of the <b>${many(names.length, "space")}</b> that you searched for:</p>`
          : html`<label>Spaces whose names begin with <input name="prefix" defaultValue=${prefix} autocomplete="off" placeholder="all spaces" /></label>`}
        <label>Only spaces that match this condition <input name="where" value=${where} onInput=${({ currentTarget }) => setWhere(currentTarget.value)}
          autofocus autocomplete="off" spellcheck=${false} placeholder="gold < 0   or   players/*/gold < 0" /></label>
        <label>Only this field or table <input name="only" defaultValue=${suggested?.path} autocomplete="off" spellcheck=${false} placeholder="gold (other fields keep their current values)" /></label>
        <label>Only spaces that this program or token has changed since <input name="by" defaultValue=${by} list=${list} autocomplete="off" />
          <datalist id=${list}>${authors.map((one) => html`<option value=${one.program ?? one.by} />`)}</datalist></label>
        <div class="back" role="group" aria-label="Roll back to">
          <label><input type="radio" name="back" checked=${!!toGood} disabled=${!where.trim()} onChange=${() => setPicked("good")} />${" "}
            each to its own last good state</label>
          <label><input type="radio" name="back" checked=${!toGood} onChange=${() => setPicked("time")} /> all to${" "}
            <input name="to" defaultValue=${clockText(since, clock.now())} size="12" aria-label="Moment" autocomplete="off" placeholder="10:15"
              disabled=${!!toGood} required=${!toGood} /></label>
        </div>
      </fieldset></details>
      ${dry && html`<${DryRun} asked=${dry.asked} found=${found} suggested=${suggested} />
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
