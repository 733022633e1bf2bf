// The Transfers view: this node's snapshot transfers and client streams, and the transfers that other nodes receive.
import { html, useEffect } from "./html.js";
import { get } from "./session.js";
import { subscribe } from "./event-stream.js";
import { useLoad } from "./store.js";
import { formatDuration, formatSize } from "./format.js";
import { consoleUrl, otherNodes } from "./cluster.js";
import { Loading, Moment } from "./components.js";

const BADGE_CLASS_BY_STATE = { done: "good", failed: "bad", retrying: "warn" };

function TransferRow({ transfer }) {
  const progress = transfer.total_bytes ? transfer.done_bytes / transfer.total_bytes : Number(transfer.state === "done");
  return html`<tr>
    <th scope="row" class="whole">
      ${transfer.direction === "in" ? "↓" : "↑"} ${transfer.purpose} ${transfer.node && `on ${transfer.node}`}</th>
    <td>${transfer.peer}</td>
    <td><span class=${`badge ${BADGE_CLASS_BY_STATE[transfer.state] ?? ""}`}>${transfer.state}</span> ${transfer.reason}</td>
    <td><progress value=${progress}
      aria-label="Progress"></progress> ${formatSize(transfer.done_bytes)} of ${formatSize(transfer.total_bytes)}</td>
    <td class="number">${transfer.state === "running" ? `${formatSize(transfer.rate_bytes_per_s)}/s` : "–"}
      ${transfer.limit_bytes_per_s && html` <span class="dim">of ${formatSize(transfer.limit_bytes_per_s)}/s</span>`}</td>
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
  <thead><tr><th>What</th><th>Peer</th><th>State</th><th>Progress</th><th class="number">Rate</th>
    <th class="number">Left</th><th>Began</th></tr></thead>
  <tbody>${rows.map((transfer) => html`<${TransferRow} key=${`${transfer.id} ${transfer.direction}`} transfer=${transfer} />`)}</tbody>
</table></div>`;

export function Transfers({ cluster }) {
  const { value: localTransfers, problem } = useTransfers();
  const peers = otherNodes(cluster);
  // In a node's status, `copy` is the snapshot transfer that it is receiving.
  const remoteTransfers = (cluster?.nodes ?? [])
    .filter(({ copy: transfer }) => transfer && !localTransfers?.some((local) => local.id === transfer.id && local.direction === "in"))
    .map((node) => ({ ...node.copy, node: node.id }));
  const rows = localTransfers && [...remoteTransfers, ...localTransfers];
  return html`<h1>Transfers</h1>
    <${Loading} value=${localTransfers} problem=${problem} />
    ${rows?.length === 0 && html`<p class="dim">
      This node has had no transfers in the last ten minutes. Transfers for joining nodes, <code>lastgood send</code> and${" "}
      <code>lastgood backup run</code> appear here.</p>`}
    ${rows?.length > 0 && html`<${TransferTable} rows=${rows} />`}
    ${peers.length > 0 && html`<p class="dim">Streams and finished transfers on other nodes:${" "}
      ${peers.map((node) => html`<a href=${consoleUrl(node, "transfers")}>${node.id}</a> `)}</p>`}`;
}
