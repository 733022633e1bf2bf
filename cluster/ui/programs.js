// The program versions that changed spaces during the last day. A deploy appears as a new row.
import { html, useState } from "./html.js";
import { get } from "./session.js";
import { clock, useLoad } from "./store.js";
import { formatAgo, formatExactTime, formatTime, pluralize } from "./format.js";
import { Loading } from "./components.js";

const REFRESH_MS = 30_000;
const PROGRAMS_SHOWN = 6;
const BAR_PERCENT_MIN = 1;
const CONSOLE_PROGRAM = "web console";  // hidden, because it only rolls back and the history lists those rollbacks

const load = async (signal) => ({ ...await get("v1/programs", signal), loadedMs: clock.now() });
export const usePrograms = () => useLoad(load, [], REFRESH_MS);

function ProgramRow({ activity, fromMs, toMs, isSelected, onSelect }) {
  const { program, first, last } = activity;
  const percent = (at) => (100 - BAR_PERCENT_MIN) * (Date.parse(at) - fromMs) / Math.max(1, toMs - fromMs);
  return html`<tr>
    <th scope="row"><span class="one">${program ?? "unknown"}</span></th>
    <td class="number">${pluralize(activity.count, "change")}</td>
    <td class="half" data-label="first"><time datetime=${first}>${formatExactTime(first, clock.now())}</time></td>
    <td class="half" data-label="last">
      <time datetime=${last} title=${formatExactTime(last, clock.now())}>${formatAgo(last, toMs)}</time></td>
    <td class="grow"><svg width="100%" height="10" aria-hidden="true">
      <rect class="writes" x=${`${percent(first)}%`} width=${`${percent(last) - percent(first) + BAR_PERCENT_MIN}%`}
        height="10" rx="2" /></svg></td>
    <td>${program && html`<button type="button" aria-pressed=${isSelected} onClick=${() => onSelect(program)}>
      Find unusual changes</button>`}</td>
  </tr>`;
}

/** `value` and `problem` come from `usePrograms`. `selected` names the program that is being examined. */
export function Programs({ value, problem, selected, onSelect }) {
  const [showsAll, setShowsAll] = useState(false);
  if (!value) return html`<${Loading} problem=${problem} />`;
  const programs = value.programs.filter(({ program }) => program !== CONSOLE_PROGRAM);
  if (!programs.length) return html`<p class="dim">No changes were recorded in the last 24 hours.</p>`;
  const fromMs = Math.min(...programs.map(({ first }) => Date.parse(first)));
  return html`<section id="programs" aria-label="Program versions">
    <header><h2>Program versions</h2><span class="dim">last 24 hours, newest first</span></header>
    <${Loading} value=${value} problem=${problem} />
    <table class="changed">
      <thead><tr><th>Program</th><th class="number">Changes</th><th>First change</th><th>Last change</th>
        <th>From ${formatTime(fromMs, clock.now())} until now</th><th></th></tr></thead>
      <tbody>${programs.slice(0, showsAll ? undefined : PROGRAMS_SHOWN).map((activity) => html`
        <${ProgramRow} key=${activity.program} activity=${activity} fromMs=${fromMs} toMs=${value.loadedMs}
          isSelected=${activity.program === selected} onSelect=${onSelect} />`)}</tbody>
    </table>
    ${!showsAll && programs.length > PROGRAMS_SHOWN && html`<p>
      <button type="button" onClick=${() => setShowsAll(true)}>
        Show ${pluralize(programs.length - PROGRAMS_SHOWN, "more program")}</button></p>`}
    ${value.more && html`<p class="warning">
      This list is incomplete because there are too many authors. Search a period to see all of them.</p>`}
  </section>`;
}
