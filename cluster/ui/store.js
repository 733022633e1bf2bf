// Observable values that components share, the hook that loads data, and the node's clock.
import { useEffect, useReducer, useRef, useState } from "./html.js";

export function createStore(value) {
  const listeners = new Set();
  return {
    get value() { return value; },
    set(changes) {
      value = { ...value, ...changes };
      for (const listener of [...listeners]) listener();
    },
    listen(listener) {
      listeners.add(listener);
      return () => listeners.delete(listener);
    },
  };
}

export function useStore(store) {
  const [, rerender] = useReducer((count) => count + 1, 0);
  const { value } = store;
  useEffect(() => {
    if (store.value !== value) rerender();  // it changed between the render and this effect
    return store.listen(rerender);
  }, [store]);
  return value;
}

const RETRY_MS = 2000;  // short, so that error messages disappear soon after an outage

/**
 * Returns `{value, problem, isStale, reload}` for the result of `load(signal)`.
 *
 * It loads again when `deps` change, every `intervalMs` while the page is visible, after any error other than a 4xx
 * response, and on `reload()`, whose promise resolves when that load has finished. For the same `deps`, at most one
 * load runs and one is queued.
 *
 * The previous value remains during a load and after an error. `isStale` means that no value has been loaded for the
 * current `deps` yet.
 */
export function useLoad(load, deps, intervalMs = 0) {
  const [{ loadedDeps, ...outcome }, setState] = useState({ value: null, problem: null, loadedDeps: null });
  const reload = useRef(() => {});
  useEffect(() => {
    const controller = new AbortController();
    let timer = 0;
    let runningLoad = null;
    let queuedLoad = null;
    const loadOnce = async () => {
      let delayMs = intervalMs;
      try {
        const value = await load(controller.signal);
        if (!controller.signal.aborted) setState({ value, problem: null, loadedDeps: deps });
      } catch (problem) {
        if (!controller.signal.aborted) setState((previous) => ({ ...previous, problem }));
        const isClientError = problem.status >= 400 && problem.status < 500;
        if (!isClientError) delayMs = RETRY_MS;
      }
      if (delayMs && !queuedLoad && !controller.signal.aborted) {
        timer = setTimeout(() => document.hidden ? loadWhenVisible() : queueLoad(), delayMs);
      }
    };
    const queueLoad = () => {
      clearTimeout(timer);
      queuedLoad ??= Promise.resolve(runningLoad).then(() => {
        queuedLoad = null;
        if (controller.signal.aborted) return null;
        runningLoad = loadOnce();
        return runningLoad;
      });
      return queuedLoad;
    };
    const loadWhenVisible = () => document.addEventListener("visibilitychange", queueLoad, { once: true, signal: controller.signal });
    reload.current = queueLoad;
    queueLoad();
    return () => {
      clearTimeout(timer);
      controller.abort();
    };
  }, deps);
  const isStale = !loadedDeps?.every((dependency, index) => Object.is(dependency, deps[index]));
  return { ...outcome, isStale, reload: () => reload.current() };
}

/** Returns the node's time in milliseconds, and updates it every `intervalMs`. */
export function useNow(intervalMs = 1000) {
  const [now, setNow] = useState(clock.now());
  useEffect(() => {
    const timer = setInterval(() => setNow(clock.now()), intervalMs);
    return () => clearInterval(timer);
  }, [intervalMs]);
  return now;
}

/** An estimate of the node's clock. Deadlines refer to that clock, and the browser's may be wrong. */
export const clock = {
  offsetMs: 0,
  now: () => Date.now() + clock.offsetMs,
  /** The Date header has a resolution of one second, so small offsets are ignored. */
  synchronize(dateHeader, latencyMs) {
    const offsetMs = Date.parse(dateHeader) + 500 - (Date.now() - latencyMs / 2);
    if (Number.isFinite(offsetMs)) clock.offsetMs = Math.abs(offsetMs) < 1500 ? 0 : offsetMs;
  },
};
