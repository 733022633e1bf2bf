// Usage: mistakes.mjs SCENARIO URL NAME. Prints a line for the outcome of each step.
import { once } from 'node:events';
import { connect, Outdated } from './lastgood.mjs';

const [scenario, url, name] = process.argv.slice(2);
const client = connect([url]);
const describe = (error) => (error instanceof Outdated && error.rolledBack ? 'rolled back' : error.code ?? error.name);
const report = async (step) => console.log(String(await step().catch(describe) ?? 'ok'));
const earn = (state) => { state.gold += 1; };

// Writes in every possible way through the client and a new handle.
async function writeAll() {
  const other = await client.room(name);
  await other.load();
  await report(() => client.put(name, { gold: -1 }));
  await report(() => other.save({ gold: -1 }));
  await report(() => client.saveBatch([other], [{ gold: -1 }]));
  await report(() => other.change(earn));
  await report(() => other.delete());
  await report(() => client.delete(name));
}

const scenarios = {
  async 'by-name'() {
    const printGold = () => report(async () => (await client.get(name))?.gold ?? 'missing');
    await printGold();
    await report(() => client.delete(name));
    await printGold();
    await report(() => client.delete(name));
    await report(() => client.delete(''));
    await report(() => client.get('.'));
  },

  async 'no-name'() {
    await report(() => client.delete());
    await report(() => client.get(`${name}-missing`, 'default'));
  },

  async sequential() {
    const room = await client.room(name);
    for (let round = 0; round < 3; round++) {
      await room.load();
      const state = await room.load();
      await room.save(state);
      earn(state);
      await room.save(state);
    }
  },

  async shared() {
    const room = await client.room(name);
    for (const state of [await room.load(), await room.load(), await room.load()]) {
      earn(state);
      await room.save(state);
    }
  },

  async sort() {
    const rooms = [await client.room(name), await client.room(`${name}-poor`)];
    const change = (modify) => report(async () => (await client.change(rooms, modify, { gold: 0 })).map(({ gold }) => gold));
    await change((states) => { states.sort((a, b) => a.gold - b.gold).forEach(earn); });
    await change((states) => { states.sort((a, b) => b.gold - a.gold).forEach(earn); });
    await change((states) => { earn([...states].sort((a, b) => a.gold - b.gold)[0]); });
    await change((states) => { states.reverse(); });
    await change((states) => { states[0] = { gold: 50 }; });
    await report(async () => (await client.change(rooms, () => {})).sort((a, b) => a.gold - b.gold)[0].gold);
  },

  // The test aborts the update after the first line, and then closes stdin.
  async guard() {
    const room = await client.room(name);
    await room.guard('v2', 600, async () => {
      await report(() => client.put(name, { gold: 20 }));
      await once(process.stdin.resume(), 'end');
      await writeAll();
    }).catch(() => console.log('failed'));
    await report(async () => (await client.get(name)).gold);
    await report(() => client.put(name, { gold: 30 }));
  },

  async autosave() {
    const room = await client.room(name);
    let resume, task;
    await room.guard('v2', 600, async () => {
      await room.load();
      await room.save({ gold: -1 });
      task = new Promise((resolve) => { resume = resolve; }).then(async () => {
        await report(() => room.save({ gold: -1 }));
        const { gold } = await room.load();
        await report(() => room.save({ gold: gold + 1 }));
        await report(() => room.change(earn));
        await report(() => room.delete());
        await client.put(name, { gold: -1 }).catch((error) => console.log(error.message.includes('started in a failed guard')));
      });
      throw new Error('failed');
    }).catch(() => {});
    await room.load();
    resume();
    await task;
    await report(async () => (await client.get(name)).gold);
  },

  async straggler() {
    process.on('warning', ({ message }) => console.log(message.includes('has loaded and saved again')));
    const room = await client.room(name);
    const migrate = async () => room.save({ gold: (await room.load()).gold * 100 });
    let resume, task;
    await room.guard('v2', 600, async () => {
      task = new Promise((resolve) => { resume = resolve; }).then(async () => {
        await report(migrate);
        await report(() => room.save({ gold: -1 }));
        await report(async () => (await client.get(name)).gold);
        await migrate();
        await migrate();
      });
      throw new Error('failed');
    }).catch(() => {});
    resume();
    await task;
  },

  async collections() {
    process.on('warning', ({ message }) => console.log(message.split(' is saved')[0]));
    const serializable = Object.assign(new Set([1]), { toJSON: () => [1] });
    const teams = [{ tags: new Set([1]) }, { tags: new Set([2]) }];
    const state = { empty: new Map(), serializable, teams, players: new Map([['ann', 1]]) };
    for (let round = 0; round < 2; round++) await client.put(name, state);
  },

  async 'outliving-task'() {
    const room = await client.room(name);
    for (const fails of [true, false]) {
      let resume, task;
      await room.guard('v2', 600, () => {
        task = new Promise((resolve) => { resume = resolve; }).then(() => client.put(name, { gold: 20 }));
        if (fails) throw new Error('failed');
      }).catch(() => {});
      await room.guard('v3', 600, () => { throw new Error('failed'); }).catch(() => {}); // changes the epoch in both cases
      resume();
      await report(() => task);
    }
  },
};

await scenarios[scenario]();
