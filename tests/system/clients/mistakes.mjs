// Usage: mistakes.mjs SCENARIO URL NAME. Prints a line for the outcome of each step.
import { once } from 'node:events';
import { connect, MissingBase, Outdated, UnknownOutcome, UpdateRolledBack } from './lastgood.mjs';

const [scenario, url, name] = process.argv.slice(2);
const client = connect([url]);
function describe(error) {
  if (error instanceof Outdated) return error.rolledBack ? 'rolled back' : 'conflict';
  if (error instanceof MissingBase) return 'missing base';
  if (error instanceof UnknownOutcome) return 'unknown';
  return error instanceof UpdateRolledBack ? 'failed guard' : error.code ?? error.name;
}
const report = async (step) => console.log(String(await step().catch(describe) ?? 'ok'));
const reportAdvice = (save, advice) => report(() => save.catch((error) => `${describe(error)} ${error.message.includes(advice)}`));
const earn = (state) => { state.gold += 1; };
const printGold = () => report(async () => (await client.get(name))?.gold ?? 'missing');

// Writes in every possible way through the client and a new handle.
async function writeAll() {
  const other = await client.room(name);
  const base = await other.load();
  await report(() => client.put(name, { gold: -1 }));
  await report(() => other.put({ gold: -1 }));
  await report(() => other.save({ gold: -1 }, { base }));
  await report(() => client.saveBatch([other], [{ gold: -1 }], { bases: [base] }));
  await report(() => other.change(earn));
  await report(() => other.delete());
  await report(() => client.delete(name));
}

const scenarios = {
  async 'by-name'() {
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
    const states = [await room.load(), await room.load(), await room.load()];
    states.forEach(earn);
    await report(() => room.save(states[0]));
    await report(() => room.save(states[1]));
    await report(async () => describe((await client.saveBatch([room], [states[2]])).get(name)));
    await printGold();
  },

  async concurrent() {
    const room = await client.room(name);
    await Promise.all(Array.from({ length: 8 }, async () => {
      for (let isSaved = false; !isSaved;) {
        const state = await room.load();
        earn(state);
        isSaved = await room.save(state).then(() => true, (error) => describe(error) !== 'conflict');
      }
    }));
    await printGold();
  },

  async refresh() {
    const room = await client.room(name);
    const game = await room.load();
    await room.change(earn);
    for (let round = 0; round < 3; round++) {
      await report(() => room.save(game));
      await report(() => room.save(game));
      Object.assign(game, await room.load());
    }
    earn(game);
    await report(async () => room.save(game, { base: await room.load() }));
    await report(() => room.save(game));
    await printGold();
  },

  async 'refresh-of-a-base'() {
    const room = await client.room(name);
    const game = await room.load();
    await room.change(earn);
    for (let round = 0; round < 3; round++) {
      Object.assign(game, await room.load());
      await report(() => room.save({ gold: game.gold + 1 }, { base: game }));
    }
  },

  async 'retries-after-a-shared-base'() {
    const room = await client.room(name);
    const shared = await room.load();
    await room.change(earn);
    for (let round = 0; round < 4; round++) {
      earn(shared);
      await report(() => room.save({ gold: 0 }, { base: shared }));
      await room.save({ gold: round }, { base: await room.load() });
    }
  },

  async 'constants-in-a-reused-name'() {
    const constants = [{ gold: 1 }, { gold: 2 }];
    for (let round = 0; round < 2; round++) {
      await client.delete(name);
      const room = await client.room(name);
      for (const constant of constants) await report(() => room.save(constant));
    }
    await printGold();
  },

  async 'shared-base'() {
    const room = await client.room(name);
    const base = Object.freeze(await room.load());
    const outcomes = await Promise.all([1, 2, 3].map(() => room.save({ gold: base.gold + 1 }, { base }).then(() => 'ok', describe)));
    console.log(outcomes.sort().join());
    await report(async () => describe((await client.saveBatch([room], [{ gold: 11 }], { bases: [base] })).get(name)));
    await report(() => client.saveBatch([room], [{ gold: 11 }]));
  },

  // The test makes the outcome of the first save unknown.
  async 'retry-of-a-copy'() {
    const room = await client.room(name);
    const base = await room.load();
    for (let round = 0; round < 3; round++) await report(() => room.save({ gold: base.gold + 1 }, { base }));
  },

  async put() {
    const room = await client.room(name);
    await report(() => room.put({ gold: 20 }));
    await (await client.room(name)).guard('v2', 600, () => client.put(name, { gold: -1 }).then(() => Promise.reject())).catch(() => {});
    await report(() => room.put({ gold: 30 }));
    await room.load();
    const game = { gold: 40 };
    await report(() => room.put(game));
    await report(() => room.save(game));
    await room.put(game).catch((error) => console.log(error.code, error.message.includes('use change')));
    await printGold();
  },

  // The test deletes the room, or rolls back its creation, after the first line. It then closes stdin.
  async recreated() {
    const game = await (await client.room(name)).load();
    console.log('loaded');
    await once(process.stdin.resume(), 'end');
    const [loading, fresh] = [await client.room(name), await client.room(name)];
    await loading.load();
    await report(() => loading.save(game));
    await report(() => fresh.save(game));
  },

  async 'missing-room'() {
    const newPlayer = { gold: 0 };
    const [ann, bob] = [await client.get(`${name}-new`, newPlayer), await client.get(`${name}-new`, newPlayer)];
    const room = await client.room(`${name}-new`);
    await report(() => room.save(ann));
    await report(() => room.save(bob));
  },

  async listed() {
    const { value: row } = await client.states(name).next();
    await report(() => row.room.save({ gold: row.state.gold + 1 }));
    await report(() => row.room.save({ gold: row.state.gold + 2 }));
    await printGold();
  },

  async 'listed-through-another-handle'() {
    const { value: row } = await client.states(name).next();
    const room = await client.room(name);
    await reportAdvice(room.save(row.state), 'row.room');
    await reportAdvice(room.save({ gold: 11 }, { base: row.state }), 'row.room');
    await report(() => row.room.save({ gold: 11 }, { base: row.state }));
  },

  async constant() {
    const initial = { gold: 1 };
    for (let round = 0; round < 4; round++) {
      if (round === 3) earn(initial); // it is now the state of the deleted room
      await client.delete(name);
      const room = await client.room(name);
      await room.load();
      await report(() => room.save(initial));
    }
  },

  async 'old-state-in-an-empty-room'() {
    const game = await client.get(name);
    await client.delete(name);
    const room = await client.room(name);
    for (let round = 0; round < 3; round++) await reportAdvice(room.save(game, { base: await room.load() }), 'save a copy');
    await report(() => room.save({ ...game }));
  },

  async 'race-for-an-empty-room'() {
    class Game { gold = 0; }
    const room = await client.room(`${name}-new`);
    const [ann, bob, cy, nothing] = [await room.load(new Game()), await room.load(new Game()), await room.load() ?? { gold: 0 }, await room.load()];
    await report(() => room.save(ann));
    await report(() => room.save(bob, { base: bob }));
    await room.load();
    await report(() => room.save(cy));
    await report(() => room.save({ gold: 1 }, { base: nothing }));
    await report(() => room.save({ ...ann }));
  },

  async 'undefined-base'() {
    const room = await client.room(name);
    await reportAdvice(room.save({ gold: 11 }, { base: undefined }), '{ base: state }');
    await reportAdvice(room.save({ ...await room.load() }, { base: undefined }), '{ base: state }');
  },

  async 'unseen-rollback'() {
    const room = await client.room(name);
    await (await client.room(name)).guard('v2', 600, () => client.put(name, { gold: -1 }).then(() => Promise.reject())).catch(() => {});
    await room.change(earn);
    await reportAdvice(room.put({ gold: 30 }), 'call load() on this handle');
    await room.load();
    await report(() => room.put({ gold: 30 }));
  },

  async 'number-after-a-rollback'() {
    await client.put(name, 1);
    const room = await client.room(name);
    await (await client.room(name)).guard('v2', 600, () => client.put(name, -1).then(() => Promise.reject())).catch(() => {});
    await reportAdvice(room.save(2, { base: await client.get(name) }), 'call load() on this handle');
    await report(async () => room.save(2, { base: await room.load() }));
  },

  async primitives() {
    const room = await client.room(`${name}-count`);
    const nothing = await room.load();
    await report(() => room.save(1, { base: nothing }));
    await report(() => room.save(1, { base: nothing }));
    await report(() => room.save(2));
    await report(() => room.save(2, { base: 1 }));
    await report(() => room.save(2, { base: 1 }));
    await report(() => room.save(3, { bsae: 2 }));
    await report(() => room.load());
  },

  async defaults() {
    const room = await client.room(`${name}-new`);
    const newPlayer = { items: [] };
    const [ann, bob] = [await room.load(newPlayer), await room.load(newPlayer)];
    for (const otherwise of [Symbol('missing'), Object.freeze(new (class Missing {})()), Object.freeze({ tell() {} })]) {
      await report(async () => await room.load(otherwise) === otherwise);
    }
    ann.items.push('hat');
    await report(async () => newPlayer.items.length + bob.items.length);
    await report(() => room.save(ann));
    await report(() => room.save(bob));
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
    const unused = await client.room(name);
    let resume, task;
    await room.guard('v2', 600, async () => {
      const game = await room.load();
      await room.save(game);
      await unused.load();
      task = new Promise((resolve) => { resume = resolve; }).then(async () => {
        await report(() => room.save(game));
        await report(async () => room.save(await room.load()));
        await report(() => unused.delete());
        await report(() => room.guard('v3', 600, () => room.change(earn)));
        await writeAll();
      });
      throw new Error('failed');
    }).catch(() => {});
    await room.load();
    resume();
    await task;
    await printGold();
  },

  async 'mock-agent'() {
    await client.get(name); // the first request installs the global dispatcher
    const dispatcher = globalThis[Symbol.for('undici.globalDispatcher.2')];
    const dispatch = dispatcher.dispatch.bind(dispatcher);
    dispatcher.isMockActive = true; // as in undici's MockAgent, to which `fetch` passes the body as text
    dispatcher.dispatch = (options, handler) => {
      console.log(String(options.body));
      return dispatch(options, handler);
    };
    await client.put(name, { gold: 20 });
  },

  async collections() {
    const room = await client.room(name);
    const printPath = (error) => console.log(error.name, error.message.split(' would be saved')[0]);
    const base = await room.load();
    await room.save({ teams: [{}, { tags: new Set([1]) }] }, { base }).catch(printPath);
    await room.change((state) => { state.players = new Map([['ann', 1]]); }).catch(printPath);
    await client.saveBatch([room], [new Set([1])]).catch(printPath);
    await client.put(name, { players: new Map([['ann', 1]]) }).catch(printPath);
    await printGold();
    await report(() => room.save({ empty: new Map(), tags: Object.assign(new Set([1]), { toJSON: () => [1] }) }, { base }));
  },

  async 'changing-values'() {
    const refused = [
      NaN, Infinity, new Number(NaN), new Date(NaN), Promise.resolve(1), { then() {} }, [1].values(), (async function* () {})(),
      new ArrayBuffer(1), new Uint8Array(1), new Error('a'), Object.assign(new Error('a'), { code: 1 }), /a/, new WeakMap(),
      new URLSearchParams('a=1'), new Blob(['a']), Symbol('a'), () => 1, Object.assign([1], { total: 1 }),
    ];
    for (const value of refused) {
      for (const state of [value, [value], { nested: { value } }]) {
        const error = await client.put(name, state).catch((error) => error);
        if (!(error instanceof TypeError)) console.log('saved', state);
      }
    }
    await printGold();
    class Position { x = 1; move = () => {}; }
    const converted = [new Position(), new Date(0), Temporal.Duration.from('PT5M'), Buffer.from('a'), Object.create(null), { a: undefined }, null];
    await client.put(name, converted);
    console.log(JSON.stringify(await client.get(name)) === JSON.stringify(converted));
  },

  async 'defaults-with-classes'() {
    class Player { bag = []; }
    for (const newPlayer of [new Player(), { bag: [], pet: new Player() }, { bag: [], cooldown: Temporal.Duration.from('PT5M') }]) {
      (await client.get(`${name}-new`, newPlayer)).bag.push('sword');
      console.log(newPlayer.bag.length);
    }
  },

  async 'defaults-with-methods'() {
    class Bag { items = []; add(item) { return this.items.push(item); } }
    const copyOf = (otherwise) => client.get(`${name}-new`, otherwise);
    const newPlayer = { bag: new Bag(), born: new Date(0), pets: new Map([['cat', new Bag()]]), tags: new Set(), best: Infinity, tell() {} };
    for (const player of [await copyOf(newPlayer), await copyOf(Object.freeze(newPlayer))]) {
      player.best -= 1;
      console.log(player.bag.add(1), player.pets.get('cat').add(1), player.tags.add(Math.random()).size, player.born.getTime(), player.best);
    }
    for (const otherwise of [Object.create(null), new (class Game {})()]) console.log(await copyOf(otherwise) === otherwise);
    class Hidden { #items = []; add(item) { this.#items.push(item); } }
    class Bound { items = []; add = (item) => this.items.push(item); }
    for (const bag of [new Hidden(), new Bound(), new WeakMap()]) {
      console.log(await copyOf({ bag }).catch((error) => error instanceof TypeError && error.message.includes('"bag"')));
    }
    const room = await client.room(`${name}-new`);
    await report(async () => room.save(await room.load() ?? new Bound()));
  },

  async 'defaults-with-hidden-behaviour'() {
    const copyOf = (otherwise) => client.get(`${name}-new`, otherwise);
    class Phase { constructor(label, next) { Object.freeze(Object.assign(this, { label, next })); } }
    for (const phase of [new Phase('lobby'), new Phase('lobby', Object.freeze([new Phase('game')])), new Phase('lobby', [])]) {
      console.log((await copyOf({ phase })).phase === phase);
    }
    class Bag { items = []; constructor() { Object.defineProperty(this, 'count', { enumerable: true, get() { return this.items.length; } }); } }
    const bag = await copyOf(new Bag());
    bag.items.push('sword');
    console.log(bag.count);
    const golds = new WeakMap(); // as compilers implement private members
    class Wallet { constructor() { golds.set(this, 5); } toJSON() { return { gold: golds.get(this) }; } }
    class Tally { items = []; constructor() { Object.defineProperty(this, 'count', { get: () => this.items.length }); } }
    for (const part of [new Wallet(), new Tally()]) {
      console.log(await copyOf({ part }).then(() => 'copied', (error) => error instanceof TypeError && error.message.includes('"part"')));
    }
    class Stamped { gold = 5; toJSON() { return { gold: this.gold, nonce: Math.random() }; } }
    const goldMax = 5;
    let nextId = 0;
    const copy = await copyOf({ stamped: new Stamped(), max: () => goldMax, newId: () => nextId++, isValid: (text) => /a=b/.test(text) });
    console.log(Math.min(copy.stamped.gold, copy.max()));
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
