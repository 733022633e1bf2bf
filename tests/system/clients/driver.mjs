// Runs the commands of tests/system/sdk/test_clients.py with the example client: one a line, and a line of answer for each.
import { createInterface } from 'node:readline';
import { connect, Outdated, UnknownOutcome } from './lastgood.mjs';

const [name, ...nodes] = process.argv.slice(2);
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
let room, versions, state;

const commands = {
  load: async () => (state = await room.load({ gold: 0 })).gold,
  earn: () => { state.gold += 1; return commands.save(); },
  save: async () => { await room.save(state); return state.gold; },
  copy: async () => { await room.save(await room.load()); return 'copied'; },
  types: async () => (await room.load()).map((value) => `${value.constructor.name}:${value}`).join(' '),
  delete: async () => { await room.delete(); return 'deleted'; },
  guard: async () => { await room.guard('v2', 600, () => { console.log('guarded'); return serve(); }); return 'confirmed'; },
  watch: async () => (await (versions ??= room.watch()).next()).value.lvc,
};

async function run(line) {
  try {
    room ??= await connect(nodes, { program: 'game', token: process.env.TOKEN }).room(name);
    return await commands[line]();
  } catch (error) {
    if (error instanceof Outdated) return error.rolledBack ? 'rolled back' : 'conflict';
    return error instanceof UnknownOutcome ? 'unknown' : [error.code, error.message].filter(Boolean).join(': ').split('\n')[0];
  }
}

async function serve() {
  for (let line; (line = (await lines.next()).value) && line !== 'end';) {
    if (line === 'fail') throw new Error('failed');
    console.log(String(await run(line)));
  }
}

await serve();
