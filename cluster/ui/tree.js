// Shows a JSON value as an expandable tree. Its content comes from users, and must be rendered only as text.
import { html, useState } from "./html.js";
import { toJson } from "./session.js";
import { pluralize } from "./format.js";

const EXPANDED_CHILDREN_MAX = 12;
const EXPANDED_DEPTH = 3;
const INITIAL_CHILDREN = 100;
const LEAF_CHARS_MAX = 2000;

const isContainer = (value) => typeof value === "object" && value !== null && !JSON.isRawJSON?.(value);

export const truncate = (text, charsMax = 120) => text.length > charsMax ? `${text.slice(0, charsMax)}…` : text;

/** Formats a value on one line, truncated after `charsMax` characters. */
export const formatValue = (value, charsMax) =>
  truncate(["string", "object"].includes(typeof value) ? toJson(value) : String(value), charsMax);

const Name = ({ name }) => name !== undefined && html`<span class="key">${name}</span> `;

export function Tree({ value, name, depth = 0 }) {
  if (isContainer(value)) return html`<${Branch} value=${value} name=${name} depth=${depth} />`;
  return html`<div class="leaf"><${Name} name=${name} />${formatValue(value, LEAF_CHARS_MAX)}</div>`;
}

function Branch({ value, name, depth }) {
  const isArray = Array.isArray(value);
  const members = isArray ? value : Object.keys(value);  // avoids creating a key for every item of a long array
  const [isOpen, setIsOpen] = useState(depth === 0 || (depth < EXPANDED_DEPTH && members.length <= EXPANDED_CHILDREN_MAX));
  const [limit, setLimit] = useState(INITIAL_CHILDREN);
  const visibleKeys = members.slice(0, limit).map((member, index) => isArray ? index : member);
  const handleToggle = ({ target, currentTarget }) => target === currentTarget && setIsOpen(currentTarget.open);
  return html`<details open=${isOpen} onToggle=${handleToggle}>
    <summary><${Name} name=${name} /><span class="dim">${pluralize(members.length, isArray ? "item" : "field")}</span></summary>
    ${isOpen && html`<div class="inner">
      ${visibleKeys.map((key) => html`<${Tree} key=${key} value=${value[key]} name=${key} depth=${depth + 1} />`)}
      ${members.length > limit && html`
        <button type="button" onClick=${() => setLimit(10 * limit)}>${pluralize(members.length - limit, "more", "more")}</button>`}
    </div>`}
  </details>`;
}
