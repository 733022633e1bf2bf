// An update that was confirmed is taken back: its spaces, and the route that it moved, as `Routes.take_back` does it.
// So is a rollback of many spaces, by its `undo`.
import { ask, get, session } from "./session.js";
import { readRoutes, wentBack } from "./rules.js";

const refusal = (text) => Object.assign(new Error(text), { status: 409 });  // `useLoad` does not ask again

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
  return { asked, found: await ask("POST", "v1/rollbacks", { body: { ...target, dry_run: true }, signal }) };
}

export const takeBack = (asked, reason, headers) => ask("POST", "v1/rollbacks", { body: { ...asked, reason }, headers });
