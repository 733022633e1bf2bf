// Combines the snapshots that one operation took of several spaces, such as those of a prefix.

/**
 * Takes snapshots that are ordered by space, and returns groups `{key, snapshots}`, newest first. A snapshot that was
 * taken on its own is a group of one. The names do not reveal a group's prefix, because it omits deleted spaces.
 */
export function groupSnapshots(snapshots) {
  const membersByKey = new Map();
  for (const snapshot of snapshots) {
    const key = JSON.stringify([snapshot.index, snapshot.created, snapshot.label]);
    if (!membersByKey.has(key)) membersByKey.set(key, []);
    membersByKey.get(key).push(snapshot);
  }
  const groups = [...membersByKey].map(([key, members]) => ({ key, snapshots: members }));
  return groups.sort((a, b) => b.snapshots[0].index - a.snapshots[0].index);
}
