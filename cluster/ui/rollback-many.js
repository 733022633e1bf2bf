// Previews and performs rollbacks of many spaces. This includes the undo of such a rollback, and the reversal of a
// confirmed update together with its route, as in the SDK's `Routes.take_back`.
//
// A preview has the `body` of POST /v1/rollbacks, and the `report` of its dry run. In a report, `made` counts the spaces
// that were created since the target moment, `without` describes the skipped ones, and `skipped` has their reason codes.
import { get, request, session } from "./session.js";
import { pluralize } from "./format.js";
import { withoutEffect } from "./confirmation.js";
import { readRoutes, rollbackSteps } from "./route-rules.js";

const permanentError = (message) => Object.assign(new Error(message), { status: 409 });  // `useLoad` does not retry it

/** Returns the preview for `useConfirmation`. The dry run omits the route's `fence` and `steps`. */
export async function previewRollback(body, signal) {
  const { fence, steps, ...target } = body;
  const report = await withoutEffect(request("POST", "v1/rollbacks", { body: { ...target, dry_run: true }, signal }));
  const { changed, writes, made, restored, deleted, overwritten, taken, digest, spaces } = report;
  const values = spaces?.map(({ space, changes }) => [space, changes]);
  // `taken` changes if the label is given to newer snapshots, which have other values.
  return { body, report, effect: [changed, writes, made, restored, deleted, overwritten, taken, digest, values] };
}

/** Like `previewRollback`, but if the label was given to spaces individually, it selects the spaces that have it. */
export async function previewSelection(body, signal) {
  try {
    return await previewRollback(body, signal);
  } catch (problem) {
    if (body.names || !problem.overrides?.includes("names")) throw problem;
  }
  const { prefix = "", ...target } = body;
  const label = body.to.replace(/^@/, "");
  const names = new Set();
  let after;
  do {
    const page = await get(`v1/snapshots?${new URLSearchParams({ prefix, label, limit: 1000, ...(after && { after }) })}`, signal);
    for (const { space } of page.snapshots) names.add(space);
    after = page.next;
  } while (after);
  if (!names.size) throw permanentError(`No snapshot${prefix && ` of a space that begins with “${prefix}”`} has the label “${label}”.`);
  return { ...await previewRollback({ ...target, names: [...names] }, signal), labelledCount: names.size };
}

async function planRouteRollback({ update, service }, signal) {
  const [route] = readRoutes((await get(`v1/keys?prefix=route/${service}/`, signal)).entries);
  if (route?.release?.update !== update) throw permanentError(`The route of ${service} has changed since.`);
  return { fence: route.spaces, steps: rollbackSteps(route, route.release.before) };
}

/**
 * Returns the preview for atomically reversing a history entry. The body is built only here, so that a retry sends an
 * identical request.
 */
export async function previewReversal(entry, signal) {
  // The node would reject this too, but would suggest a command that does not roll back the route.
  if (session.value.fleet && entry.service && !entry.undo) {
    throw permanentError(`This concerns all clusters of the fleet. Use: lastgood route rollback ${entry.service} --spaces`);
  }
  const target = entry.undo ? { to: entry.undo, only: entry.only } : { update: entry.update, keep_new: true };
  const body = { ...target, ...(entry.service && await planRouteRollback(entry, signal)) };
  return previewRollback(body, signal);
}

/** Performs a previewed rollback. If the preview lists all affected spaces, the request is restricted to them. */
export function sendRollback({ body, report }, { reason, headers }) {
  const listsAllSpaces = report.changed > 0 && report.spaces?.length === report.changed;
  // With names and no prefix, a label would mean the newest snapshot of each space.
  const labelSelectsSpaces = body.shared_snapshot && body.prefix === undefined;
  const names = listsAllSpaces && !labelSelectsSpaces && report.spaces.map(({ space }) => space);
  return request("POST", "v1/rollbacks", { body: { ...body, ...(names && { names }), reason }, headers });
}

/** Says what a rollback did, such as "2 spaces rolled back, 1 newer space deleted". It omits the counts that are 0. */
export const describeCounts = ({ changed, made: createdSince, restored }) => [
  changed > 0 && `${pluralize(changed, "space")} rolled back`,
  createdSince > 0 && `${pluralize(createdSince, "newer space")} deleted`,
  restored > 0 && `${pluralize(restored, "deleted space")} restored`,
].filter(Boolean).join(", ");
