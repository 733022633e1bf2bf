// Backups, as far as this node has heard: when each run had last saved all of its spaces, and what is on its way.
import { html } from "./html.js";
import { clock } from "./store.js";
import { consoleOf, others } from "./cluster.js";
import { useSamples } from "./metrics.js";
import { Moment, Waiting } from "./parts.js";
import { Streams, useTransfers } from "./transfers.js";

const LATE_MS = 26 * 3_600_000;  // as the alert in deploy/prometheus has it
const PURPOSES = ["backup", "restore"];

const Run = ({ prefix, at }) => html`<tr>
  <th scope="row">${prefix ? html`<code>${prefix}…</code>` : "all spaces"}</th>
  <td><${Moment} at=${at} /></td>
  <td>${clock.now() - Date.parse(at) > LATE_MS && html`<span class="badge bad">late</span>`}</td>
</tr>`;

export function Backups({ cluster }) {
  const { value, problem } = useSamples();
  const moving = useTransfers().value?.filter(({ purpose, state }) => PURPOSES.includes(purpose) && state !== "done") ?? [];
  const elsewhere = others(cluster);
  return html`<h1>Backups</h1>
    <${Waiting} value=${value} problem=${problem} />
    ${value?.backups.length > 0 && html`<div class="wide"><table>
      <thead><tr><th>Spaces</th><th>Last complete backup</th><th></th></tr></thead>
      <tbody>${value.backups.map((one) => html`<${Run} key=${one.prefix} ...${one} />`)}</tbody>
    </table></div>`}
    ${value?.backups.length === 0 && html`<p>No complete backup has been reported to this node since it started.</p>`}
    ${elsewhere.length > 0 && html`<p>Each run reports to only one node. Check the others too:${" "}
      ${elsewhere.map((one) => html`<a href=${consoleOf(one, "backups")}>${one.id}</a> `)}</p>`}
    ${moving.length > 0 && html`<h2 class="past">Running or failed</h2><${Streams} rows=${moving} />`}
    <p class="dim"><code>lastgood backup run s3://bucket/backups --prefix ""</code> saves all spaces and keys,${" "}
      <code>lastgood backup list</code> lists the backups, and <code>lastgood backup restore</code> restores them.</p>`;
}
