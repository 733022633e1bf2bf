// The Keys view: the key-value store, with the history of each key and the option to restore an earlier value.
import { html, useEffect, useState } from "./html.js";
import { get, request } from "./session.js";
import { subscribe } from "./event-stream.js";
import { useLoad } from "./store.js";
import { formatSize, pluralize } from "./format.js";
import { Confirmation, ErrorMessage, Loading, Moment, SearchField, useMutation, WriteButton } from "./components.js";

const KEYS_SHOWN = 200;
const VALUE_CHARS_SHOWN = 60;
const CHANGES_SHOWN = 50;
const COUNTED_PAGES_MAX = 3;  // a page has about 10,000 names
const decodeBytes = (base64) => Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
const decodeText = (base64) => new TextDecoder().decode(decodeBytes(base64));
const shorten = (text) => text.length > VALUE_CHARS_SHOWN ? `${text.slice(0, VALUE_CHARS_SHOWN)}…` : text;

/** Loads up to about 1 MiB of keys. Only an empty page indicates the end of the list. */
const loadKeyPage = async (query, signal) => (await get(`v1/keys?${new URLSearchParams(query)}`, signal)).entries;

/** Returns the first `entries` with a prefix, and their `total` number, which is a lower bound if `more` is set. */
async function listKeys(prefix, signal) {
  const firstPage = await loadKeyPage({ prefix, after: "" }, signal);
  let page = firstPage;
  let total = firstPage.length;
  for (let pageCount = 0; page.length && pageCount < COUNTED_PAGES_MAX; pageCount++) {
    page = await loadKeyPage({ prefix, only: "keys", after: page.at(-1).key }, signal);
    total += page.length;
  }
  return { entries: firstPage.slice(0, KEYS_SHOWN), total, more: page.length > 0 };
}

/** Returns the changes of a key before `index`, newest first. If `more` is set, older ones may exist. */
async function loadKeyHistory(key, index, signal, limit = CHANGES_SHOWN + 1) {
  try {
    const changes = await get(`v1/keys/history?${new URLSearchParams({ prefix: key, only: "key", limit })}`, signal);
    return { earlierChanges: changes.filter((change) => change.index < index), more: changes.length === limit };
  } catch (problem) {
    if (problem.code !== "too_large" || limit === 1) throw problem;
    return loadKeyHistory(key, index, signal, limit >> 1);
  }
}

/** One key with its changes, newest first. */
function KeyDetails({ entry, reload }) {
  const { key, value, flags, modify_index: index } = entry;
  const keyHistory = useLoad((signal) => loadKeyHistory(key, index, signal), [key, index]);
  const [changeToRestore, setChangeToRestore] = useState(null);
  const [busy, problem, run] = useMutation();
  const restore = () => run(async () => {
    // The compare-and-set requires the displayed index, so a retry cannot take effect twice.
    const step = { verb: "cas", key, value: changeToRestore.value, flags: changeToRestore.flags, index };
    await request("POST", "v1/keys", { body: { steps: [step] } });
    setChangeToRestore(null);
    await reload();
  });
  const { earlierChanges = [], more } = keyHistory.value ?? {};
  return html`<section class="route" aria-label=${key}>
    <header><h2>${key}</h2> <span class="dim">
      ${formatSize(decodeBytes(value).length)}${flags > 0 && ` · flags ${flags}`}</span></header>
    <pre class="wide">${decodeText(value)}</pre>
    <${Loading} value=${keyHistory.value} problem=${keyHistory.problem} />
    <${ErrorMessage} problem=${problem} />
    ${earlierChanges.length > 0 && html`
      <h3 class="past">Before</h3><div class="wide"><table><tbody>${earlierChanges.map((change) => html`<tr key=${change.index}>
      <td><${Moment} at=${change.at} /></td>
      <td><code>${change.value === null ? "absent" : shorten(decodeText(change.value))}</code></td>
      <td>${change.value !== null && (changeToRestore === change
        ? html`<div class="buttons"><${Confirmation} text="Restore this value?" confirmLabel="Restore" kind="main" busy=${busy}
            onCancel=${() => setChangeToRestore(null)} onConfirm=${restore} /></div>`
        : html`<${WriteButton} disabled=${busy} onClick=${() => setChangeToRestore(change)}>Roll back to this …<//>`)}</td>
    </tr>`)}</tbody></table></div>`}
    ${more && html`<p class="dim">Earlier changes may be missing: only the newest are shown.</p>`}
  </section>`;
}

export function Keys({ prefix = "", at: selectedKey, navigate }) {
  const load = async (signal) => {
    const [listing, [entry]] = await Promise.all([listKeys(prefix, signal), selectedKey ? loadKeyPage({ key: selectedKey }, signal) : []]);
    return { ...listing, entry };
  };
  const { value, problem, isStale, reload } = useLoad(load, [prefix, selectedKey], 5000);
  useEffect(() => subscribe((event) => (!event || /^(route|kv)\./.test(event.type)) && reload()), []);
  const { entries = [], total, more, entry } = value ?? {};
  const keyUrl = (key) => `#/keys?${new URLSearchParams({ ...(prefix && { prefix }), at: key })}`;
  return html`
    <header class="title">
      <h1>Keys</h1>
      <${SearchField} text=${prefix} label="Key prefix"
        onSearch=${(newPrefix) => navigate("keys", newPrefix ? { prefix: newPrefix } : {}, true)} />
      ${!isStale && html`<span class="dim">${more && "at least "}${pluralize(total, "key")}${
        total > entries.length && `, the first ${entries.length} are shown`}</span>`}
    </header>
    <${Loading} value=${value} problem=${problem} />
    ${!isStale && !entries.length && html`
      <p class="dim">No keys found. <code>lastgood kv put config/colour blue</code> writes one.</p>`}
    ${!isStale && entry && html`<${KeyDetails} key=${entry.key} entry=${entry} reload=${reload} />`}
    ${entries.length > 0 && html`<div class="wide"><table class="spaces" aria-busy=${isStale}>
      <thead><tr><th>Key</th><th>Value</th></tr></thead>
      <tbody>${entries.map(({ key, value: base64 }) => html`<tr key=${key}>
        <th scope="row"><a href=${keyUrl(key)} aria-current=${key === selectedKey ? "true" : undefined}>${key}</a></th>
        <td><code>${shorten(decodeText(base64))}</code></td></tr>`)}</tbody></table></div>`}`;
}
