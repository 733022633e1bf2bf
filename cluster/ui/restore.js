// The button that restores the spaces of a deletion in the history. activity.js describes the entries.
import { html, useState } from "./html.js";
import { get, readPath, request, spacePath } from "./session.js";
import { useLoad } from "./store.js";
import { formatCount, pluralize } from "./format.js";
import { ErrorMessage, useMutation, WriteButton } from "./components.js";
import { loadEvents } from "./history.js";

const DELETED_SPACES_MAX = 1000;
const DELETED_REFRESH_MS = 60_000;
const CONCURRENT_RESTORES = 4;  // a browser opens only six connections to a host

/** Returns the newest spaces that can be restored, or null if they are unknown. Only deletions in `entries` need them. */
export function useDeletedSpaces(entries) {
  const hasDeletions = entries?.some(({ kind }) => kind === "deletion");
  const load = (signal) => hasDeletions ? get(`v1/deleted?expired=false&limit=${DELETED_SPACES_MAX}&consistency=stale`, signal) : null;
  // Every deletion, restore and purge changes the newest entry. The end of the retention does not, so the list is also polled.
  const newestAt = entries?.[0]?.at;
  const { value } = useLoad(async (signal) => ({ spaces: await load(signal), newestAt }), [hasDeletions, newestAt], DELETED_REFRESH_MS);
  return value?.spaces ? value : null;
}

/** Returns false if `deleted`, from `useDeletedSpaces`, shows that none of the entry's spaces can be restored. */
function mayBeRestorable({ named: listedSpaces, spaces: spaceCount, began, at }, deleted) {
  if (!deleted || deleted.newestAt < at) return true;
  const isListTruncated = deleted.spaces.length === DELETED_SPACES_MAX && began <= deleted.spaces.at(-1).deleted;
  const isOfEntry = ({ name, deleted: deletedAt }) => began <= deletedAt && deletedAt <= at
    && (spaceCount > listedSpaces.length || listedSpaces.some(({ space }) => space === name));
  return isListTruncated || deleted.spaces.some(isOfEntry);
}

/** Returns the spaces that an entry deleted. If it deleted a name repeatedly, the last space counts. */
async function loadDeletedSpaces(entry) {
  const isOfEntry = (event) => entry.began <= event.at && event.at <= entry.at
    && ["by", "program", "reason"].every((field) => (event[field] ?? null) === entry[field]);
  const events = await loadEvents({ types: "space.deleted" });
  // The deletions of a rollback have no events of their own, but are in the list of deleted spaces.
  const deletions = [...events, ...await get(`v1/deleted?expired=false&limit=${DELETED_SPACES_MAX}`)];
  const laterUids = new Set(deletions.filter(({ at, deleted }) => (at ?? deleted) > entry.at).map(({ uid }) => uid));
  const spaces = events.filter(isOfEntry).map(({ space: name, uid }) => ({ name, uid, wasDeletedAgain: laterUids.has(uid) }));
  return [...new Map(spaces.map((space) => [space.name, space])).values()];
}

/** Returns null if the space exists afterwards, and otherwise the reason. Throws if the node could not decide. */
async function restoreSpace(space) {
  if (space.wasDeletedAgain) return "Deleted again later";
  try {
    await request("POST", spacePath(space.name, "/restore"), { body: { uid: space.uid } });
    return null;
  } catch (problem) {
    if (problem.code === "conflict") return "The name is in use again";
    if (problem.code === "update_in_progress") return "An open update covers the name";
    if (problem.code !== "not_found") throw problem;
  }
  return get(readPath(space)).then(() => null, (problem) => {  // it may have been restored earlier
    if (!["not_found", "gone"].includes(problem.code)) throw problem;
    return "Expired or purged";
  });
}

/** Returns the `restoredCount`, the `namesByReason` of the failures, and how many of the entry's events have expired. */
async function restoreSpaces(entry, onProgress) {
  const spaces = await loadDeletedSpaces(entry);
  const outcome = { restoredCount: 0, namesByReason: {}, unknownCount: entry.spaces - spaces.length };
  for (let start = 0; start < spaces.length; start += CONCURRENT_RESTORES) {
    const batch = spaces.slice(start, start + CONCURRENT_RESTORES);
    for (const [index, reason] of (await Promise.all(batch.map(restoreSpace))).entries()) {
      if (reason) (outcome.namesByReason[reason] ??= []).push(batch[index].name);
      else outcome.restoredCount++;
    }
    onProgress(outcome.restoredCount);
  }
  return outcome;
}

export function RestoreButton({ entry, deleted }) {
  const [busy, problem, run] = useMutation();
  const [progress, setProgress] = useState(0);
  const [outcome, setOutcome] = useState(null);
  // An entry without names summarizes the deletions and restores of many authors.
  if (!entry.named.length) return html`<div><code>lastgood space list --deleted</code></div>`;
  if (!outcome && !busy && !problem && !mayBeRestorable(entry, deleted)) {
    return html`<div class="dim">Already restored or no longer retained</div>`;
  }
  if (outcome?.restoredCount >= entry.spaces) return html`<div role="status">${pluralize(outcome.restoredCount, "space")} restored.</div>`;
  const restore = async () => setOutcome(await run(() => restoreSpaces(entry, setProgress)));
  return html`<div class="buttons"><${WriteButton} disabled=${busy} onClick=${restore}>
      ${busy ? `Restoring … ${formatCount(progress)} of ${formatCount(entry.spaces)}` : "Restore"}<//></div>
    ${(outcome || problem) && html`<div class="outcome">
      <${ErrorMessage} problem=${problem}>. Click “Restore” to continue.<//>
      ${outcome && html`<ul class="warnings warning" role="status">
        <li><b>${formatCount(outcome.restoredCount)} of ${pluralize(entry.spaces, "space")} restored.</b></li>
        ${Object.entries(outcome.namesByReason).map(([reason, names]) => html`<li>${reason}: ${names.join(", ")}</li>`)}
        ${outcome.unknownCount > 0 && html`<li>The records of ${pluralize(outcome.unknownCount, "deletion")} have expired.${" "}
          <code>lastgood space list --deleted</code> lists the spaces that can still be restored.</li>`}
      </ul>`}
    </div>`}`;
}
