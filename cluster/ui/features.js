// Detects which optional features the cluster uses, so that the navigation can omit the others.
import { useRef } from "./html.js";
import { get } from "./session.js";
import { useLoad } from "./store.js";

const REFRESH_MS = 10_000;
const ROUTES_PREFIX = "route/";
// lastgood stores these keys for its other features, so they do not show that an application uses keys.
const INTERNAL_PREFIXES = [ROUTES_PREFIX, "applied/route/", "fleet/", "rollbacks/"];
const PAGES_MAX = 3;

const loadNames = async (query, signal) =>
  (await get(`v1/keys?${new URLSearchParams({ only: "keys", ...query })}`, signal)).entries.map(({ key }) => key);

const hasRoutes = async (signal) => (await loadNames({ prefix: ROUTES_PREFIX, after: "" }, signal)).length > 0;

async function hasApplicationKeys(signal) {
  let after = "";
  for (let page = 0; page < PAGES_MAX; page++) {
    const names = await loadNames({ prefix: "", after }, signal);
    if (!names.length) return false;
    if (names.some((name) => !INTERNAL_PREFIXES.some((prefix) => name.startsWith(prefix)))) return true;
    after = names.at(-1);
  }
  return true;
}

/** Returns whether `isUsed(signal)` has ever resolved to true. From then on, it sends no more requests. */
function useOnceTrue(isUsed) {
  const wasUsed = useRef(false);
  return useLoad(async (signal) => wasUsed.current ||= await isUsed(signal), [], REFRESH_MS).value;
}

/** Returns whether each optional view has content, by its path. `updates` comes from `useUpdates`. */
export const useFeatures = (updates) =>
  ({ routes: useOnceTrue(hasRoutes), updates: updates?.length > 0, keys: useOnceTrue(hasApplicationKeys) });
