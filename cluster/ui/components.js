// Components and hooks that the views share.
import { html, useEffect, useId, useRef, useState } from "./html.js";
import { hasRole, newIdempotencyKey, session } from "./session.js";
import { useNow, useStore } from "./store.js";
import { formatAgo, formatExactTime } from "./format.js";

/**
 * Shows the message of a Problem. An unreachable node is reported once at the top of the page, so it is repeated here
 * only if it leaves the outcome of a change unknown.
 */
export const ErrorMessage = ({ problem, children }) =>
  problem && (problem.isOutcomeUnknown || problem.code !== "unreachable")
    && html`<p class="trouble" role="alert">${problem.message}${children}</p>`;

/** Shows the error of a `useLoad`, or a placeholder until its value arrives. */
export function Loading({ value, problem }) {
  if (problem) return html`<${ErrorMessage} problem=${problem} />`;
  return value ? null : html`<p class="dim">Reading …</p>`;
}

/** Shows a time and how long ago it was. */
export function Moment({ at }) {
  const now = useNow();
  return html`<time datetime=${at} title=${at}>${formatExactTime(at, now)} <span class="dim">${formatAgo(at, now)}</span></time>`;
}

/** The link to a space's page. With `uid`, it never shows a later space of that name. `at` is the moment to open. */
export function spaceLink(name, uid, at) {
  const query = [at && `at=${at}`, uid && `uid=${uid}`].filter(Boolean).join("&");
  return `#/spaces/${encodeURIComponent(name)}${query && `?${query}`}`;
}

/** Links to spaces, given as `{space, uid, back}`. The optional `back` is the API's name for the moment to open. */
export const SpaceLinks = ({ spaces }) => spaces.map(({ space, uid, back: moment }, index) => html`
  <span class="one"><a href=${spaceLink(space, uid, moment)}>
    ${space}</a>${index < spaces.length - 1 && ","}</span>${" "}`);

/** A controlled search input. Its `text` comes from the URL, which links and the Back button can also change. */
export const SearchField = ({ text, label, onSearch, onEnter, ...attributes }) => html`
  <form role="search" onSubmit=${(event) => {
    event.preventDefault();
    onEnter?.();
  }}>
    <input type="search" value=${text} onInput=${({ currentTarget }) => onSearch(currentTarget.value)} placeholder=${`${label} …`}
      aria-label=${label} autocomplete="off" spellcheck=${false} ...${attributes} /></form>`;

/** Returns the reason why the token may not write, or undefined if it may. */
export function useReadOnlyReason() {
  const { name, role } = useStore(session);
  return hasRole("write") ? undefined : `Needs a token with the role write; ${name} has ${role}.`;
}

/** A button that requires the write role. Without that role, it is disabled and its tooltip gives the reason. */
export function WriteButton({ kind = "", disabled, children, ...attributes }) {
  const readOnlyReason = useReadOnlyReason();
  return html`<button type="button" class=${kind} disabled=${disabled || !!readOnlyReason}
    title=${readOnlyReason} ...${attributes}>${children}</button>`;
}

/** An inline confirmation prompt, which replaces the button that opened it. */
export const Confirmation = ({ text, confirmLabel, kind, busy, onCancel, onConfirm }) => html`<span>${text}</span>
  <button type="button" onClick=${onCancel}>No</button>
  <${WriteButton} kind=${kind} disabled=${busy} onClick=${onConfirm}>${confirmLabel}<//>`;

/** A modal dialog. Escape calls `onClose`, and so does a click outside unless `isPersistent` is set. */
export function Dialog({ title, onClose, isPersistent, children }) {
  const ref = useRef(null);
  const titleId = useId();
  useEffect(() => {
    const previouslyFocused = document.activeElement;
    ref.current.showModal();
    return () => previouslyFocused?.focus();
  }, []);
  // A text selection that begins in the dialog and ends outside it also causes a click on the backdrop.
  const wasPressedOutside = useRef(false);
  const closeOnBackdropClick = (event) => event.target === ref.current && wasPressedOutside.current && !isPersistent && onClose();
  // Holding Enter must not confirm a question that the first keystroke has just opened.
  const ignoreHeldEnter = (event) => event.repeat && event.key === "Enter" && event.preventDefault();
  return html`<dialog ref=${ref} aria-labelledby=${titleId} onClose=${onClose} onClick=${closeOnBackdropClick} onKeyDown=${ignoreHeldEnter}
    onPointerDown=${(event) => { wasPressedOutside.current = event.target === ref.current; }}>
    <div class="inside"><h2 id=${titleId}>${title}</h2>${children}</div>
  </dialog>`;
}

/**
 * Tracks one modifying request at a time, and returns `[busy, problem, run]`.
 *
 * `run(mutate)` returns the result of `mutate(headers)`, or null if it throws. The headers contain an idempotency key,
 * which is reused for as long as the outcome is unknown.
 */
export function useMutation() {
  const [state, setState] = useState({ busy: false, problem: null });
  const idempotencyKey = useRef(null);
  const run = async (mutate) => {
    setState({ busy: true, problem: null });
    const isRetry = idempotencyKey.current !== null;
    idempotencyKey.current ??= newIdempotencyKey();
    let response = null;
    let problem = null;
    try {
      response = await mutate({ "Idempotency-Key": idempotencyKey.current });
    } catch (error) {
      problem = error;
      // A proxy, or a node that is overloaded or has no leader, has not checked whether the first attempt took effect.
      if (isRetry && (!problem.code || problem.status === 429 || problem.status >= 500)) problem.isOutcomeUnknown = true;
    }
    if (!problem?.isOutcomeUnknown) idempotencyKey.current = null;
    setState({ busy: false, problem });
    return response;
  };
  return [state.busy, state.problem, run];
}

/** A command to paste into a shell. Its lines break between the `parts`, not at the hyphens within them. */
export const Command = ({ parts }) => html`<code class="command">${parts.map((part, index) => html`${index > 0 && " "}<span>${part}</span>`)}</code>`;
