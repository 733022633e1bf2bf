// What happened to one space: its versions as samples, and the snapshots, updates and rollbacks between them.
import { useEffect, useRef } from "./html.js";
import { follow, get, spacePath } from "./session.js";
import { useLoad } from "./store.js";

export const LISTED = 1000;  // the most that one answer has
const EVERY_MS = 2000;
const SAMPLES = 400, FRESH = 40, KNOWN_MAX = 4000, NEAR = 50, FEW = 6;

// ---------------------------------------------------------------- loading

const versions = (space, query, signal) => get(spacePath(space, `/versions?${query}`), signal);

/** Samples of the versions after `from` up to `to`, at most `most` of them. */
const between = (space, from, to, most, signal) =>
  to <= from ? [] : versions(space, `limit=${most}&step=${Math.ceil((to - from) / most)}&before=${to + 1}`, signal);

/** All retained events that match the filter. */
async function events(filter, signal) {
  const query = new URLSearchParams({ ...filter, limit: LISTED });
  const found = [];
  let more;
  do {
    more = await get(`v1/events?${query}&index=${found.at(-1)?.seq ?? 0}`, signal);
    found.push(...more);
  } while (more.length === LISTED);
  return found;
}

async function marksOf(space, signal) {
  const [snapshots, updates, rollbacks, bulkRollbacks, reach] = await Promise.all([
    get(spacePath(space, `/snapshots?limit=${LISTED}`), signal),
    get(spacePath(space, `/updates?limit=${LISTED}`), signal),
    events({ types: "rollback.confirmed", space }, signal),
    events({ types: "spaces.rolled_back" }, signal),
    get(spacePath(space, "/reach"), signal),
  ]);
  // Not every state of before the undo window is kept, but one of each second, minute, hour or day.
  const earliest = Object.values(reach).filter(Boolean).sort()[0] ?? null;
  return { snapshots, updates, rollbacks, bulkRollbacks, earliest };
}

const NOTHING = { uid: null, known: new Map(), marks: null, marked: -1 };

/**
 * The space and its history, followed: `{info, known, snapshots, updates, turned, earliest}`, where `known` has versions by
 * number, and `earliest` is the time of the oldest state that is kept.
 * `closer(from, to)` loads more of them between two times, `beside(lvc)` all around one.
 */
export function useHistory(space) {
  const held = useRef(NOTHING);
  const heard = useRef(0);  // events; `marked` is how many there were when `marks` were asked for
  const take = (found, { whole = false, oldest = 0 } = {}) => {
    const all = [...(whole ? [] : held.current.known), ...found.map((one) => [one.lvc, one])];
    held.current = { ...held.current, known: new Map(all.filter(([lvc]) => lvc > oldest)) };
  };
  const load = async (signal) => {
    const info = await get(spacePath(space), signal);
    const oldest = info.undo_from_lvc;
    if (held.current.uid !== info.uid) held.current = { ...NOTHING, uid: info.uid };
    const whole = held.current.known.size === 0 || held.current.known.size > KNOWN_MAX;
    const top = whole ? oldest : Math.max(oldest, ...held.current.known.keys());
    take(await between(space, top, info.lvc, whole ? SAMPLES : FRESH, signal), { whole, oldest });
    // Where the writer changes between two samples, each load looks closer, until the version is known.
    const gaps = handovers(held.current.known, oldest, info.lvc).filter(([a, b]) => b.lvc - a.lvc > 1).slice(0, FEW);
    take((await Promise.all(gaps.map(([a, b]) => between(space, a.lvc, b.lvc - 1, NEAR, signal)))).flat(), { oldest });
    if (held.current.marked !== heard.current) {
      const marked = heard.current, marks = await marksOf(space, signal);
      held.current = { ...held.current, marks, marked };
    }
    const { known, marks } = held.current;
    return { info, known, ...marks, turned: turns(known, marks, info.uid) };
  };
  const { value, problem, again } = useLoad(load, [space], EVERY_MS);
  useEffect(() => follow((event) => {
    if (event && event.space !== space && !/^(update|spaces)\./.test(event.type)) return;
    heard.current++;
    again();
  }), [space]);
  const add = async (loading) => {
    try {
      take(await loading);
    } catch {
      return;  // the next load tells what is wrong
    }
    again();
  };
  const lvcAt = (atMs) => versionAt(value.known, atMs)?.lvc ?? value.info.undo_from_lvc;
  return {
    value,
    problem,
    closer: (from, to) => add(between(space, lvcAt(from), Math.min(value.info.lvc, lvcAt(to) + SAMPLES), SAMPLES)),
    beside: (lvc) => add(versions(space, `limit=${2 * NEAR}&before=${lvc + NEAR}`)),
  };
}

// ---------------------------------------------------------------- what it means

/** The rollbacks of this space, newest first: those that events tell of, and those in the undo log. A field rollback has `only`. */
function turns(known, { rollbacks, bulkRollbacks }, uid) {
  const found = new Map();
  for (const one of known.values()) if (one.kind === "rollback") found.set(one.lvc, one);
  for (const one of rollbacks) if (one.uid === uid) found.set(one.lvc, one);
  // Only the event of the whole operation names the field.
  const fieldOf = (turn) => bulkRollbacks.find(({ epoch, at }) => epoch === turn.epoch && at === turn.at)?.only;
  return [...found.values()].map((turn) => ({ ...turn, only: fieldOf(turn) })).sort((a, b) => b.lvc - a.lvc);
}

/** The ranges of versions that led to `lvc`, without those that a rollback undid. Each begins with a rollback, or 0. */
function living(turned, lvc) {
  const spans = [];
  let top = lvc;
  for (const turn of turned) {
    if (turn.lvc > top || turn.only) continue;  // after a field rollback, the other fields of those writes remain
    spans.push([turn.lvc, top]);
    top = turn.to_lvc;
  }
  return [...spans, [0, top]];
}

/** Whether what is there now came by that version: not when a rollback went back over it. */
export function lineage(turned, lvc) {
  const spans = living(turned, lvc);
  return (one) => spans.some(([from, to]) => from <= one && one <= to);
}

/** How many writes led from the version `since` to `lvc`. */
export const writesSince = (turned, lvc, since) =>
  living(turned, lvc).reduce((sum, [from, to]) => sum + Math.max(0, to - Math.max(from, since)), 0);

/** The newest version that was there at a time (ms), as far as samples know. */
export function versionAt(known, atMs) {
  let found = null;
  for (const one of known.values()) {
    if (Date.parse(one.at) <= atMs && (!found || one.lvc > found.lvc)) found = one;
  }
  return found;
}

/** Id of the snapshot of that space that was taken before an update. */
const snapshotOf = (update, space) => update.spaces.find((part) => part.space === space)?.snapshot;

/** What `?at=` names, as `{ref, lvc, at, name, bytes}`; null for now, for what is gone, and until it is loaded. */
export function momentOf(ref, { info, known, snapshots, updates }) {
  if (!ref) return null;
  if (ref.startsWith("lvc:")) {
    const lvc = Number(ref.slice(4)), one = known.get(lvc), name = `version ${lvc}`;
    if (lvc === info.undo_from_lvc) return { ref, lvc, at: lvc ? null : info.created, name, bytes: null };
    return one ? { ref, lvc, at: one.at, name, bytes: one.size } : null;
  }
  const one = snapshots.find((snapshot) => `${snapshot.id}` === ref);
  if (!one) return null;
  const update = updates.find((other) => snapshotOf(other, info.name) === one.id);
  const name = update ? `before update ${update.label}` : one.label ? `@${one.label}` : `snapshot ${one.id}`;
  return { ref, lvc: one.lvc, at: one.created, name, bytes: one.size };
}

const mark = (kind, lvc, at, ref, one) => ({ kind, lvc, at, ref, one, key: `${kind}${one.id ?? one.lvc}` });

/**
 * All that happened as rows `{kind, lvc, at, ref, one}`, newest first. `ref` names the state for `?at=` of the API, null
 * where it is not kept any more. Of many writes of one program there is one `{kind: "writes", count}` that stands for the last.
 */
export function rows({ info, known, snapshots, updates, turned, earliest }) {
  const end = info.undo_from_lvc;
  const byId = new Map(snapshots.map((one) => [one.id, one]));
  const opened = new Map(updates.map((one) => [snapshotOf(one, info.name), one]));
  const found = [
    ...snapshots.filter(({ id }) => !opened.has(id)).map((one) => mark("snapshot", one.lvc, one.created, `${one.id}`, one)),
    ...turned.map((one) => mark("rollback", one.lvc, one.at, one.lvc > end ? `lvc:${one.lvc}` : null, one)),
    ...[...opened].map(([id, one]) => mark("update", byId.get(id)?.lvc, one.opened, byId.has(id) ? `${id}` : null, one)),
  ].sort((a, b) => Date.parse(b.at) - Date.parse(a.at) || (b.lvc ?? 0) - (a.lvc ?? 0));
  // The state before the oldest write that is kept, unless a snapshot is just that.
  const below = found.findIndex((one) => one.lvc <= end);
  if (found[below]?.lvc !== end) {
    found.splice(below < 0 ? found.length : below, 0, mark("oldest", end, end ? null : info.created, `lvc:${end}`, {}));
  }
  const listed = withWrites(found, known, info);
  const older = earliest && listed.every(({ at }) => !at || at > earliest);
  return older ? [...listed, mark("earliest", undefined, earliest, earliest, {})] : listed;
}

function withWrites(marked, known, info) {
  const found = [];
  let top = info.lvc;
  for (const one of marked) {
    if (one.lvc !== undefined) {
      found.push(...writes(known, Math.max(one.lvc, info.undo_from_lvc), top));
      top = Math.min(top, one.kind === "rollback" ? one.lvc - 1 : one.lvc);
    }
    found.push(one);
  }
  return found;
}

/** Who wrote a version. Not its address: one program runs on many machines. */
const writer = ({ by, program }) => JSON.stringify([by, program]);

/** Pairs of neighbours among the known writes after `from` up to `to` whose writers differ, newest first. */
function handovers(known, from, to) {
  const sorted = [...known.values()].filter(({ lvc, kind }) => from < lvc && lvc <= to && kind !== "rollback")
    .sort((a, b) => b.lvc - a.lvc);
  return sorted.slice(1).map((older, at) => [older, sorted[at]]).filter(([a, b]) => writer(a) !== writer(b));
}

/** The versions after `from` up to `to`. A new row begins where another program wrote, so that a deploy shows. */
function writes(known, from, to) {
  const ends = [to, ...handovers(known, from, to).map(([older]) => older.lvc), from];
  return ends.slice(1).flatMap((start, at) => folded(known, start, ends[at]));
}

/** The versions after `from` up to `to` as one row, or each of them where they are few. */
function folded(known, from, to) {
  const few = to - from <= FEW;
  const found = [];
  for (let lvc = to; lvc > (few ? from : to - 1); lvc--) {
    const row = mark("writes", lvc, known.get(lvc)?.at ?? null, `lvc:${lvc}`, known.get(lvc) ?? { lvc });
    found.push({ ...row, count: few ? 1 : to - from });
  }
  return found;
}
