// Keys and values: what each one is, what it was, and a way back to that.
import { html, useEffect, useState } from "./html.js";
import { ask, follow, get } from "./session.js";
import { useLoad } from "./store.js";
import { many, size } from "./format.js";
import { Action, Moment, Sure, Trouble, useChange, Waiting } from "./parts.js";

const SHOWN = 200, CHARS = 60, CHANGES = 50;
const bytesOf = (value) => Uint8Array.from(atob(value), (one) => one.charCodeAt(0));
const textOf = (value) => new TextDecoder().decode(bytesOf(value));
const short = (text) => text.length > CHARS ? `${text.slice(0, CHARS)}…` : text;

/** One key with its changes, newest first. */
function Key({ entry, again }) {
  const { key, value, flags, modify_index: index } = entry;
  const query = new URLSearchParams({ prefix: key, limit: CHANGES });
  const changes = useLoad((signal) => get(`v1/keys/history?${query}`, signal), [key, index]);
  const [sure, setSure] = useState(null);
  const [busy, problem, run] = useChange();
  const go = () => run(async () => {
    // Only if it still is what is shown: then it happens once at most.
    await ask("POST", "v1/keys", { body: { steps: [{ verb: "cas", key, value: sure.value, flags: sure.flags, index }] } });
    setSure(null);
    await again();
  });
  const past = changes.value?.filter((one) => one.key === key && one.index !== index) ?? [];
  return html`<section class="route" aria-label=${key}>
    <header><h2>${key}</h2> <span class="dim">${size(bytesOf(value).length)}${flags > 0 && ` · flags ${flags}`}</span></header>
    <pre class="wide">${textOf(value)}</pre>
    <${Waiting} value=${changes.value} problem=${changes.problem} />
    <${Trouble} problem=${problem} />
    ${past.length > 0 && html`<h3 class="past">Before</h3><div class="wide"><table><tbody>${past.map((one) => html`<tr key=${one.index}>
      <td><${Moment} at=${one.at} /></td>
      <td><code>${one.value === null ? "not there" : short(textOf(one.value))}</code></td>
      <td>${one.value !== null && (sure === one
        ? html`<div class="buttons"><${Sure} text="Write that again?" go="Write it" kind="main" busy=${busy}
            onNo=${() => setSure(null)} onGo=${go} /></div>`
        : html`<${Action} disabled=${busy} onClick=${() => setSure(one)}>Roll back to this …<//>`)}</td>
    </tr>`)}</tbody></table></div>`}
  </section>`;
}

export function Keys({ prefix = "", at: picked, go }) {
  const load = (signal) => get(`v1/keys?${new URLSearchParams({ prefix, after: "" })}`, signal);  // 1 MiB at most
  const { value, problem, again } = useLoad(load, [prefix], 5000);
  const [typed, setTyped] = useState(prefix);
  useEffect(() => follow((event) => (!event || /^(route|kv)\./.test(event.type)) && again()), []);
  const search = ({ currentTarget: { value: wanted } }) => {
    setTyped(wanted);
    go("keys", wanted ? { prefix: wanted } : {}, true);
  };
  const entries = value?.entries ?? [];
  const one = entries.find(({ key }) => key === picked);
  const link = (key) => `#/keys?${new URLSearchParams({ ...(prefix && { prefix }), at: key })}`;
  return html`
    <header class="title">
      <h1>Keys</h1>
      <form role="search" onSubmit=${(event) => event.preventDefault()}>
        <input type="search" value=${typed} onInput=${search} placeholder="Begins with …" aria-label="Begins with"
          autocomplete="off" spellcheck=${false} /></form>
      ${value && html`<span class="dim">${many(entries.length, "key")}${entries.length > SHOWN && `, the first ${SHOWN} are shown`}</span>`}
    </header>
    <${Waiting} value=${value} problem=${problem} />
    ${value && !entries.length && html`<p class="dim">There are none. <code>lastgood kv put config/colour blue</code> writes one.</p>`}
    ${one && html`<${Key} key=${one.key} entry=${one} again=${again} />`}
    ${entries.length > 0 && html`<div class="wide"><table class="spaces">
      <thead><tr><th>Key</th><th>Value</th></tr></thead>
      <tbody>${entries.slice(0, SHOWN).map(({ key, value: held }) => html`<tr key=${key}>
        <th scope="row"><a href=${link(key)} aria-current=${key === picked ? "true" : undefined}>${key}</a></th>
        <td><code>${short(textOf(held))}</code></td></tr>`)}</tbody></table></div>`}`;
}
