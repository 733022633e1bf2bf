// Usage: put.mjs URL PREFIX KEY...
import { connect, Incomplete, spaceKey, spaceName } from './lastgood.mjs';

const [url, prefix, ...keys] = process.argv.slice(2), client = connect([url]);
await client.put(`${prefix}a`, { gold: 1 });
for (const name of ['b', 'b']) console.log(await client.put(prefix + name, { gold: 2 }, { ifAbsent: true }));
await client.room(`${prefix}c`);
await client.put(`${prefix}c`, 3).catch((error) => console.log(error.code));
const listing = client.states(prefix, { where: 'gold > 0' });
try {
  for await (const row of listing) console.log(row.space);
} catch (error) {
  if (!(error instanceof Incomplete)) throw error;
  console.log(`incomplete ${[...error.unreadable.keys()]}`);
}
console.log(`${listing.seen} ${listing.unknown}`);
for (const name of listing.undecidable.keys()) console.log(`undecidable ${name}`);
for (const key of keys) console.log(`${spaceName(key)} ${spaceKey(spaceName(key)) === key}`);
