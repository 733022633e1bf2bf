// Routes as keys hold them: which version's rules are in force, and the changes of them. `lastgood route` writes the same.
const KEY = /^route\/([^/]*)\/(?:(current|spaces|release)|([^/]*)\/rules)$/;

const decode = (value) => new TextDecoder().decode(Uint8Array.from(atob(value), (one) => one.charCodeAt(0)));
const encode = (text) => btoa(String.fromCharCode(...new TextEncoder().encode(text)));

/**
 * Routes in the order of their services: `version` names the `rules` in force, null if there are none. `spaces`: how those
 * begin that move with it, null if none do. `release`: the newest one, as `noted` by the change of that index.
 */
export function readRoutes(entries) {
  const found = new Map();
  for (const entry of entries) {
    const [, service, part, version] = KEY.exec(entry.key) ?? [];
    if (service === undefined) continue;
    if (!found.has(service)) found.set(service, { service, kept: new Map(), parts: {} });
    if (part) found.get(service).parts[part] = entry;
    else found.get(service).kept.set(version, entry);
  }
  return [...found.values()].filter(({ parts }) => parts.current).map(({ service, kept, parts }) => {
    const { current, spaces, release } = parts, version = decode(current.value), entry = kept.get(version);
    return {
      service, kept, current, version,
      rules: entry ? JSON.parse(decode(entry.value)) : null,
      spaces: spaces ? decode(spaces.value) : null,
      release: release ? JSON.parse(decode(release.value)) : null,
      noted: release?.modify_index,
    };
  });
}

/** The version whose rules were in force before, undefined if they are not kept. */
export const before = ({ rules, kept }) => kept.has(rules.previous) ? rules.previous : undefined;

/** No cohort leads to one of these versions. */
const without = (rules, versions) =>
  ({ ...rules, cohorts: rules.cohorts?.filter(({ target }) => !versions.includes(target)) });

/** The versions that users meet who belong to no cohort. */
const met = ({ default: all, weights = [] }) => [all, ...weights.map(({ target }) => target)];

const change = ({ key, modify_index: index }, text) => ({ verb: "cas", key, index, value: encode(text) });

/** Steps that write rules if the route is still the one that was read. */
const written = ({ version, current, kept }, rules) => [
  { verb: "check-index", key: current.key, index: current.modify_index },
  change(kept.get(version), JSON.stringify(rules)),
];

export const weighted = (route, weight, percent) => written(route, {
  ...route.rules,
  weights: route.rules.weights.map((one) => one === weight ? { ...one, percent } : one),
});

export function promoted(route) {
  const [{ target }] = route.rules.weights;
  return written(route, without({ ...route.rules, default: target, weights: undefined }, [target]));
}

/** The note of the newest release gives way to `release`, unless somebody has changed it. */
const renoted = ({ service, noted: index = 0 }, release, key = `route/${service}/release`) =>
  release ? [change({ key, modify_index: index }, JSON.stringify(release))]
  : index ? [{ verb: "check-index", key, index }, { verb: "delete", key }] : [];

/** Testers go back too. `earlier`: updates of the releases that led to the version before, which can be taken back next. */
export function wentBack(route, earlier = []) {
  const { current, kept, rules } = route;
  const version = before({ kept, rules }), entry = kept.get(version), old = JSON.parse(decode(entry.value));
  const back = without(old, met(rules).filter((one) => !met(old).includes(one)));
  const same = back.cohorts?.length === old.cohorts?.length;
  const { key, modify_index: index } = entry;
  const release = earlier.length > 0 && { version, update: earlier.at(-1), percent: 100, ended: true, before: earlier.slice(0, -1) };
  return [
    change(current, version),
    same ? { verb: "check-index", key, index } : change(entry, JSON.stringify(back)),
    ...renoted(route, release),
  ];
}

/** The release waits, for that reason; null: it goes on. */
export const noted = (route, paused) => renoted(route, { ...route.release, paused });
