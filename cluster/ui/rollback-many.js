// Previews and performs rollbacks of many spaces. This includes the undo of such a rollback, and the reversal of a
// confirmed update together with its route, as in the SDK's `Routes.take_back`.
//
// A preview is `{body, report}`: the body of POST /v1/rollbacks, and the response to its dry run. In a report, `made`
// counts the spaces that were created since the target moment, and `without` lists those that are skipped.
import { useState } from "./html.js";
import { get, request, session } from "./session.js";
import { useMutation } from "./components.js";
import { readRoutes, rollbackSteps } from "./route-rules.js";

const COMPARED_COUNTS = ["changed", "writes", "made", "restored"];

const permanentError = (message) => Object.assign(new Error(message), { status: 409 });  // `useLoad` does not retry it

/**
 * Returns the report of a dry run, which omits the route's `fence` and `steps`. It changes nothing, so its errors are
 * stripped of `isOutcomeUnknown`.
 */
export async function previewRollback({ fence, steps, ...target }, signal) {
  try {
    return await request("POST", "v1/rollbacks", { body: { ...target, dry_run: true }, signal });
  } catch ({ message, status }) {
    throw Object.assign(new Error(message), { status });
  }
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
  return { body, report: await previewRollback(body, signal) };
}

/**
 * Makes a rollback match its preview. `confirm(reason)` returns the node's response, or null.
 *
 * If the preview lists all affected spaces, the request is restricted to them. Otherwise the dry run is repeated first.
 * If its counts differ, nothing is rolled back: it replaces `report`, and `isOutdated` is set. That happens only once,
 * so that a busy writer cannot prevent the rollback.
 */
export function useRollback(preview) {
  const [busy, problem, run] = useMutation();
  const [refreshed, setRefreshed] = useState(null);  // a newer `report`, and the `preview` to which it belongs
  const isOutdated = refreshed?.preview === preview;
  const report = isOutdated ? refreshed.report : preview?.report;
  const confirm = (reason) => run(async (headers) => {
    const listsAllSpaces = report.changed > 0 && report.spaces?.length === report.changed;
    const names = listsAllSpaces && report.spaces.map(({ space }) => space);
    // A retry skips the check, because it might see the effect of its own first attempt.
    if (!listsAllSpaces && !isOutdated && !problem?.isOutcomeUnknown) {
      const currentReport = await previewRollback(preview.body);
      if (COMPARED_COUNTS.some((name) => currentReport[name] !== report[name])) {
        setRefreshed({ preview, report: currentReport });
        return null;
      }
    }
    return request("POST", "v1/rollbacks", { body: { ...preview.body, ...(names && { names }), reason }, headers });
  });
  return { report, isOutdated, confirm, busy, problem, run };
}
