// An update that was confirmed is taken back: its spaces, and the route that it moved, as `Routes.take_back` does it.
// So is a rollback of many spaces, by its `undo`.
import { ask, get, session } from "./session.js";
import { readRoutes, wentBack } from "./rules.js";

const refusal = (text) => Object.assign(new Error(text), { status: 409 });  // `useLoad` does not ask again

/** The command that takes it back, if it was a step of a fleet: a node would take back only its own cluster's part. */
async function ofFleet({ update, undo, only, service }, signal) {
  if (undo) return undo.startsWith("@before-rollback-fleet-") && `lastgood rollback ${undo}${only ? ` --only '${only}'` : ""}`;
  if (!session.value.fleet) return null;
  if (service) return `lastgood route rollback ${service} --spaces`;
  const whole = /^fleet\/update\/(?:(\d+)\/$)?/.exec((await get(`v1/updates/${update}`, signal)).keys ?? "");
  return whole && `lastgood rollback --update ${whole[1] ?? update} --keep-new`;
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
  const command = await ofFleet(one, signal);
  if (command) throw refusal(`It was over all clusters of the fleet, and the console reaches only this one. Use: ${command}`);
  const target = one.undo ? { to: one.undo, only: one.only } : { update: one.update, keep_new: true };
  const asked = { ...target, ...(one.service && await routeBack(one, signal)) };
  return { asked, found: await ask("POST", "v1/rollbacks", { body: { ...target, dry_run: true }, signal }) };
}

export const takeBack = (asked, reason, headers) => ask("POST", "v1/rollbacks", { body: { ...asked, reason }, headers });
