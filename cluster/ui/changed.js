// Which spaces were changed within some time, how often, by whom, and some of what differs: as `lastgood changed` tells it.
import { html, useState } from "./html.js";
import { get } from "./session.js";
import { clock, useLoad } from "./store.js";
import { clockText, count, exactTime, instantBefore, many, timeText } from "./format.js";
import { Band } from "./band.js";
import { Action, SpaceLinks, Waiting } from "./parts.js";
import { Programs, usePrograms } from "./programs.js";
import { TakeBackBad } from "./selective.js";
import { Fields } from "./state.js";
import { Unusual } from "./unusual.js";

const SHOWN = 20;
const ms = (at) => at ? Date.parse(at) : clock.now();

/** A deleted space has no page to link to. */
const Name = ({ one }) => html`${one.deleted ? one.space : html`<${SpaceLinks} spaces=${[one]} />`}${
  (one.deleted || one.restored) && html` <span class="dim">${one.deleted ? "deleted" : "restored"}</span>`}`;

const nameOf = (author) => author.program ?? author.by;

/** The instant before the first change of a program, which has one row for each of its tokens. Null if it is unknown. */
function beforeFirstChange(authors, name) {
  const times = authors.filter((author) => nameOf(author) === name).map(({ first }) => first);
  return times.length > 0 && times.every(Boolean) ? instantBefore(times.sort()[0]) : null;
}

const Author = ({ one, onExamine, onBack }) => html`<tr>
  <th scope="row">${one.program ?? "unknown"} ${one.by && html`<span class="dim">${one.by}</span>`}</th>
  <td class="number">${many(one.count, "change")}</td>
  <td class="half" data-label="first"><time>${one.first ? exactTime(one.first, clock.now()) : "?"}</time></td>
  <td class="half" data-label="last"><time>${one.last ? exactTime(one.last, clock.now()) : "?"}</time></td>
  <td class="grow"><${Name} one=${one.example} /> <${Fields} ...${one.example} /></td>
  <td class="whole">${nameOf(one) && html`<button type="button" onClick=${() => onExamine(nameOf(one))}>Find unusual changes</button>${" "}
    <${Action} onClick=${() => onBack(nameOf(one))}>Roll back …<//>`}</td>
</tr>`;

const Space = ({ one }) => html`<tr>
  <th scope="row"><${Name} one=${one} /></th>
  <td class="number">${many(one.count, "change")}</td>
  <td class="grow"><${Fields} ...${one} /></td>
</tr>`;

function Found({ since, until, prefix, onExamine, children }) {
  const [by, setBy] = useState(null);  // whose changes are to be taken back; "" for all
  const query = new URLSearchParams({ since, ...(until && { until }), prefix, limit: SHOWN });
  const { value, problem, again } = useLoad((signal) => get(`v1/changes?${query}`, signal), [`${query}`]);
  if (!value || problem) return html`<${Waiting} value=${value} problem=${problem} />`;
  const { authors, spaces, changed, seen, deleted } = value;
  const incomplete = Object.entries(value.incomplete ?? {});
  return html`
    ${incomplete.slice(0, SHOWN).map(([space, reason]) => html`
      <p class="trouble" key=${space}>The result for ${space} is incomplete: ${reason}</p>`)}
    ${incomplete.length > SHOWN && html`
      <p class="trouble">The result is also incomplete for at least ${many(incomplete.length - SHOWN, "more space")}.</p>`}
    <p><b>${many(value.count, "change")}</b> in ${count(changed)} of ${many(seen, "space")}${deleted > 0 && `, ${count(deleted)} of them deleted`}${" "}
      ${changed > 0 && html`<${Action} kind="main" onClick=${() => setBy("")}>Roll back …<//>`}</p>
    ${changed > 0 && html`
      <div class="wide"><table class="changed">
        <thead><tr><th>By</th><th class="number">Changes</th><th>First</th><th>Last</th><th>For example</th><th></th></tr></thead>
        <tbody>${authors.map((one) => html`<${Author} key=${`${one.program} ${one.by}`} one=${one}
          onExamine=${onExamine} onBack=${setBy} />`)}</tbody>
      </table></div>
      ${children}
      <div class="wide"><table class="changed">
        <thead><tr><th>Space</th><th class="number">Changes</th><th>Differences</th></tr></thead>
        <tbody>${spaces.slice(0, SHOWN).map((one, place) => html`<${Space} key=${`${place} ${one.space}`} one=${one} />`)}</tbody>
      </table></div>
      ${changed > SHOWN && html`<p class="dim">and ${many(changed - SHOWN, "more space")}</p>`}`}
    ${by !== null && html`<${TakeBackBad} prefix=${prefix} since=${beforeFirstChange(authors, by) ?? since} by=${by} authors=${authors} onClose=${() => {
      setBy(null);
      again();
    }} />`}`;
}

/**
 * `since`, `until` and `prefix` describe the search, and `by` names the program that is being examined. They are part of the
 * URL, which `show(part)` changes. `rows`: the entries of the history.
 */
export function Changed({ since = "", until = "", prefix = "", by = "", rows, show }) {
  const programs = usePrograms();
  const examine = (name) => show({ by: name });
  const first = programs.value?.programs.find(({ program }) => program === by)?.first;
  const unusual = by && (since || first) && html`<${Unusual} key=${by} by=${by} since=${since || instantBefore(first)} until=${until}
    prefix=${prefix} onClose=${() => examine("")} />`;
  const pick = (from, to) => show({
    since: new Date(Math.floor(from / 1000) * 1000).toISOString(),
    until: to < clock.now() - 1000 ? new Date(Math.ceil(to / 1000) * 1000).toISOString() : "",
  });
  const look = (event) => {
    event.preventDefault();
    const asked = Object.fromEntries(new FormData(event.currentTarget));
    const [from, to] = [[asked.since, since], [asked.until, until]].map(([text, was]) => timeText(text.trim(), clock.now(), was));
    show({ since: from, until: to, prefix: asked.prefix.trim() });
  };
  const field = (name, value, label, rest) => html`<label>${label} <input key=${`${name}${value}`} name=${name}
    defaultValue=${value} size="11" autocomplete="off" spellcheck=${false} ...${rest} /></label>`;
  return html`<section class="changes-then" aria-label="Changes">
    <${Band} rows=${rows} programs=${programs.value} since=${since && ms(since)} until=${since && ms(until)} pick=${pick} />
    <form class="buttons" onSubmit=${look}>
      <span class="dim">Drag to select the period of the incident, or enter it:</span>
      ${field("since", clockText(since, clock.now()), "from", { required: true, placeholder: "10:15" })}
      ${field("until", clockText(until, clock.now()), "to", { placeholder: "now" })}
      ${field("prefix", prefix, "name prefix", { placeholder: "all" })}
      <button>Show changes</button>
      ${since && html`<button type="button" onClick=${() => show({ since: "", until: "", prefix: "" })}>Close</button>`}
    </form>
    ${since
      ? html`<${Found} key=${`${since} ${until} ${prefix}`} since=${since} until=${until} prefix=${prefix} onExamine=${examine}>${unusual}<//>`
      : html`<${Programs} ...${programs} selected=${by} onSelect=${examine} />${unusual}`}
  </section>`;
}
