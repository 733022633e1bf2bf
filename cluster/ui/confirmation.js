// The rule that every rollback and undo dialog follows: a confirmation applies to the preview that the user has seen.
import { html, useEffect, useRef, useState } from "./html.js";
import { toJson } from "./session.js";
import { ErrorMessage, useMutation } from "./components.js";

/** Runs a dry run. It changes nothing, so its errors are stripped of `isOutcomeUnknown`. */
export const withoutEffect = (dryRun) => dryRun.catch(({ message, status, overrides }) => {
  throw Object.assign(new Error(message), { status, overrides });
});

/**
 * Confirms a preview. Its `effect` is a JSON value with everything that must not change unnoticed.
 *
 * `confirm(reason)` repeats the dry run with `reload(signal)`. If the effect differs, the new preview is shown and
 * `isOutdated` is set. Otherwise it returns the result of `send(preview, {reason, isFinal, headers})`. The second
 * confirmation `isFinal`, so that a busy writer cannot prevent a rollback. It skips the dry run, and so does a retry
 * after an unknown outcome, which would see the effect of its own first attempt.
 *
 * `send` returns null if the node refused the request because the preview is outdated. The user is then asked again.
 */
export function useConfirmation(firstPreview, reload, send) {
  const [busy, problem, run] = useMutation();
  const [refreshed, setRefreshed] = useState(null);  // a newer `preview`, and the `firstPreview` that it replaces
  const [isSending, setSending] = useState(false);
  const lastAttempt = useRef(null);
  const [unmounted] = useState(() => new AbortController());
  useEffect(() => () => unmounted.abort(), []);
  const isRefreshed = !!refreshed && refreshed.firstPreview === firstPreview;
  const preview = isRefreshed ? refreshed.preview : firstPreview;
  const isOutdated = isRefreshed && refreshed.isOutdated;
  const isOutcomeUnknown = !!problem?.isOutcomeUnknown;
  const refresh = async (isKnownToDiffer) => {
    const current = await withoutEffect(reload(unmounted.signal));
    unmounted.signal.throwIfAborted();  // the user has cancelled during the dry run
    const differs = isKnownToDiffer || toJson(current.effect) !== toJson(preview.effect);
    setRefreshed({ firstPreview, preview: current, isOutdated: differs });
    return differs ? null : current;
  };
  const confirm = (reason) => run(async (headers) => {
    if (!isOutcomeUnknown) {
      const confirmed = isOutdated ? preview : await refresh(false);
      if (!confirmed) return null;
      lastAttempt.current = () => send(confirmed, { reason, isFinal: isOutdated, headers });
    }
    setSending(true);
    return await lastAttempt.current().finally(() => setSending(false)) ?? refresh(true);
  });
  return { preview, isOutdated, isOutcomeUnknown, isSending, busy, problem, confirm, run };
}

export const OutdatedPreview = () => html`<p class="trouble" role="alert">
  Nothing was rolled back yet, because the data has changed. Check the new preview above.${" "}
  If you confirm it, the dialog proceeds even if more changes arrive.</p>`;

/** The second click of a double click must not confirm a preview that the first one has just replaced. */
export const isRepeatedClick = (event) => event.detail > 1;

/** The text of the reason field in a form's submit event, or null. */
export const reasonOf = (event) => new FormData(event.currentTarget).get("reason").trim() || null;

/**
 * The end of a dialog's form. `confirmation` comes from `useConfirmation`, and `label` is that of the button. Until there
 * is a preview, `previewButton` takes its place. `children` follow the messages, which are in the footer so that they
 * remain visible below a long preview.
 */
export function ConfirmationControls({ confirmation, label, hasEffect = true, previewProblem, previewButton, onClose, children }) {
  const { preview, isOutdated, isOutcomeUnknown, isSending, busy, problem } = confirmation;
  const busyLabel = isSending ? "Rolling back …" : "Checking …";
  const canConfirm = preview || !previewButton;
  return html`
    ${canConfirm && html`<label>Reason <input name="reason" maxlength="1024" autocomplete="off" readonly=${busy || isOutcomeUnknown}
      placeholder="for the log and your colleagues" /></label>`}
    <footer>
      ${isOutdated && !isSending && !isOutcomeUnknown && html`<${OutdatedPreview} />`}
      <${ErrorMessage} problem=${problem ?? previewProblem}>
        ${isOutcomeUnknown && ". The outcome is unknown. It is safe to retry: the rollback is applied at most once."}<//>
      ${children}
      <button type="button" onClick=${onClose}>${isSending || isOutcomeUnknown ? "Close" : "Cancel"}</button>
      ${canConfirm ? html`<button class="danger" id="go" key="go" disabled=${busy || !preview || !hasEffect}
        onClick=${(event) => isRepeatedClick(event) && event.preventDefault()}>
        ${busy ? busyLabel : isOutcomeUnknown ? "Retry" : label}</button>` : previewButton}
    </footer>`;
}
