// Compares the saves of a program version with those of its predecessor, like `lastgood changed --fields`.
import { html, useEffect, useRef, useState } from "./html.js";
import { get } from "./session.js";
import { useLoad } from "./store.js";
import { formatCount, pluralize } from "./format.js";
import { Command, ErrorMessage, SpaceLinks, WriteButton } from "./components.js";
import { SelectiveRollbackDialog } from "./rollback-selective.js";

const Example = ({ space, uid, lvc, before, after }) => html`
  <${SpaceLinks} spaces=${[{ space, uid, back: `lvc:${lvc}` }]} />
    <span class="fields">${before}${before && after && " → "}<b>${after}</b></span>`;

const shellQuote = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** The same command that `lastgood changed --fields` suggests. */
function RepairSuggestion({ comparison: { by, before, last, deleted }, prefix }) {
  const name = `fix-${before.slice(0, 19).replace(/[-:]/g, "").replace("T", "-")}`;
  const options = [prefix ? `--prefix ${shellQuote(prefix)}` : "--all", `--since ${before}`, last && `--until ${last}`,
    deleted === 0 && "--ignore-deleted", "--exact-steps", "--run 'python3 fix.py'", "--dry-run"];
  return html`<p>A repair keeps all valid changes. Write <code>fix.py</code> as <code>lastgood repair --help</code>${" "}
      describes, and preview it:</p>
    <p><${Command} parts=${[`lastgood repair ${name}`, ...options.filter(Boolean)]} /></p>
    <p class="dim">For more speed, list all fields that it reads from the steps in <code>--step-fields</code>.</p>
    ${deleted > 0 && html`<p class="dim"><code>--ignore-deleted</code> is omitted, because ${by} may have deleted${" "}
      ${pluralize(deleted, "space")} by mistake. The repair lists deleted spaces. Restore them, or add the option if they${" "}
      were closed normally.</p>`}`;
}

function FieldTable({ comparison, onPreview }) {
  const hasBaseline = comparison.baseline !== "none";
  const hasUnusual = comparison.unusual.length > 0;
  const rows = hasUnusual ? comparison.unusual : comparison.changed;
  const baseline = comparison.baseline_programs.length === 1 ? comparison.baseline_programs[0] : "others";
  if (!rows.length) return comparison.sampled > 0 && html`<p>No field changed in this sample.</p>`;
  return html`${!hasUnusual && html`<p>These fields changed most often:</p>`}
  <table class="changed">
    <thead><tr><th>Field</th><th>${hasUnusual ? "Unusual change" : "Change"}</th><th class="number">${comparison.by}</th>
      ${hasBaseline && html`<th class="number">${baseline}</th>`}<th>Example</th><th></th></tr></thead>
    <tbody>${rows.map((row) => html`<tr key=${`${row.path} ${row.change}`}>
      <th scope="row"><code>${row.path}</code></th>
      <td class="whole">${row.change}</td>
      <td class="number half" data-label=${comparison.by}><b>${formatCount(row.saves)}</b></td>
      ${hasBaseline && html`<td class="number half" data-label=${baseline}>${formatCount(row.baseline_saves)}</td>`}
      <td class="grow">${row.example && html`<${Example} ...${row.example} />`}</td>
      <td>${row.where && comparison.last && html`<${WriteButton} onClick=${() => onPreview(row)}>Preview rollback …<//>`}</td>
    </tr>`)}</tbody>
  </table>`;
}

/** Examines the saves `by` a program in a period. */
export function UnusualChanges({ by, since, until, prefix, onClose }) {
  // The query is fixed, because `since` advances for a program that has run for more than a day.
  const [query] = useState(() => new URLSearchParams({ changed_by: by, since, ...(until && { until }), prefix }));
  const { value: comparison, problem } = useLoad((signal) => get(`v1/changes/fields?${query}`, signal), []);
  const [suggestion, setSuggestion] = useState(null);
  const preview = (row) => setSuggestion({ ...row, period: { since: comparison.before, until: comparison.last } });
  const section = useRef(null);
  useEffect(() => {
    section.current.scrollIntoView({ block: "nearest" });
  }, [comparison]);
  return html`<section id="unusual" aria-label="Unusual changes" ref=${section}>
    <header><h2>Unusual changes by ${by}</h2><span class="space"></span>
      <button type="button" onClick=${onClose} aria-label="Close">×</button></header>
    <${ErrorMessage} problem=${problem} />
    ${!comparison && !problem && html`<p class="dim">Comparing saves …</p>`}
    ${comparison && html`
      <p>${comparison.summary}</p>
      <${FieldTable} comparison=${comparison} onPreview=${preview} />
      ${comparison.new_fields.length > 0 && html`<p>New fields: ${comparison.new_fields.map((path) => html`
        <code>${path}</code> `)}</p>`}
      ${comparison.notes.map((note) => html`<p class="dim">${note}</p>`)}
      ${comparison.unusual.length > 0 && html`<${RepairSuggestion} comparison=${comparison} prefix=${prefix} />`}`}
    ${suggestion && html`<${SelectiveRollbackDialog} prefix=${prefix} since=${comparison.before ?? ""} by=${by}
      suggestion=${suggestion} onClose=${() => setSuggestion(null)} />`}
  </section>`;
}
