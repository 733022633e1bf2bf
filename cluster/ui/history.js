// Loads the history of one space and keeps it up to date.
//
// A space can have millions of versions, so only a sample of them is cached. The markers (snapshots, updates and
// rollbacks) are reloaded only after an event. The cache belongs to one uid, and is cleared if the space is recreated.
import { useEffect, useRef } from "./html.js";
import { subscribe, get, spacePath } from "./session.js";
import { useLoad } from "./store.js";

export const PAGE_LIMIT = 1000;  // the maximum number of rows in one response
const REFRESH_MS = 2000;
const FULL_LOAD_SAMPLES = 400, REFRESH_SAMPLES = 40, CACHED_VERSIONS_MAX = 4000, DETAIL_VERSIONS = 50, FEW = 6;

// ---------------------------------------------------------------- loading

const getVersions = (space, query, signal) => get(spacePath(space, `/versions?${query}`), signal);

/** Loads up to `limit` evenly spaced versions in the range (`from`, `to`]. */
const sampleVersions = (space, from, to, limit, signal) =>
  to <= from ? [] : getVersions(space, `limit=${limit}&step=${Math.ceil((to - from) / limit)}&before=${to + 1}`, signal);

/** All retained events that match the filter. */
async function loadEvents(filter, signal) {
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
    get(spacePath(space, `/snapshots?limit=${PAGE_LIMIT}`), signal),
    get(spacePath(space, `/updates?limit=${PAGE_LIMIT}`), signal),
    loadEvents({ types: "rollback.confirmed", space }, signal),
    loadEvents({ types: "spaces.rolled_back" }, signal),
    get(spacePath(space, "/reach"), signal),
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
    addToCache(await sampleVersions(space, newestLvc, info.lvc, isFullLoad ? FULL_LOAD_SAMPLES : REFRESH_SAMPLES, signal), { isFullLoad, oldestLvc });
    // Where the writer changes between two samples, each load looks closer, until the version is known.
    const gaps = writerChanges(cache.current.versions, oldestLvc, info.lvc).filter(([older, newer]) => newer.lvc - older.lvc > 1).slice(0, FEW);
    addToCache((await Promise.all(gaps.map(([older, newer]) => sampleVersions(space, older.lvc, newer.lvc - 1, DETAIL_VERSIONS, signal)))).flat(), { oldestLvc });
    if (cache.current.markersEventCount !== eventCount.current) {
      const markersEventCount = eventCount.current, markers = await loadMarkers(space, signal);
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
    loadPeriod: (from, to) => addAndReload(sampleVersions(space, lvcAt(from), Math.min(value.info.lvc, lvcAt(to) + FULL_LOAD_SAMPLES), FULL_LOAD_SAMPLES)),
    loadAround: (lvc) => addAndReload(getVersions(space, `limit=${2 * DETAIL_VERSIONS}&before=${lvc + DETAIL_VERSIONS}`)),
  };
}

// ---------------------------------------------------------------- what it means

/**
 * Merges the rollbacks from events and from the undo log, newest first. In a field rollback, `only` names the field.
 */
function mergeRollbacks(versions, { rollbackEvents, bulkRollbackEvents }, uid) {
  const rollbacksByLvc = new Map();
  for (const version of versions.values()) if (version.kind === "rollback") rollbacksByLvc.set(version.lvc, version);
  for (const event of rollbackEvents) if (event.uid === uid) rollbacksByLvc.set(event.lvc, event);
  // Only the event of the whole operation names the field.
  const fieldOf = (rollback) => bulkRollbackEvents.find(({ epoch, at }) => epoch === rollback.epoch && at === rollback.at)?.only;
  return [...rollbacksByLvc.values()].map((rollback) => ({ ...rollback, only: fieldOf(rollback) })).sort((a, b) => b.lvc - a.lvc);
}

/** The ranges of versions that led to `lvc`, without those that a rollback undid. Each begins with a rollback, or 0. */
function survivingRanges(rollbacks, lvc) {
  const ranges = [];
  let rangeEnd = lvc;
  for (const rollback of rollbacks) {
    if (rollback.lvc > rangeEnd || rollback.only) continue;  // after a field rollback, the other fields of those writes remain
    ranges.push([rollback.lvc, rangeEnd]);
    rangeEnd = rollback.to_lvc;
  }
  return [...ranges, [0, rangeEnd]];
}

/** Returns a predicate that tests whether a version led to `lvc`, rather than being undone by a rollback. */
export function survivalTest(rollbacks, lvc) {
  const ranges = survivingRanges(rollbacks, lvc);
  return (candidateLvc) => ranges.some(([from, to]) => from <= candidateLvc && candidateLvc <= to);
}

/** Counts the writes between two versions that no rollback has undone. */
export const countWritesSince = (rollbacks, lvc, sinceLvc) =>
  survivingRanges(rollbacks, lvc).reduce((sum, [from, to]) => sum + Math.max(0, to - Math.max(from, sinceLvc)), 0);

/** Returns the newest sampled version that existed at a time, or null. */
export function versionAt(versions, atMs) {
  let newest = null;
  for (const version of versions.values()) {
    if (Date.parse(version.at) <= atMs && (!newest || version.lvc > newest.lvc)) newest = version;
  }
  return newest;
}

/** Returns the ID of the snapshot that an update took of a space when it began. */
const initialSnapshotId = (update, space) => update.spaces.find((part) => part.space === space)?.snapshot;

/**
 * Resolves `ref`, which is `lvc:N` or a snapshot ID, to a moment `{ref, lvc, at, name, bytes}`. Returns null if `ref`
 * is empty or not in the loaded history.
 */
export function findMoment(ref, { info, versions, snapshots, updates }) {
  if (!ref) return null;
  if (ref.startsWith("lvc:")) {
    const lvc = Number(ref.slice(4)), version = versions.get(lvc), name = `version ${lvc}`;
    if (lvc === info.undo_from_lvc) return { ref, lvc, at: lvc ? null : info.created, name, bytes: null };
    return version ? { ref, lvc, at: version.at, name, bytes: version.size } : null;
  }
  const version = snapshots.find((snapshot) => `${snapshot.id}` === ref);
  if (!version) return null;
  const update = updates.find((other) => initialSnapshotId(other, info.name) === version.id);
  const name = update ? `before update ${update.label}` : version.label ? `@${version.label}` : `snapshot ${version.id}`;
  return { ref, lvc: version.lvc, at: version.created, name, bytes: version.size };
}

const makeRow = (kind, lvc, at, ref, subject) => ({ kind, lvc, at, ref, subject, key: `${kind}${subject.id ?? subject.lvc}` });

/**
 * Returns the history as rows `{kind, lvc, at, ref, subject}`, newest first. `subject` is the snapshot, update,
 * rollback or version. `ref` is the value of `?at=` that selects its state, or null if that is no longer retained. A
 * row of the kind "writes" represents `count` consecutive versions, and refers to the last of them.
 */
export function historyRows({ info, versions, snapshots, updates, rollbacks, earliest }) {
  const end = info.undo_from_lvc;
  const byId = new Map(snapshots.map((version) => [version.id, version]));
  const opened = new Map(updates.map((version) => [initialSnapshotId(version, info.name), version]));
  const found = [
    ...snapshots.filter(({ id }) => !opened.has(id)).map((version) => makeRow("snapshot", version.lvc, version.created, `${version.id}`, version)),
    ...rollbacks.map((version) => makeRow("rollback", version.lvc, version.at, version.lvc > end ? `lvc:${version.lvc}` : null, version)),
    ...[...opened].map(([id, version]) => makeRow("update", byId.get(id)?.lvc, version.opened, byId.has(id) ? `${id}` : null, version)),
  ].sort((a, b) => Date.parse(b.at) - Date.parse(a.at) || (b.lvc ?? 0) - (a.lvc ?? 0));
  // The state before the oldest write that is kept, unless a snapshot is just that.
  const below = found.findIndex((version) => version.lvc <= end);
  if (found[below]?.lvc !== end) {
    found.splice(below < 0 ? found.length : below, 0, makeRow("oldest", end, end ? null : info.created, `lvc:${end}`, {}));
  }
  const listed = insertWriteRows(found, versions, info);
  const older = earliest && listed.every(({ at }) => !at || at > earliest);
  return older ? [...listed, makeRow("earliest", undefined, earliest, earliest, {})] : listed;
}

function insertWriteRows(markerRows, versions, info) {
  const rows = [];
  let newestLvc = info.lvc;
  for (const marker of markerRows) {
    if (marker.lvc !== undefined) {
      rows.push(...writeRows(versions, Math.max(marker.lvc, info.undo_from_lvc), newestLvc));
      newestLvc = Math.min(newestLvc, marker.kind === "rollback" ? marker.lvc - 1 : marker.lvc);
    }
    rows.push(marker);
  }
  return rows;
}

/** Identifies the writer of a version. The address is ignored, because one program runs on many machines. */
const writerKey = ({ by, program }) => JSON.stringify([by, program]);

/** Returns the adjacent sampled writes `[older, newer]` in (`from`, `to`] whose writers differ, newest first. */
function writerChanges(versions, from, to) {
  const newestFirst = [...versions.values()].filter(({ lvc, kind }) => from < lvc && lvc <= to && kind !== "rollback")
    .sort((a, b) => b.lvc - a.lvc);
  return newestFirst.slice(1).map((older, index) => [older, newestFirst[index]]).filter(([older, newer]) => writerKey(older) !== writerKey(newer));
}

/** Returns rows for the versions in (`from`, `to`]. Each change of writer starts a row, so that deploys are visible. */
function writeRows(versions, from, to) {
  const boundaries = [to, ...writerChanges(versions, from, to).map(([older]) => older.lvc), from];
  return boundaries.slice(1).flatMap((start, index) => collapseWrites(versions, start, boundaries[index]));
}

/** Returns a single row for the versions in (`from`, `to`], or one for each if there are only a few. */
function collapseWrites(versions, from, to) {
  const listsEach = to - from <= FEW;
  const rows = [];
  for (let lvc = to; lvc > (listsEach ? from : to - 1); lvc--) {
    const row = makeRow("writes", lvc, versions.get(lvc)?.at ?? null, `lvc:${lvc}`, versions.get(lvc) ?? { lvc });
    rows.push({ ...row, count: listsEach ? 1 : to - from });
  }
  return rows;
}
