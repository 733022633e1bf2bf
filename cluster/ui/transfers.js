// The Transfers view: this node's snapshot transfers and client streams, and the transfers that other nodes receive.
import { html, useEffect } from "./html.js";
import { get } from "./session.js";
import { subscribe } from "./event-stream.js";
import { useLoad } from "./store.js";
import { formatDuration, formatSize, formatTime, pluralize } from "./format.js";
import { useSamples } from "./metrics.js";
import { consoleUrl, otherNodes } from "./cluster.js";
import { Loading, Moment } from "./components.js";

const BADGE_CLASS_BY_STATE = { done: "good", failed: "bad", retrying: "warn" };
const RETENTION_MS = 600_000;  // `RETENTION_S` in cluster/transfer/registry.py

/** The two ends of a transfer, such as `n3 ← n2`. This and `details` match cluster/transfer/summary.py. */
function ends({ purpose, direction, node, peer }) {
  const arrow = direction === "in" ? "←" : "→";
  if (purpose === "install") return `${node} ${arrow} ${peer ?? "another node"}`;
  if (purpose === "save") return `${node} ${arrow} cluster save`;
  const name = purpose === "backup-run" ? "complete backup" : purpose;
  return peer ? `${name} ${arrow} ${peer}` : name;
}

function details({ state, done_bytes: doneBytes, total_bytes: totalBytes, resumes, resent_bytes: resentBytes }) {
  const size = totalBytes && state !== "done" ? `${formatSize(doneBytes)} of ${formatSize(totalBytes)}`
    : (totalBytes || doneBytes) && formatSize(totalBytes || doneBytes);
  const resumptions = resumes && `resumed ${resumes === 1 ? "once" : pluralize(resumes, "time")}`;
  return [size, resumptions, resentBytes && `at most ${formatSize(resentBytes)} resent`].filter(Boolean);
}

function TransferRow({ transfer }) {
  const progress = transfer.state === "done" ? 1 : transfer.done_bytes / (transfer.total_bytes || Infinity);
  return html`<tr>
    <th scope="row" class="whole">${[ends(transfer), ...details(transfer)].join(", ")}</th>
    <td><span class=${`badge ${BADGE_CLASS_BY_STATE[transfer.state] ?? ""}`}>${transfer.state}</span> ${transfer.reason}</td>
    <td><progress value=${progress} aria-label="Progress"></progress></td>
    <td class="number">${transfer.state === "running" ? `${formatSize(transfer.rate_bytes_per_s)}/s` : "–"}
      ${transfer.state === "running" && transfer.limit_bytes_per_s && html`
        <span class="dim"> of ${formatSize(transfer.limit_bytes_per_s)}/s</span>`}</td>
    <td class="number">${transfer.eta_s === null ? "–" : formatDuration(transfer.eta_s * 1000)}</td>
    <td><${Moment} at=${transfer.started} /></td>
  </tr>`;
}

/** Loads the transfers of this node and keeps them up to date. */
export function useTransfers() {
  const { value, problem, reload } = useLoad((signal) => get("v1/transfers", signal), [], 1000);
  useEffect(() => subscribe((event) => (!event || event.type.startsWith("transfer.")) && reload()), []);
  return { value, problem };
}

export const TransferTable = ({ rows }) => html`<div class="wide"><table>
  <thead><tr><th>Transfer</th><th>State</th><th>Progress</th><th class="number">Rate</th>
    <th class="number">Left</th><th>Began</th></tr></thead>
  <tbody>${rows.map((transfer) => html`<${TransferRow} key=${`${transfer.id} ${transfer.direction}`} transfer=${transfer} />`)}</tbody>
</table></div>`;

/** A node forgets its transfers when it restarts. Its metric samples also begin then, so they show since when it knows. */
function NoTransfers() {
  const samples = useSamples().value?.samples;
  let statement = "This node lists no transfers.";
  if (samples) {
    const hasStartedRecently = Date.parse(samples.at(-1).at) - Date.parse(samples[0].at) < RETENTION_MS;
    statement = hasStartedRecently
      ? `This node has had no transfers since it started at ${formatTime(samples[0].at)}. It does not list earlier ones.`
      : "This node has had no transfers in the last ten minutes.";
  }
  return html`<p class="dim">${statement} Transfers for joining nodes, <code>lastgood send</code> and${" "}
    <code>lastgood backup create</code> appear here.</p>`;
}

const isSentToNode = ({ purpose, direction }) => purpose === "install" && direction === "out";

/** Returns the snapshot transfers that these nodes have received. For a node that does not respond, the sender's row remains. */
async function loadReceived(nodeIds, signal) {
  const lists = await Promise.all(nodeIds.map((id) => get(`v1/transfers?node=${id}`, signal).catch(() => [])));
  return lists.flat().filter(({ purpose, direction }) => purpose === "install" && direction === "in");
}

/**
 * Keeps the first row of each snapshot transfer, and sorts the rows by age. The receiver's must come first, because only
 * it knows the outcome if another sender has taken over.
 */
function mergeEnds(rows) {
  const rowsById = Map.groupBy(rows, (row) => row.purpose === "install" ? row.id : row);
  return [...rowsById.values()].map(([first]) => first).sort((a, b) => Date.parse(b.started) - Date.parse(a.started));
}

export function Transfers({ cluster }) {
  const { value: localTransfers, problem } = useTransfers();
  const peers = otherNodes(cluster);
  const receiverIds = [...new Set(localTransfers?.filter(isSentToNode).map(({ peer }) => peer))].sort();
  const received = useLoad((signal) => loadReceived(receiverIds, signal), [receiverIds.join()], 1000);
  // In a node's status, `copy` is the snapshot transfer that it is receiving.
  const copies = (cluster?.nodes ?? []).filter(({ copy }) => copy).map((node) => ({ ...node.copy, node: node.id }));
  const rows = localTransfers && mergeEnds([...localTransfers.filter((transfer) => !isSentToNode(transfer)),
    ...received.value ?? [], ...copies, ...localTransfers.filter((transfer) => isSentToNode(transfer) && !received.isStale)]);
  return html`<h1>Transfers</h1>
    <${Loading} value=${localTransfers} problem=${problem} />
    ${rows?.length === 0 && html`<${NoTransfers} />`}
    ${rows?.length > 0 && html`<${TransferTable} rows=${rows} />`}
    ${peers.length > 0 && html`<p class="dim">Streams and finished transfers on other nodes:${" "}
      ${peers.map((node) => html`<a href=${consoleUrl(node, "transfers")}>${node.id}</a> `)}</p>`}`;
}
