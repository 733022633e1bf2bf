// Explains why a snapshot has its kind, by the rules of tools/cli/snapshots/kinds.py.
import { formatCount, pluralize } from "./format.js";

const THRESHOLD_TEXTS = {
  dirty_ratio: "dirty page threshold reached", lvc_delta: "version threshold reached", chain: "chain threshold reached",
};
const OCCASION_TEXTS = {
  interval: "periodic", first: "periodic", rollback: "before a rollback", update: "before an update", import: "for an import",
  moment: "target of a rollback", temporary: "temporary",
};

/** Returns a function that describes any of these snapshots, as in `full: first snapshot`. */
export function kindDescriber(snapshots) {
  const known = new Map(snapshots.map((snapshot) => [`${snapshot.space}@${snapshot.id}`, snapshot]));
  return (snapshot) => `${snapshot.kind}: ${explain(snapshot, (id) => known.get(`${snapshot.space}@${id}`))}`;
}

/** Counts snapshots that were taken together, as in `2 full (first snapshot), 3 incremental (4 of 300 pages)`. */
export function describeKinds(snapshots) {
  const totals = new Map();
  for (const snapshot of snapshots) {
    const key = `${snapshot.kind} ${snapshot.reason} ${snapshot.id === 1}`;
    if (!totals.has(key)) totals.set(key, { ...snapshot, count: 0, pages: 0, dirty_pages: 0 });
    const total = totals.get(key);
    total.count += 1;
    total.pages += snapshot.pages;
    total.dirty_pages += snapshot.dirty_pages;
  }
  return [...totals.values()].sort((a, b) => b.count - a.count)
    .map((total) => `${formatCount(total.count)} ${total.kind} (${explain(total, () => undefined)})`).join(", ");
}

function explain(snapshot, findById) {
  const { id, kind, reason } = snapshot;
  if (reason in THRESHOLD_TEXTS) return counterText(snapshot, findById) ?? THRESHOLD_TEXTS[reason];
  const cause = kind === "full" ? id === 1 && reason !== "moment" && "first snapshot" : changedPagesText(snapshot);
  return [cause, OCCASION_TEXTS[reason]].filter(Boolean).join(", ") || "new baseline requested or due";
}

/** A space that has shrunk can have more dirty pages than pages. */
const changedPagesText = ({ dirty_pages: dirtyPages, pages }) =>
  dirtyPages > pages ? `${pluralize(dirtyPages, "page")} changed` : `${formatCount(dirtyPages)} of ${pluralize(pages, "page")}`;

/** Returns the value of the counter that triggered an automatic snapshot, or null if it is unknown. */
function counterText(snapshot, findById) {
  if (snapshot.reason === "dirty_ratio" && snapshot.kind === "hybrid") {
    const percent = Math.floor(100 * snapshot.dirty_pages / Math.max(1, snapshot.pages));
    return percent >= 1 && percent <= 100 ? `${percent}% of the pages changed` : changedPagesText(snapshot);
  }
  const baseline = snapshot.reason === "lvc_delta" && previousBaseline(snapshot, findById);
  if (!baseline || baseline.epoch !== snapshot.epoch) return null;  // A rollback restores the counter to an earlier value.
  return `${pluralize(snapshot.lvc - baseline.lvc, "version")} since snapshot ${baseline.id}`;
}

function previousBaseline(snapshot, findById) {
  if (snapshot.base) return findById(snapshot.base);
  let earlier = findById(snapshot.id - 1);
  while (earlier && (earlier.kind === "incremental" || ["temporary", "moment"].includes(earlier.reason))) earlier = findById(earlier.id - 1);
  return earlier;
}
