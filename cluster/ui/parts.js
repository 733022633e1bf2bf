// Small pieces that every view uses.
import { html, useEffect, useId, useRef, useState } from "./html.js";
import { drawKey, may, session } from "./session.js";
import { useNow, useStore } from "./store.js";
import { ago, exactTime } from "./format.js";

/** What went wrong, in the node's words. That it does not answer at all is told once, above every view. */
export const Trouble = ({ problem, children }) =>
  problem && (problem.open || problem.code !== "unreachable")
    && html`<p class="trouble" role="alert">${problem.message}${children}</p>`;

/** Stands for what `useLoad` has not given yet. */
export const Waiting = ({ value, problem }) =>
  problem ? html`<${Trouble} problem=${problem} />` : value ? null : html`<p class="dim">Reading …</p>`;

/** A moment, as a clock shows it and how long ago. */
export function Moment({ at }) {
  const now = useNow();
  return html`<time datetime=${at} title=${at}>${exactTime(at, now)} <span class="dim">${ago(at, now)}</span></time>`;
}

/** Links to spaces, `[{space, back}]`, each at the moment `back` if it has one. */
export const SpaceLinks = ({ spaces }) => spaces.map(({ space, back }, at) => html`
  <span class="one"><a href=${`#/spaces/${encodeURIComponent(space)}${back ? `?at=${back}` : ""}`}>${space}</a>${at < spaces.length - 1 && ","}</span>${" "}`);

/** The field for the `text` that a list is searched for. It follows the address, which links and Back change too. */
export const Search = ({ text, label, onSearch, onEnter, ...rest }) => html`
  <form role="search" onSubmit=${(event) => {
    event.preventDefault();
    onEnter?.();
  }}>
    <input type="search" value=${text} onInput=${({ currentTarget }) => onSearch(currentTarget.value)} placeholder=${`${label} …`}
      aria-label=${label} autocomplete="off" spellcheck=${false} ...${rest} /></form>`;

/** Says that a rollback was not made, because its preview was no longer true. */
export const Outdated = () => html`<p class="trouble" role="alert">
  Nothing was rolled back yet, because new writes arrived after the preview. If you confirm again, all writes up to that moment are rolled back.</p>`;

/** Why changes are not for this token; undefined if they are. */
export function useRefusal() {
  const { name, role } = useStore(session);
  return may("write") ? undefined : `Needs a token with the role write; ${name} has ${role}.`;
}

/** A button for who may write. Others see why it does not work for them. */
export function Action({ kind = "", disabled, children, ...rest }) {
  const why = useRefusal();
  return html`<button type="button" class=${kind} disabled=${disabled || !!why} title=${why} ...${rest}>${children}</button>`;
}

/** Closes a dialog. That stops no change that was sent. */
export const Cancel = ({ sent, onClose }) => html`<button type="button" onClick=${onClose}>${sent ? "Close" : "Cancel"}</button>`;

/** In place of buttons: what one of them would do, and whether to do it. */
export const Sure = ({ text, go, kind, busy, onNo, onGo }) => html`<span>${text}</span>
  <button type="button" onClick=${onNo}>No</button>
  <${Action} kind=${kind} disabled=${busy} onClick=${onGo}>${go}<//>`;

/** A window in front of the page. `onClose` also for Escape and, unless `isPersistent`, for a click outside. */
export function Dialog({ title, onClose, isPersistent, children }) {
  const ref = useRef(null);
  const id = useId();
  useEffect(() => {
    const before = document.activeElement;
    ref.current.showModal();
    return () => before?.focus();
  }, []);
  const outside = (event) => event.target === ref.current && !isPersistent && onClose();
  return html`<dialog ref=${ref} aria-labelledby=${id} onClose=${onClose} onClick=${outside}>
    <div class="inside"><h2 id=${id}>${title}</h2>${children}</div>
  </dialog>`;
}

/**
 * One change at a time: `[busy, problem, run]`. `run(change)` calls `change(headers)` with an idempotency key, which stays
 * the same while it is not known whether the change has happened.
 */
export function useChange() {
  const [state, set] = useState({ busy: false, problem: null });
  const key = useRef(null);
  const run = async (change) => {
    set({ busy: true, problem: null });
    const repeated = key.current !== null;
    key.current ??= drawKey();
    let done = null, problem = null;
    try {
      done = await change({ "Idempotency-Key": key.current });
    } catch (refused) {
      problem = refused;
      // A node that is busy or has no leader has not looked whether the first try has happened.
      if (repeated && (problem.status === 429 || problem.status >= 500)) problem.open = true;
    }
    if (!problem?.open) key.current = null;
    set({ busy: false, problem });
    return done;
  };
  return [state.busy, state.problem, run];
}
