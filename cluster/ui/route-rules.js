// Parses routes from their keys, and builds the transaction steps that change them, as `lastgood route` does.
const ROUTE_KEY = /^route\/([^/]*)\/(?:(current|spaces|release)|([^/]*)\/rules)$/;

const decodeBase64 = (value) => new TextDecoder().decode(Uint8Array.from(atob(value), (character) => character.charCodeAt(0)));
const encodeBase64 = (text) => btoa(String.fromCharCode(...new TextEncoder().encode(text)));

/**
 * Groups key-value entries into one route per service:
 * - `version` is the current version, and `currentEntry` is the key that stores it.
 * - `rules` are the rules of that version, or null. `rulesEntries` has the keys of all retained rules by version.
 * - `spaces` is the name prefix of the spaces that move with the route, or null.
 * - `release` is the record of the newest release, or null. `releaseIndex` is the index of its key.
 */
export function readRoutes(entries) {
  const entriesByService = new Map();
  for (const entry of entries) {
    const [, service, part, version] = ROUTE_KEY.exec(entry.key) ?? [];
    if (service === undefined) continue;
    if (!entriesByService.has(service)) entriesByService.set(service, { service, rulesEntries: new Map(), parts: {} });
    if (part) entriesByService.get(service).parts[part] = entry;
    else entriesByService.get(service).rulesEntries.set(version, entry);
  }
  return [...entriesByService.values()].filter(({ parts }) => parts.current).map(({ service, rulesEntries, parts }) => {
    const { current: currentEntry, spaces, release } = parts;
    const version = decodeBase64(currentEntry.value);
    const rulesEntry = rulesEntries.get(version);
    return {
      service, rulesEntries, currentEntry, version,
      rules: rulesEntry ? JSON.parse(decodeBase64(rulesEntry.value)) : null,
      spaces: spaces ? decodeBase64(spaces.value) : null,
      release: release ? JSON.parse(decodeBase64(release.value)) : null,
      releaseIndex: release?.modify_index,
    };
  });
}

/** Returns the previous version of a route, or undefined if its rules are no longer retained. */
export const previousVersion = ({ rules, rulesEntries }) => rulesEntries.has(rules.previous) ? rules.previous : undefined;

/** Removes the cohorts that are routed to any of these versions. */
const withoutCohortsFor = (rules, versions) =>
  ({ ...rules, cohorts: rules.cohorts?.filter(({ target }) => !versions.includes(target)) });

/** Returns the versions that serve users outside all cohorts. */
const publicVersions = ({ default: defaultVersion, weights = [] }) => [defaultVersion, ...weights.map(({ target }) => target)];

const compareAndSetStep = ({ key, modify_index: index }, text) => ({ verb: "cas", key, index, value: encodeBase64(text) });

/** Returns steps that replace the rules, provided that the route has not changed since it was read. */
const writeRulesSteps = ({ version, currentEntry, rulesEntries }, rules) => [
  { verb: "check-index", key: currentEntry.key, index: currentEntry.modify_index },
  compareAndSetStep(rulesEntries.get(version), JSON.stringify(rules)),
];

export const setWeightSteps = (route, weight, percent) => writeRulesSteps(route, {
  ...route.rules,
  weights: route.rules.weights.map((other) => other === weight ? { ...other, percent } : other),
});

export function promotionSteps(route) {
  const [{ target }] = route.rules.weights;
  return writeRulesSteps(route, withoutCohortsFor({ ...route.rules, default: target, weights: undefined }, [target]));
}

/** Returns steps that replace the release record, or delete it if `release` is false. They fail if it has changed. */
function replaceReleaseSteps({ service, releaseIndex: index = 0 }, release) {
  const key = `route/${service}/release`;
  if (release) return [compareAndSetStep({ key, modify_index: index }, JSON.stringify(release))];
  return index ? [{ verb: "check-index", key, index }, { verb: "delete", key }] : [];
}

/**
 * Returns steps that roll a route back to its previous version. Cohorts, such as testers, also leave the withdrawn
 * versions. `earlierUpdates` are the updates of the preceding releases, which can be rolled back next.
 */
export function rollbackSteps(route, earlierUpdates = []) {
  const { currentEntry, rulesEntries, rules } = route;
  const version = previousVersion({ rulesEntries, rules });
  const rulesEntry = rulesEntries.get(version);
  const previousRules = JSON.parse(decodeBase64(rulesEntry.value));
  const withdrawnVersions = publicVersions(rules).filter((target) => !publicVersions(previousRules).includes(target));
  const restoredRules = withoutCohortsFor(previousRules, withdrawnVersions);
  const areRulesUnchanged = restoredRules.cohorts?.length === previousRules.cohorts?.length;
  const { key, modify_index: index } = rulesEntry;
  const release = earlierUpdates.length > 0
    && { version, update: earlierUpdates.at(-1), percent: 100, ended: true, before: earlierUpdates.slice(0, -1) };
  return [
    compareAndSetStep(currentEntry, version),
    areRulesUnchanged ? { verb: "check-index", key, index } : compareAndSetStep(rulesEntry, JSON.stringify(restoredRules)),
    ...replaceReleaseSteps(route, release),
  ];
}

/** Returns steps that pause the release for this reason, or resume it if the reason is null. */
export const pauseSteps = (route, reason) => replaceReleaseSteps(route, { ...route.release, paused: reason });
