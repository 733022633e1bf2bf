// The Backups view: the last cluster save, the last backups that were reported to this node, and unfinished transfers.
import { html } from "./html.js";
import { clock } from "./store.js";
import { consoleUrl, otherNodes } from "./cluster.js";
import { useSamples } from "./metrics.js";
import { Loading, Moment } from "./components.js";
import { TransferTable, useTransfers } from "./transfers.js";

const OVERDUE_MS = 26 * 3_600_000;  // matches the alert LastgoodBackupTooOld in deploy/prometheus
const BACKUP_PURPOSES = ["backup", "restore"];

const LateBadge = ({ at }) => clock.now() - Date.parse(at) > OVERDUE_MS && html`<span class="badge bad">late</span>`;

const ClusterSave = ({ at }) => html`<h2 class="past">Cluster saves</h2>
  ${at
    ? html`<p>The last cluster save was completed at <${Moment} at=${at} /> <${LateBadge} at=${at} /></p>`
    : html`<p>No cluster save has been recorded.</p>`}
  <p class="dim"><code>lastgood cluster save DIR</code> copies the whole cluster, with its snapshots and history.</p>`;

const BackupRun = ({ prefix, at }) => html`<tr>
  <th scope="row">${prefix ? html`<code>${prefix}…</code>` : "all spaces"}</th>
  <td><${Moment} at=${at} /></td>
  <td><${LateBadge} at=${at} /></td>
</tr>`;

export function Backups({ cluster }) {
  const { value, problem } = useSamples();
  const isUnfinished = ({ purpose, state }) => BACKUP_PURPOSES.includes(purpose) && state !== "done";
  const unfinishedTransfers = useTransfers().value?.filter(isUnfinished) ?? [];
  const peers = otherNodes(cluster);
  return html`<h1>Backups</h1>
    ${cluster && html`<${ClusterSave} at=${cluster.last_cluster_save} />`}
    <h2 class="past">Backups of spaces</h2>
    <${Loading} value=${value} problem=${problem} />
    ${value?.backups.length > 0 && html`<div class="wide"><table>
      <thead><tr><th>Spaces</th><th>Last complete backup</th><th></th></tr></thead>
      <tbody>${value.backups.map((run) => html`<${BackupRun} key=${run.prefix} ...${run} />`)}</tbody>
    </table></div>`}
    ${value?.backups.length === 0 && html`<p>No complete backup has been reported to this node since it started.</p>`}
    ${peers.length > 0 && html`<p>Each run reports to only one node. Check the others too:${" "}
      ${peers.map((node) => html`<a href=${consoleUrl(node, "backups")}>${node.id}</a> `)}</p>`}
    ${unfinishedTransfers.length > 0 && html`<h2 class="past">Running or failed</h2><${TransferTable} rows=${unfinishedTransfers} />`}
    <p class="dim"><code>lastgood backup create s3://bucket/backups --prefix ""</code> saves all spaces and keys,${" "}
      <code>lastgood backup list</code> lists the backups, and <code>lastgood backup restore</code> restores them.</p>`;
}
