// The button and dialog that take a snapshot of a space, with an optional label.
import { html, useState } from "./html.js";
import { request, spacePath } from "./session.js";
import { Dialog, ErrorMessage, useMutation, WriteButton } from "./components.js";

export function TakeSnapshot({ space }) {
  const [isOpen, setIsOpen] = useState(false);
  const [busy, problem, run] = useMutation();
  const submit = async (event) => {
    event.preventDefault();
    const label = new FormData(event.currentTarget).get("label").trim() || null;
    const snapshot = await run((headers) => request("POST", spacePath(space, "/snapshots"), { body: { label }, headers }));
    if (snapshot) setIsOpen(false);
  };
  return html`<${WriteButton} onClick=${() => setIsOpen(true)}>Take a snapshot …<//>
    ${isOpen && html`<${Dialog} title="Take a snapshot" onClose=${() => setIsOpen(false)}>
      <form onSubmit=${submit}>
        <label>Label <input name="label" maxlength="128" autocomplete="off" placeholder="before-v2.3.1" /></label>
        <${ErrorMessage} problem=${problem} />
        <footer>
          <button type="button" onClick=${() => setIsOpen(false)}>Cancel</button>
          <button class="main" disabled=${busy}>Take snapshot</button>
        </footer>
      </form>
    <//>`}`;
}
