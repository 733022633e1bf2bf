// Rollbacks of many spaces: each has a preview, and what is confirmed is what is done.
// An update that was confirmed is taken back: its spaces, and the route that it moved, as `Routes.take_back` does it.
// So is a rollback of many spaces, by its `undo`.
import { useState } from "./html.js";
import { ask, get, session } from "./session.js";
import { useChange } from "./parts.js";
import { readRoutes, wentBack } from "./rules.js";

const COUNTS = ["changed", "writes", "made", "restored"];

const refusal = (text) => Object.assign(new Error(text), { status: 409 });  // `useLoad` does not ask again

/** What the request would do to spaces. It changes nothing, so a failure leaves no outcome open. */
export async function preview({ fence, steps, ...target }, signal) {
  try {
    return await ask("POST", "v1/rollbacks", { body: { ...target, dry_run: true }, signal });
  } catch ({ message, status }) {
    throw Object.assign(new Error(message), { status });
  }
}

async function routeBack({ update, service }, signal) {
  const [route] = readRoutes((await get(`v1/keys?prefix=route/${service}/`, signal)).entries);
  if (route?.release?.update !== update) throw refusal(`The route of ${service} has changed since.`);
  return { fence: route.spaces, steps: wentBack(route, route.release.before) };
}

/**
 * `one`: a row of the history. Gives `{found, asked}`: what would be undone, and the request that does it, all at once or
 * nothing. It is made only here, so that a repeat is the same request.
 */
export async function wouldTakeBack(one, signal) {
  if (session.value.fleet && one.service && !one.undo) {  // a node would name a command that leaves the route as it is
    throw refusal(`This concerns all clusters of the fleet. Use: lastgood route rollback ${one.service} --spaces`);
  }
  const target = one.undo ? { to: one.undo, only: one.only } : { update: one.update, keep_new: true };
  const asked = { ...target, ...(one.service && await routeBack(one, signal)) };
  return { asked, found: await preview(asked, signal) };
}

/**
 * Keeps a rollback to its preview `dry`, `{asked, found}`. `confirm(reason)` gives the node's answer, or null.
 *
 * If the preview lists all its spaces, the request names these. Else the preview is made again first, and if it differs, it
 * becomes `found`, with `outdated`, and nothing is done. That happens only once, or a busy writer could keep the rollback off.
 */
export function useRollback(dry) {
  const [busy, problem, run] = useChange();
  const [newer, setNewer] = useState(null);  // {of, found}
  const outdated = newer?.of === dry;
  const found = outdated ? newer.found : dry?.found;
  const confirm = (reason) => run(async (headers) => {
    const names = found.changed > 0 && found.spaces?.length === found.changed && found.spaces.map(({ space }) => space);
    if (!names && !outdated && !problem?.open) {  // a repeat would find its own effect
      const now = await preview(dry.asked);
      if (COUNTS.some((name) => now[name] !== found[name])) {
        setNewer({ of: dry, found: now });
        return null;
      }
    }
    return ask("POST", "v1/rollbacks", { body: { ...dry.asked, ...(names && { names }), reason }, headers });
  });
  return { found, outdated, confirm, busy, problem, run };
}
