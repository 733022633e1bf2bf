// A JSON value as a tree that opens where one clicks. Everything in it is text that users wrote.
import { html, useState } from "./html.js";
import { json } from "./session.js";
import { many } from "./format.js";

const OPEN_MAX = 12, OPEN_DEPTH = 3, SHOWN = 100, TEXT_MAX = 2000;

const isTree = (value) => typeof value === "object" && value !== null && !JSON.isRawJSON?.(value);

export const line = (text, most = 120) => text.length > most ? `${text.slice(0, most)}…` : text;

/** A value in one line, at most `most` characters. */
export const brief = (value, most) =>
  line(["string", "object"].includes(typeof value) ? json(value) : String(value), most);

const Name = ({ name }) => name !== undefined && html`<span class="key">${name}</span> `;

export function Tree({ value, name, depth = 0 }) {
  if (isTree(value)) return html`<${Branch} value=${value} name=${name} depth=${depth} />`;
  return html`<div class="leaf"><${Name} name=${name} />${brief(value, TEXT_MAX)}</div>`;
}

function Branch({ value, name, depth }) {
  const list = Array.isArray(value);
  const names = list ? value : Object.keys(value);  // of a long list only those that are shown are made
  const [open, setOpen] = useState(depth === 0 || (depth < OPEN_DEPTH && names.length <= OPEN_MAX));
  const [most, setMost] = useState(SHOWN);
  const shown = names.slice(0, most).map((one, at) => list ? at : one);
  const toggled = ({ target, currentTarget }) => target === currentTarget && setOpen(currentTarget.open);
  return html`<details open=${open} onToggle=${toggled}>
    <summary><${Name} name=${name} /><span class="dim">${many(names.length, list ? "item" : "field")}</span></summary>
    ${open && html`<div class="inner">
      ${shown.map((key) => html`<${Tree} key=${key} value=${value[key]} name=${key} depth=${depth + 1} />`)}
      ${names.length > most && html`
        <button type="button" onClick=${() => setMost(10 * most)}>${many(names.length - most, "more", "more")}</button>`}
    </div>`}
  </details>`;
}
