// The search for changes in a period, like `lastgood changed`. It lists spaces, authors and example differences.
import { html, useEffect, useState } from "./html.js";
import { get, pinMoment } from "./session.js";
import { clock, useLoad } from "./store.js";
import { formatCount, formatExactTime, formatTimeInput, instantBefore, pluralize } from "./format.js";
import { ChangesChart } from "./changes-chart.js";
import { Loading, SpaceLinks, WriteButton } from "./components.js";
import { Programs, usePrograms } from "./programs.js";
import { SelectiveRollbackDialog } from "./rollback-selective.js";
import { FieldChanges } from "./state.js";
import { UnusualChanges } from "./unusual.js";
import { Warnings } from "./warnings.js";

const SPACES_SHOWN = 20;
const toMsOrNow = (at) => at ? Date.parse(at) : clock.now();

/** A deleted or expired space has no page to link to. */
const SpaceName = ({ summary }) => html`${summary.deleted || summary.expired ? html`<span class="one">${summary.space}</span>` : html`<${SpaceLinks} spaces=${[summary]} />`}${
  ["deleted", "expired", "restored"].map((fate) => summary[fate] && html` <span class="dim">${fate}</span>`)}`;

const authorName = (author) => author.program ?? author.by;

/** The instant before the first change of a program, which has one row for each of its tokens. Null if it is unknown. */
function beforeFirstChange(authors, name) {
  const times = authors.filter((author) => authorName(author) === name).map(({ first }) => first);
  return times.length > 0 && times.every(Boolean) ? instantBefore(times.sort()[0]) : null;
}

const AuthorRow = ({ author, bound, onExamine, onRollBack }) => html`<tr>
  <th scope="row"><span class="one">${author.program ?? "unknown"} ${author.by && html`<span class="dim">${author.by}</span>`}</span></th>
  <td class="number">${authorName(author) && bound}${pluralize(author.count, "change")}</td>
  <td class="half" data-label="first"><time>${author.first ? formatExactTime(author.first, clock.now()) : "?"}</time></td>
  <td class="half" data-label="last"><time>${author.last ? formatExactTime(author.last, clock.now()) : "?"}</time></td>
  <td class="grow"><${SpaceName} summary=${author.example} /> <${FieldChanges} ...${author.example} /></td>
  <td class="whole">${authorName(author) && html`
    <button type="button" onClick=${() => onExamine(authorName(author))}>Find unusual changes</button>${" "}
    <${WriteButton} onClick=${() => onRollBack(authorName(author))}>Roll back …<//>`}</td>
</tr>`;

const SpaceRow = ({ summary }) => html`<tr>
  <th scope="row"><${SpaceName} summary=${summary} /></th>
  <td class="number">${pluralize(summary.count, "change")}</td>
  <td class="grow"><${FieldChanges} ...${summary} /></td>
</tr>`;

function SearchResults({ since, until, prefix, onExamine, children }) {
  const [rollbackAuthor, setRollbackAuthor] = useState(null);  // null: the dialog is closed; "": all authors
  const query = new URLSearchParams({ since, ...(until && { until }), prefix, limit: SPACES_SHOWN });
  const { value, problem, reload } = useLoad((signal) => get(`v1/changes?${query}`, signal), [`${query}`]);
  if (!value || problem) return html`<${Loading} value=${value} problem=${problem} />`;
  const { authors, spaces, changed, seen, deleted } = value;
  const incomplete = Object.entries(value.incomplete ?? {});
  const attributedCount = authors.filter(authorName).reduce((sum, { count }) => sum + count, 0);
  const bound = value.approximate ? "about " : (incomplete.length > 0 || value.notice) && "at least ";
  const authorBound = bound || (attributedCount < value.count && "at least ");
  const closeDialog = () => {
    setRollbackAuthor(null);
    reload();
  };
  return html`
    ${incomplete.slice(0, SPACES_SHOWN).map(([space, reason]) => html`
      <p class="trouble" key=${space}>The result for ${space} is incomplete: ${reason}</p>`)}
    ${incomplete.length > SPACES_SHOWN && html`
      <p class="trouble">The result is also incomplete for at least ${pluralize(incomplete.length - SPACES_SHOWN, "more space")}.</p>`}
    ${value.notice && html`<p class="trouble">${value.notice}</p>`}
    <${Warnings} report=${{ warnings: value.warnings }} />
    <p><b>${bound}${pluralize(value.count, "change")}</b> in ${formatCount(changed)} of ${pluralize(seen, "space")}
      ${deleted > 0 && `, ${formatCount(deleted)} of them deleted`}${" "}
      ${changed > 0 && html`<${WriteButton} kind="main" onClick=${() => setRollbackAuthor("")}>Roll back …<//>`}</p>
    ${changed > 0 && html`
      <div class="wide"><table class="changed">
        <thead><tr><th>By</th><th class="number">Changes</th><th>First</th><th>Last</th><th>For example</th><th></th></tr></thead>
        <tbody>${authors.map((author) => html`<${AuthorRow} key=${`${author.program} ${author.by}`} author=${author} bound=${authorBound}
          onExamine=${onExamine} onRollBack=${setRollbackAuthor} />`)}</tbody>
      </table></div>
      ${children}
      <div class="wide"><table class="changed">
        <thead><tr><th>Space</th><th class="number">Changes</th><th>Differences</th></tr></thead>
        <tbody>${spaces.slice(0, SPACES_SHOWN).map((summary, index) => html`
          <${SpaceRow} key=${`${index} ${summary.space}`} summary=${summary} />`)}</tbody>
      </table></div>
      ${changed > SPACES_SHOWN && html`<p class="dim">and ${pluralize(changed - SPACES_SHOWN, "more space")}</p>`}`}
    ${rollbackAuthor !== null && html`
      <${SelectiveRollbackDialog} prefix=${prefix} since=${beforeFirstChange(authors, rollbackAuthor) ?? since}
        by=${rollbackAuthor} authors=${authors} onClose=${closeDialog} />`}`;
}

/**
 * Replaces times such as `14:05` and `10m ago` in the URL with timestamps, so that the period does not move. Returns
 * `{isPinned, problem}`. Any other text is left for the node to reject.
 */
function usePinnedPeriod(since, until, updateQuery) {
  const pin = (signal) => Promise.all([since, until].map(async (text) => (await pinMoment(text, signal)).replace(`${text}=`, "")));
  const { value, problem, isStale } = useLoad(pin, [since, until]);
  const isPinned = !isStale && value[0] === since && value[1] === until;
  useEffect(() => {
    if (!isStale && !isPinned) updateQuery({ since: value[0], until: value[1] }, true);
  }, [value]);
  return { isPinned, problem };
}

/**
 * `since`, `until` and `prefix` describe the search, and `by` names the program that is being examined. They are part
 * of the URL, which `updateQuery` changes. `entries` are the history entries to mark on the chart.
 */
export function ChangeSearch({ since = "", until = "", prefix = "", by = "", entries, updateQuery }) {
  const programs = usePrograms();
  const { isPinned, problem } = usePinnedPeriod(since, until, updateQuery);
  const examine = (name) => updateQuery({ by: name });
  const firstChangeAt = programs.value?.programs.find(({ program }) => program === by)?.first;
  const unusualChanges = by && (since || firstChangeAt) && html`
    <${UnusualChanges} key=${by} by=${by} since=${since || instantBefore(firstChangeAt)} until=${until}
      prefix=${prefix} onClose=${() => examine("")} />`;
  const selectPeriod = (from, to) => updateQuery({
    since: new Date(Math.floor(from / 1000) * 1000).toISOString(),
    until: to < clock.now() - 1000 ? new Date(Math.ceil(to / 1000) * 1000).toISOString() : "",
  });
  const submit = (event) => {
    event.preventDefault();
    const form = Object.fromEntries(new FormData(event.currentTarget));
    const unlessEdited = (moment, text) => text === formatTimeInput(moment, clock.now()) ? moment : text;
    updateQuery({ since: unlessEdited(since, form.since.trim()), until: unlessEdited(until, form.until.trim()), prefix: form.prefix.trim() });
  };
  const renderInput = (name, value, label, attributes) => html`<label>${label} <input key=${`${name}${value}`} name=${name}
    defaultValue=${value} size=${Math.min(40, Math.max(11, value.length))} autocomplete="off" spellcheck=${false} ...${attributes} /></label>`;
  return html`<section class="changes-then" aria-label="Changes">
    <${ChangesChart} entries=${entries} programs=${programs.value} since=${since && toMsOrNow(since)}
      until=${since && toMsOrNow(until)} onSelect=${selectPeriod} />
    <form class="buttons" onSubmit=${submit}>
      <span class="dim">Drag to select the period of the incident, or enter it:</span>
      ${renderInput("since", formatTimeInput(since, clock.now()), "from", { required: true, placeholder: "10:15" })}
      ${renderInput("until", formatTimeInput(until, clock.now()), "to", { placeholder: "now" })}
      ${renderInput("prefix", prefix, "name prefix", { placeholder: "all" })}
      <button>Show changes</button>
      ${since && html`<button type="button" onClick=${() => updateQuery({ since: "", until: "", prefix: "" })}>Close</button>`}
    </form>
    ${since && !isPinned && html`<${Loading} problem=${problem} />`}
    ${since
      ? isPinned && html`<${SearchResults} key=${`${since} ${until} ${prefix}`} since=${since} until=${until} prefix=${prefix}
        onExamine=${examine}>${unusualChanges}<//>`
      : html`<${Programs} ...${programs} selected=${by} onSelect=${examine} />${unusualChanges}`}
  </section>`;
}
