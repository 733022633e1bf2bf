// Like driver.mjs, for the calls that were added in 0.7.0. A command is `verb:room,room:argument`.
import { createInterface } from 'node:readline';
import { connect, Outdated, UnknownOutcome } from './lastgood.mjs';

const [prefix, ...nodes] = process.argv.slice(2);
const client = connect(nodes, { token: process.env.TOKEN, pause: !process.env.NO_PAUSE }), handles = new Map();
const loaded = new Map(); // the next base of each handle
let calls = 0, listed = [];

function describe(error) {
  if (error instanceof Outdated) return error.rolledBack ? 'rolled back' : 'conflict';
  return error instanceof UnknownOutcome ? 'unknown' : error.code ?? error.message;
}

// The first room gains one coin, and each other room loses one.
async function change(rooms, then = () => {}) {
  const modify = (states) => {
    calls += 1;
    states.forEach((state, i) => { state.gold = (state.gold ?? 0) + (i ? -1 : 1); });
    return then(states);
  };
  const states = rooms.length === 1 ? [await rooms[0].change((state) => modify([state]), {})] : await client.change(rooms, modify, {});
  return states.map(({ gold }) => gold);
}

async function list(options) {
  listed = [];
  for await (const row of client.states(prefix, options)) listed.push(row);
  return listed.map(({ space, state }) => `${space.slice(prefix.length)}=${state?.gold ?? state ?? ''}`);
}

const commands = {
  change: (rooms) => change(rooms),
  calls: () => calls,
  concurrently: async (rooms, count) => {
    await Promise.all(Array.from({ length: count }, () => change(rooms)));
  },
  crosswise: async (rooms, count) => {
    await Promise.all([rooms, [...rooms].reverse()].map((order) => commands.concurrently(order, count)));
  },
  failing: (rooms) => change(rooms, () => { throw new Outdated(false); }),
  slow: (rooms) => change(rooms, () => new Promise((resolve) => { setTimeout(resolve, 1050); })),
  nested: (rooms) => change(rooms, async () => { await change(rooms.slice(-1)); }),
  pad: (rooms, bytes) => change(rooms, (states) => states.forEach((state) => { state.pad = 'x'.repeat(bytes); })),
  guarded: (rooms) => rooms[0].guard('v2', 600, () => change(rooms)),
  existing: async (_, name) => { await client.room(prefix + name, { create: false }); },
  load: async ([room]) => { loaded.set(room, await room.load()); },
  save: ([room]) => room.save(Object.assign(loaded.get(room), { gold: -1 })),
  list: (_, where) => list({ where }),
  parts: (_, path) => list({ path }),
  batch: async (_, gold) => {
    const rooms = listed.map(({ room }) => room), states = listed.map(({ state }) => ({ ...state, gold: Number(gold) }));
    const failures = await client.saveBatch(rooms, states, { bases: rooms.map((room) => loaded.get(room)) });
    for (const [i, { space, room }] of listed.entries()) if (!failures.has(space)) loaded.set(room, states[i]);
    return [...failures].map(([name, error]) => `${name.slice(prefix.length)}=${describe(error)}`);
  },
  close: async () => { for (const { room } of listed) await room.delete(); },

  // These commands have no equivalent in Go.
  returning: (rooms) => change(rooms, () => ({ gold: 100 })),
  'bare-filter': (_, where) => list(where),
  'misnamed-filter': (_, filter) => list({ filter }),
  'no-default': ([room]) => room.change(() => {}),
  overlap: async ([room]) => {
    const save = (state) => room.save(state, { base: loaded.get(room) }).then(() => loaded.set(room, state) && 'saved', describe);
    return (await Promise.all([1, 2, 3].map((gold) => save({ gold })))).sort();
  },
  later: (rooms) => new Promise((resolve) => change(rooms, () => { setTimeout(() => resolve(change(rooms))); })),
  impatient: async (_, name) => {
    const room = await connect(nodes, { patienceMs: 50 }).room(prefix + name);
    const slow = change([room], async () => { await queued; }), queued = change([room]).catch(describe);
    return [await slow, await queued, await change([room])];
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [verb, joined, argument] = line.split(':'), names = joined ? joined.split(',') : [];
  try {
    for (const name of names) if (!handles.has(name)) handles.set(name, await client.room(prefix + name));
    console.log(String(await commands[verb](names.map((name) => handles.get(name)), argument) ?? '') || 'ok');
  } catch (error) {
    console.log(describe(error));
  }
}
