// What this node copies from others or sends them, streams of clients, and the copies that other nodes get.
import { html, useEffect } from "./html.js";
import { follow, get } from "./session.js";
import { useLoad } from "./store.js";
import { duration, size } from "./format.js";
import { consoleOf, others } from "./cluster.js";
import { Moment, Waiting } from "./parts.js";

const KINDS = { done: "good", failed: "bad", retrying: "warn" };

function Transfer({ one }) {
  const share = one.total_bytes ? one.done_bytes / one.total_bytes : Number(one.state === "done");
  return html`<tr>
    <th scope="row" class="whole">${one.direction === "in" ? "↓" : "↑"} ${one.purpose} ${one.node && `on ${one.node}`}</th>
    <td>${one.peer}</td>
    <td><span class=${`badge ${KINDS[one.state] ?? ""}`}>${one.state}</span> ${one.reason}</td>
    <td><progress value=${share} aria-label="Progress"></progress> ${size(one.done_bytes)} of ${size(one.total_bytes)}</td>
    <td class="number">${one.state === "running" ? `${size(one.rate_bytes_per_s)}/s` : "–"}
      ${one.limit_bytes_per_s && html` <span class="dim">of ${size(one.limit_bytes_per_s)}/s</span>`}</td>
    <td class="number">${one.eta_s === null ? "–" : duration(one.eta_s * 1000)}</td>
    <td><${Moment} at=${one.started} /></td>
  </tr>`;
}

/** Those of this node, followed. */
export function useTransfers() {
  const { value, problem, again } = useLoad((signal) => get("v1/transfers", signal), [], 1000);
  useEffect(() => follow((event) => (!event || event.type.startsWith("transfer.")) && again()), []);
  return { value, problem };
}

export const Streams = ({ rows }) => html`<div class="wide"><table>
  <thead><tr><th>What</th><th>Peer</th><th>State</th><th>Progress</th><th class="number">Rate</th>
    <th class="number">Left</th><th>Began</th></tr></thead>
  <tbody>${rows.map((one) => html`<${Transfer} key=${`${one.id} ${one.direction}`} one=${one} />`)}</tbody>
</table></div>`;

export function Transfers({ cluster }) {
  const { value, problem } = useTransfers();
  const elsewhere = others(cluster);
  const copies = (cluster?.nodes ?? [])
    .filter(({ copy }) => copy && !value?.some((own) => own.id === copy.id && own.direction === "in"))
    .map((one) => ({ ...one.copy, node: one.id }));
  const rows = value && [...copies, ...value];
  return html`<h1>Transfers</h1>
    <${Waiting} value=${value} problem=${problem} />
    ${rows?.length === 0 && html`<p class="dim">
      This node has had no transfers in the last ten minutes. Transfers for joining nodes, <code>lastgood send</code> and${" "}
      <code>lastgood backup run</code> appear here.</p>`}
    ${rows?.length > 0 && html`<${Streams} rows=${rows} />`}
    ${elsewhere.length > 0 && html`<p class="dim">Streams and finished transfers on other nodes:${" "}
      ${elsewhere.map((one) => html`<a href=${consoleOf(one, "transfers")}>${one.id}</a> `)}</p>`}`;
}
