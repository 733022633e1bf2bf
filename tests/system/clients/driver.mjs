// Runs the commands of tests/system/test_clients.py with the example client: one a line, and a line of answer for each.
import { createInterface } from 'node:readline';
import { connect, Outdated } from './lastgood.mjs';

const [name, ...nodes] = process.argv.slice(2);
const room = await connect(nodes, { program: 'game', token: process.env.TOKEN }).room(name);
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const versions = room.watch();
let state;

const commands = {
  load: async () => (state = await room.load({ gold: 0 })).gold,
  earn: async () => { state.gold += 1; await room.save(state); return state.gold; },
  guard: async () => { await room.guard('v2', 600, () => { console.log('guarded'); return serve(); }); return 'confirmed'; },
  watch: async () => (await versions.next()).value.lvc,
};

async function serve() {
  for (let line; (line = (await lines.next()).value) && line !== 'end';) {
    if (line === 'fail') throw new Error('failed');
    console.log(String(await commands[line]().catch((error) =>
      error instanceof Outdated ? (error.rolledBack ? 'rolled back' : 'conflict') : error.message)));
  }
}

await serve();
