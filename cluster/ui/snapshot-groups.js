// Combines the snapshots that one operation took of several spaces, such as those of a prefix.

function commonPrefix(first, last) {
  let length = 0;
  while (length < first.length && first[length] === last[length]) length++;
  return first.slice(0, length);
}

/**
 * Takes snapshots that are ordered by space, and returns groups `{key, snapshots, prefix}`, newest first. A snapshot
 * that was taken on its own is a group of one.
 */
export function groupSnapshots(snapshots) {
  const membersByKey = new Map();
  for (const snapshot of snapshots) {
    const key = JSON.stringify([snapshot.index, snapshot.created, snapshot.label]);
    if (!membersByKey.has(key)) membersByKey.set(key, []);
    membersByKey.get(key).push(snapshot);
  }
  const groups = [...membersByKey].map(([key, members]) =>
    ({ key, snapshots: members, prefix: commonPrefix(members[0].space, members.at(-1).space) }));
  return groups.sort((a, b) => b.snapshots[0].index - a.snapshots[0].index);
}

/** Whether a rollback of the group's prefix to its label selects exactly the group, given all snapshots of the prefix. */
export function isSelectedByLabel(group, allSnapshots) {
  const [{ label, index }] = group.snapshots;
  const memberUids = new Set(group.snapshots.map(({ uid }) => uid));
  const competes = (snapshot) => snapshot.label === label && snapshot.space.startsWith(group.prefix)
    && (snapshot.index > index || !memberUids.has(snapshot.uid));
  return !!label && !allSnapshots.some(competes);
}
