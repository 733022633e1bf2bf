// Taking a snapshot of a space, with a label if one likes.
import { html, useState } from "./html.js";
import { ask, spacePath } from "./session.js";
import { Action, Dialog, Trouble, useChange } from "./parts.js";

export function TakeSnapshot({ space }) {
  const [open, setOpen] = useState(false);
  const [busy, problem, run] = useChange();
  const take = async (event) => {
    event.preventDefault();
    const label = new FormData(event.currentTarget).get("label").trim() || null;
    if (await run((headers) => ask("POST", spacePath(space, "/snapshots"), { body: { label }, headers }))) setOpen(false);
  };
  return html`<${Action} onClick=${() => setOpen(true)}>Take a snapshot …<//>
    ${open && html`<${Dialog} title="Take a snapshot" onClose=${() => setOpen(false)}>
      <form onSubmit=${take}>
        <label>Label <input name="label" maxlength="128" autocomplete="off" placeholder="before-v2.3.1" /></label>
        <${Trouble} problem=${problem} />
        <footer>
          <button type="button" onClick=${() => setOpen(false)}>Cancel</button>
          <button class="main" disabled=${busy}>Take snapshot</button>
        </footer>
      </form>
    <//>`}`;
}
