// Keys and values: what each one is, what it was, and a way back to that.
import { html, useEffect, useState } from "./html.js";
import { ask, follow, get } from "./session.js";
import { useLoad } from "./store.js";
import { many, size } from "./format.js";
import { Action, Moment, Search, Sure, Trouble, useChange, Waiting } from "./parts.js";

const SHOWN = 200, CHARS = 60, CHANGES = 50;
const COUNTED_PAGES = 3;  // of about 10,000 names each
const bytesOf = (value) => Uint8Array.from(atob(value), (one) => one.charCodeAt(0));
const textOf = (value) => new TextDecoder().decode(bytesOf(value));
const short = (text) => text.length > CHARS ? `${text.slice(0, CHARS)}…` : text;

/** One page of keys, of about 1 MiB at most. Only an empty one says that there are no more. */
const keys = async (query, signal) => (await get(`v1/keys?${new URLSearchParams(query)}`, signal)).entries;

/** The first `entries` below a prefix, and the `total` of keys there; `more`: so many at least. */
async function keysBelow(prefix, signal) {
  const first = await keys({ prefix, after: "" }, signal);
  let last = first, total = first.length;
  for (let pages = 0; last.length && pages < COUNTED_PAGES; pages++) {
    last = await keys({ prefix, only: "keys", after: last.at(-1).key }, signal);
    total += last.length;
  }
  return { entries: first.slice(0, SHOWN), total, more: last.length > 0 };
}

/** The `past` of a key before the change `index`, newest first; `more`: earlier changes may be kept. */
async function pastOf(key, index, signal, limit = CHANGES + 1) {
  try {
    const changes = await get(`v1/keys/history?${new URLSearchParams({ prefix: key, only: "key", limit })}`, signal);
    return { past: changes.filter((one) => one.index < index), more: changes.length === limit };
  } catch (problem) {
    if (problem.code !== "too_large" || limit === 1) throw problem;
    return pastOf(key, index, signal, limit >> 1);
  }
}

/** One key with its changes, newest first. */
function Key({ entry, again }) {
  const { key, value, flags, modify_index: index } = entry;
  const changes = useLoad((signal) => pastOf(key, index, signal), [key, index]);
  const [sure, setSure] = useState(null);
  const [busy, problem, run] = useChange();
  const go = () => run(async () => {
    // Only if it still is what is shown: then it happens once at most.
    await ask("POST", "v1/keys", { body: { steps: [{ verb: "cas", key, value: sure.value, flags: sure.flags, index }] } });
    setSure(null);
    await again();
  });
  const { past = [], more } = changes.value ?? {};
  return html`<section class="route" aria-label=${key}>
    <header><h2>${key}</h2> <span class="dim">${size(bytesOf(value).length)}${flags > 0 && ` · flags ${flags}`}</span></header>
    <pre class="wide">${textOf(value)}</pre>
    <${Waiting} value=${changes.value} problem=${changes.problem} />
    <${Trouble} problem=${problem} />
    ${past.length > 0 && html`<h3 class="past">Before</h3><div class="wide"><table><tbody>${past.map((one) => html`<tr key=${one.index}>
      <td><${Moment} at=${one.at} /></td>
      <td><code>${one.value === null ? "absent" : short(textOf(one.value))}</code></td>
      <td>${one.value !== null && (sure === one
        ? html`<div class="buttons"><${Sure} text="Restore this value?" go="Restore" kind="main" busy=${busy}
            onNo=${() => setSure(null)} onGo=${go} /></div>`
        : html`<${Action} disabled=${busy} onClick=${() => setSure(one)}>Roll back to this …<//>`)}</td>
    </tr>`)}</tbody></table></div>`}
    ${more && html`<p class="dim">Earlier changes may be missing: only the newest are shown.</p>`}
  </section>`;
}

export function Keys({ prefix = "", at: picked, go }) {
  const load = async (signal) => {
    const [below, [entry]] = await Promise.all([keysBelow(prefix, signal), picked ? keys({ key: picked }, signal) : []]);
    return { ...below, entry };
  };
  const { value, problem, stale, again } = useLoad(load, [prefix, picked], 5000);
  useEffect(() => follow((event) => (!event || /^(route|kv)\./.test(event.type)) && again()), []);
  const { entries = [], total, more, entry } = value ?? {};
  const link = (key) => `#/keys?${new URLSearchParams({ ...(prefix && { prefix }), at: key })}`;
  return html`
    <header class="title">
      <h1>Keys</h1>
      <${Search} text=${prefix} label="Key prefix" onSearch=${(wanted) => go("keys", wanted ? { prefix: wanted } : {}, true)} />
      ${!stale && html`<span class="dim">${more && "at least "}${many(total, "key")}${
        total > entries.length && `, the first ${entries.length} are shown`}</span>`}
    </header>
    <${Waiting} value=${value} problem=${problem} />
    ${!stale && !entries.length && html`<p class="dim">No keys found. <code>lastgood kv put config/colour blue</code> writes one.</p>`}
    ${!stale && entry && html`<${Key} key=${entry.key} entry=${entry} again=${again} />`}
    ${entries.length > 0 && html`<div class="wide"><table class="spaces" aria-busy=${stale}>
      <thead><tr><th>Key</th><th>Value</th></tr></thead>
      <tbody>${entries.map(({ key, value: held }) => html`<tr key=${key}>
        <th scope="row"><a href=${link(key)} aria-current=${key === picked ? "true" : undefined}>${key}</a></th>
        <td><code>${short(textOf(held))}</code></td></tr>`)}</tbody></table></div>`}`;
}
