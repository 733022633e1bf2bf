// Values that several parts of the page follow, and hooks around them.
import { useEffect, useReducer, useRef, useState } from "./html.js";

export function store(value) {
  const heard = new Set();
  return {
    get value() { return value; },
    set(part) {
      value = { ...value, ...part };
      for (const tell of [...heard]) tell();
    },
    listen(tell) {
      heard.add(tell);
      return () => heard.delete(tell);
    },
  };
}

export function useStore(one) {
  const [, draw] = useReducer((count) => count + 1, 0);
  const { value } = one;
  useEffect(() => {
    if (one.value !== value) draw();  // it changed before anybody listened
    return one.listen(draw);
  }, [one]);
  return value;
}

const AGAIN_MS = 2000;  // after an outage, of which no part of the page is to go on telling

/**
 * What `load(signal)` gives, asked for anew when `deps` change, every `everyMs` while the page is seen, and by `again()`,
 * which is done when that is there. So is what no node could answer.
 * The last value stays until the next one is there, and beside a `problem`. `stale`: there is none for these `deps` yet.
 */
export function useLoad(load, deps, everyMs = 0) {
  const [{ loadedFor, ...found }, set] = useState({ value: null, problem: null, loadedFor: null });
  const again = useRef(() => {});
  useEffect(() => {
    const gone = new AbortController();
    let timer = 0, running = null, next = null;
    const once = async () => {
      let pauseMs = everyMs;
      try {
        const value = await load(gone.signal);
        if (!gone.signal.aborted) set({ value, problem: null, loadedFor: deps });
      } catch (problem) {
        if (!gone.signal.aborted) set((last) => ({ ...last, problem }));
        if (!(problem.status >= 400 && problem.status < 500)) pauseMs = AGAIN_MS;
      }
      if (pauseMs && !next && !gone.signal.aborted) timer = setTimeout(() => document.hidden ? sleep() : run(), pauseMs);
    };
    const run = () => {
      clearTimeout(timer);
      next ??= Promise.resolve(running).then(() => {
        next = null;
        return gone.signal.aborted ? null : running = once();
      });
      return next;
    };
    const sleep = () => document.addEventListener("visibilitychange", run, { once: true, signal: gone.signal });
    again.current = run;
    run();
    return () => {
      clearTimeout(timer);
      gone.abort();
    };
  }, deps);
  const stale = !loadedFor?.every((one, place) => Object.is(one, deps[place]));
  return { ...found, stale, again: () => again.current() };
}

/** The time in ms as the node's clock has it, anew every `everyMs`. */
export function useNow(everyMs = 1000) {
  const [now, set] = useState(clock.now());
  useEffect(() => {
    const timer = setInterval(() => set(clock.now()), everyMs);
    return () => clearInterval(timer);
  }, [everyMs]);
  return now;
}

/** The node's clock: deadlines are its times, and the browser's clock may be wrong. */
export const clock = {
  ahead: 0,
  now: () => Date.now() + clock.ahead,
  /** `date`: the header of an answer that took `tookMs`. It has whole seconds, so small differences count as none. */
  heard(date, tookMs) {
    const ahead = Date.parse(date) + 500 - (Date.now() - tookMs / 2);
    if (Number.isFinite(ahead)) clock.ahead = Math.abs(ahead) < 1500 ? 0 : ahead;
  },
};
