// Interprets the history that `useHistory` has loaded: which writes survive, and which rows and moments it contains.
// An LVC (logical version counter) is the number of a version.
import { kindDescriber } from "./snapshot-kinds.js";

const SEPARATE_WRITES_MAX = 6;

/**
 * Merges the rollbacks from events and from the undo log, newest first. In a field rollback, `only` names the field.
 */
export function mergeRollbacks(versions, { rollbackEvents, bulkRollbackEvents }, uid) {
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
    const lvc = Number(ref.slice(4));
    const version = versions.get(lvc);
    const name = `version ${lvc}`;
    if (lvc === info.undo_from_lvc) return { ref, lvc, at: lvc ? null : info.created, name, bytes: null };
    return version ? { ref, lvc, at: version.at, name, bytes: version.size } : null;
  }
  const snapshot = snapshots.find(({ id }) => `${id}` === ref);
  if (!snapshot) return null;
  const update = updates.find((candidate) => initialSnapshotId(candidate, info.name) === snapshot.id);
  const snapshotName = snapshot.label ?? `snapshot ${snapshot.id}`;
  const name = update ? `before update ${update.label}` : snapshotName;
  return { ref, lvc: snapshot.lvc, at: snapshot.created, name, bytes: snapshot.size };
}

const makeRow = (kind, lvc, at, ref, subject) => ({ kind, lvc, at, ref, subject, key: `${kind}${subject.id ?? subject.lvc}` });

/**
 * Returns the history as rows `{kind, lvc, at, ref, subject}`, newest first. `subject` is the snapshot, update,
 * rollback or version. `ref` is the value of `?at=` that selects its state, or null if that is no longer retained. A
 * row of the kind "writes" represents `count` consecutive versions, and refers to the last of them.
 */
export function historyRows({ info, versions, snapshots, updates, rollbacks, earliest }) {
  const oldestLvc = info.undo_from_lvc;
  const snapshotsById = new Map(snapshots.map((snapshot) => [snapshot.id, snapshot]));
  const updatesBySnapshotId = new Map(updates.map((update) => [initialSnapshotId(update, info.name), update]));
  const describeKind = kindDescriber(snapshots);
  const snapshotRows = snapshots
    .filter(({ id }) => !updatesBySnapshotId.has(id))
    .map((snapshot) => ({
      ...makeRow("snapshot", snapshot.lvc, snapshot.created, `${snapshot.id}`, snapshot), kindText: describeKind(snapshot),
    }));
  const rollbackRows = rollbacks.map((rollback) =>
    makeRow("rollback", rollback.lvc, rollback.at, rollback.lvc > oldestLvc ? `lvc:${rollback.lvc}` : null, rollback));
  const updateRows = [...updatesBySnapshotId].map(([id, update]) =>
    makeRow("update", snapshotsById.get(id)?.lvc, update.opened, snapshotsById.has(id) ? `${id}` : null, update));
  const markerRows = [...snapshotRows, ...rollbackRows, ...updateRows];
  markerRows.sort((a, b) => Date.parse(b.at) - Date.parse(a.at) || (b.lvc ?? 0) - (a.lvc ?? 0));

  // The start of the undo window gets a row of its own, unless a marker has exactly that version.
  const oldestIndex = markerRows.findIndex((row) => row.lvc <= oldestLvc);
  if (markerRows[oldestIndex]?.lvc !== oldestLvc) {
    const oldestRow = makeRow("oldest", oldestLvc, oldestLvc ? null : info.created, `lvc:${oldestLvc}`, {});
    markerRows.splice(oldestIndex < 0 ? markerRows.length : oldestIndex, 0, oldestRow);
  }
  const rows = insertWriteRows(markerRows, versions, info);
  const hasEarlierStates = earliest && rows.every(({ at }) => !at || at > earliest);
  return hasEarlierStates ? [...rows, makeRow("earliest", undefined, earliest, earliest, {})] : rows;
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
export function writerChanges(versions, from, to) {
  const newestFirst = [...versions.values()].filter(({ lvc, kind }) => from < lvc && lvc <= to && kind !== "rollback")
    .sort((a, b) => b.lvc - a.lvc);
  const adjacentPairs = newestFirst.slice(1).map((older, index) => [older, newestFirst[index]]);
  return adjacentPairs.filter(([older, newer]) => writerKey(older) !== writerKey(newer));
}

/** Returns rows for the versions in (`from`, `to`]. Each change of writer starts a row, so that deploys are visible. */
function writeRows(versions, from, to) {
  const boundaries = [to, ...writerChanges(versions, from, to).map(([older]) => older.lvc), from];
  return boundaries.slice(1).flatMap((start, index) => collapseWrites(versions, start, boundaries[index]));
}

/** Returns a single row for the versions in (`from`, `to`], or one for each if there are only a few. */
function collapseWrites(versions, from, to) {
  const listsEach = to - from <= SEPARATE_WRITES_MAX;
  const rows = [];
  for (let lvc = to; lvc > (listsEach ? from : to - 1); lvc--) {
    const row = makeRow("writes", lvc, versions.get(lvc)?.at ?? null, `lvc:${lvc}`, versions.get(lvc) ?? { lvc });
    rows.push({ ...row, count: listsEach ? 1 : to - from });
  }
  return rows;
}
