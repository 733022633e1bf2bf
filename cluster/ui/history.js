// Loads the history of one space and keeps it up to date.
//
// A space can have millions of versions, so only a sample of them is cached. The markers (snapshots, updates and
// rollbacks) are reloaded only after an event. The cache belongs to one uid, and is cleared if the space is recreated.
import { useEffect, useRef } from "./html.js";
import { get, readPath, spacePath } from "./session.js";
import { subscribe } from "./event-stream.js";
import { mergeRollbacks, versionAt, writerChanges } from "./history-model.js";
import { useLoad } from "./store.js";

export const PAGE_LIMIT = 1000;  // the maximum number of rows in one response
const REFRESH_MS = 2000;
const FULL_LOAD_SAMPLES = 400;
const REFRESH_SAMPLES = 40;
const CACHED_VERSIONS_MAX = 4000;
const DETAIL_VERSIONS = 50;  // loaded on each side of a selected version, and within a gap between two writers
const GAPS_PER_LOAD = 6;

const getVersions = (space, query, signal) => get(readPath(space, `/versions?${query}`), signal);

/** Loads up to `limit` evenly spaced versions in the range (`from`, `to`]. */
const sampleVersions = (space, from, to, limit, signal) =>
  to <= from ? [] : getVersions(space, `limit=${limit}&step=${Math.ceil((to - from) / limit)}&before=${to + 1}`, signal);

/** All retained events that match the filter. */
export async function loadEvents(filter, signal) {
  const query = new URLSearchParams({ ...filter, limit: PAGE_LIMIT });
  const events = [];
  let page;
  do {
    page = await get(`v1/events?${query}&index=${events.at(-1)?.seq ?? 0}`, signal);
    events.push(...page);
  } while (page.length === PAGE_LIMIT);
  return events;
}

async function loadMarkers(space, signal) {
  const [snapshots, updates, rollbackEvents, bulkRollbackEvents, oldestByResolution] = await Promise.all([
    get(readPath(space, `/snapshots?limit=${PAGE_LIMIT}`), signal),
    get(readPath(space, `/updates?limit=${PAGE_LIMIT}`), signal),
    loadEvents({ types: "rollback.confirmed", space: space.name }, signal),
    loadEvents({ types: "spaces.rolled_back" }, signal),
    get(readPath(space, "/reach"), signal).catch((problem) => {
      if (problem.code !== "not_found") throw problem;
      return {};  // this node has no archive
    }),
  ]);
  // Before the undo window, the archive retains one state per second, minute, hour or day.
  const earliest = Object.values(oldestByResolution).filter(Boolean).sort()[0] ?? null;
  return { snapshots, updates, rollbackEvents, bulkRollbackEvents, earliest };
}

const EMPTY_CACHE = { uid: null, versions: new Map(), markers: null, markersEventCount: -1 };

/**
 * Returns the history as `value`: `{info, versions, snapshots, updates, rollbacks, earliest}`. `versions` maps the LVC
 * of each sampled version to its details, and `earliest` is the time of the oldest retained state.
 *
 * `loadPeriod(fromMs, toMs)` samples a period more densely, and `loadAround(lvc)` loads the neighbours of a version.
 */
export function useHistory(space) {
  const cache = useRef(EMPTY_CACHE);
  const eventCount = useRef(0);  // the markers are outdated if this differs from `markersEventCount`
  const addToCache = (newVersions, { isFullLoad = false, oldestLvc = 0 } = {}) => {
    const entries = [...(isFullLoad ? [] : cache.current.versions), ...newVersions.map((version) => [version.lvc, version])];
    cache.current = { ...cache.current, versions: new Map(entries.filter(([lvc]) => lvc > oldestLvc)) };
  };
  const load = async (signal) => {
    const info = await get(spacePath(space), signal);
    const oldestLvc = info.undo_from_lvc;
    if (cache.current.uid !== info.uid) cache.current = { ...EMPTY_CACHE, uid: info.uid };
    const isFullLoad = cache.current.versions.size === 0 || cache.current.versions.size > CACHED_VERSIONS_MAX;
    const newestLvc = isFullLoad ? oldestLvc : Math.max(oldestLvc, ...cache.current.versions.keys());
    const samples = await sampleVersions(info, newestLvc, info.lvc, isFullLoad ? FULL_LOAD_SAMPLES : REFRESH_SAMPLES, signal);
    addToCache(samples, { isFullLoad, oldestLvc });
    // If the writer changes between two samples, each load narrows the gap until the exact version is known.
    const gaps = writerChanges(cache.current.versions, oldestLvc, info.lvc)
      .filter(([older, newer]) => newer.lvc - older.lvc > 1)
      .slice(0, GAPS_PER_LOAD);
    const sampleGap = ([older, newer]) => sampleVersions(info, older.lvc, newer.lvc - 1, DETAIL_VERSIONS, signal);
    const gapSamples = await Promise.all(gaps.map(sampleGap));
    addToCache(gapSamples.flat(), { oldestLvc });
    if (cache.current.markersEventCount !== eventCount.current) {
      const markersEventCount = eventCount.current;
      const markers = await loadMarkers(info, signal);
      cache.current = { ...cache.current, markers, markersEventCount };
    }
    const { versions, markers } = cache.current;
    return { info, versions, ...markers, rollbacks: mergeRollbacks(versions, markers, info.uid) };
  };
  const { value, problem, reload } = useLoad(load, [space], REFRESH_MS);
  useEffect(() => subscribe((event) => {
    if (event && event.space !== space && !/^(update|spaces)\./.test(event.type)) return;
    eventCount.current++;
    reload();
  }), [space]);
  const addAndReload = async (loading) => {
    try {
      addToCache(await loading);
    } catch {
      return;  // the next regular load reports the error
    }
    reload();
  };
  const lvcAt = (atMs) => versionAt(value.versions, atMs)?.lvc ?? value.info.undo_from_lvc;
  return {
    value,
    problem,
    loadPeriod: (fromMs, toMs) => {
      const lastLvc = Math.min(value.info.lvc, lvcAt(toMs) + FULL_LOAD_SAMPLES);
      return addAndReload(sampleVersions(value.info, lvcAt(fromMs), lastLvc, FULL_LOAD_SAMPLES));
    },
    loadAround: (lvc) => addAndReload(getVersions(value.info, `limit=${2 * DETAIL_VERSIONS}&before=${lvc + DETAIL_VERSIONS}`)),
  };
}
