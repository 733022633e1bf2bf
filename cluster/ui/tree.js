// Shows a JSON value as an expandable tree. Its content comes from users, and must be rendered only as text.
import { html, useState } from "./html.js";
import { toJson } from "./session.js";
import { pluralize } from "./format.js";

const EXPANDED_CHILDREN_MAX = 12;
const EXPANDED_DEPTH = 3;
const INITIAL_CHILDREN = 100;
const LEAF_CHARS_MAX = 2000;

const isContainer = (value) => typeof value === "object" && value !== null && !JSON.isRawJSON?.(value);

/** Shows the first `charsMax` characters of a text, and a button for the rest. `render` converts the shown part to markup. */
export function Truncated({ text, charsMax = 120, render = (part) => part }) {
  const [isExpanded, setExpanded] = useState(false);
  if (isExpanded || text.length <= charsMax) return render(text);
  return html`${render(`${text.slice(0, charsMax)}…`)} <button type="button" class="more" onClick=${() => setExpanded(true)}>
    show all</button>`;
}

export const formatValue = (value) => ["string", "object"].includes(typeof value) ? toJson(value) : String(value);

const Name = ({ name }) => name !== undefined && html`<span class="key">${name}</span> `;

export function Tree({ value, name, depth = 0 }) {
  if (isContainer(value)) return html`<${Branch} value=${value} name=${name} depth=${depth} />`;
  return html`<div class="leaf"><${Name} name=${name} /><${Truncated} text=${formatValue(value)} charsMax=${LEAF_CHARS_MAX} /></div>`;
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
