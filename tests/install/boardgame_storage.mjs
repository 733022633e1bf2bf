// Checks the boardgame.io adapter against the framework's in-memory store, and under the races that bots rarely cause.
import assert from 'node:assert/strict';
import { InitializeGame } from 'boardgame.io/dist/cjs/internal.js';
import { Master } from 'boardgame.io/dist/cjs/master.js';
import { Server } from 'boardgame.io/dist/cjs/server.js';
import { connect } from 'lastgood';
import { Nim } from './game.mjs';
import { replay } from './replay.mjs';
import { LastgoodStorage } from './storage.mjs';

const nodes = process.env.LASTGOOD_ENDPOINTS.split(',');
const db = new LastgoodStorage(connect(nodes), { prefix: 'check-' }), reference = Server({ games: [], origins: false }).db;
const everything = { state: true, initialState: true, metadata: true, log: true };
const asJson = (value) => JSON.parse(JSON.stringify(value));
const both = (method, ...args) => Promise.all([db, reference].map((store) => store[method](...args)));

for (const [updatedAt, id] of ['plain', '-_', 'with space/é', 'x'.repeat(200)].entries()) {
  assert.deepEqual(await db.fetch(id, everything), {});
  const metadata = { gameName: updatedAt % 2 ? 'nim' : 'go', players: { 0: {}, 1: {} }, updatedAt };
  await both('createMatch', id, { initialState: { _stateID: 0 }, metadata });
  await both('setState', id, { _stateID: 1 }, [{ _stateID: 0 }]);
  await Promise.all([
    both('setState', id, { _stateID: 2 }, [{ _stateID: 1 }]),
    both('setMetadata', id, { ...metadata, ...(updatedAt > 1 && { gameover: false }) }),
  ]);
  for (const wanted of [everything, { log: true }]) assert.deepEqual(...asJson(await both('fetch', id, wanted)));
}
await Promise.all([both('wipe', '-_'), both('wipe', 'unknown')]);
const conditions = [{ isGameover: true }, { isGameover: false }, { updatedBefore: 2 }, { updatedAfter: 0 }];
for (const filter of [undefined, { gameName: 'nim' }, ...conditions.map((where) => ({ where }))]) {
  assert.deepEqual(...(await both('listMatches', filter)).map((ids) => ids.sort()));
}

// Two requests rewrite the same metadata.
const metadata = async () => (await db.fetch('plain', everything)).metadata;
const [joining, ending] = [await metadata(), await metadata()];
joining.players[1].name = 'bob';
delete joining.updatedAt;
await Promise.all([db.setMetadata('plain', joining), db.setMetadata('plain', { ...ending, gameover: 1 })]);
assert.deepEqual(await metadata(), { ...joining, gameover: 1 });

// A move that was computed before a rollback arrives after it.
const rollback = { method: 'POST', headers: { 'content-type': 'application/json' }, body: '{"to": "lvc:2"}' };
assert.ok((await fetch(`${nodes[0]}/v1/spaces/check-plain/rollback`, rollback)).ok);
await db.setState('plain', { _stateID: 3 }, [{ _stateID: 2 }]);
assert.deepEqual(asJson(await db.fetch('plain', { state: true, log: true })), { state: { _stateID: 1 }, log: [{ _stateID: 0 }] });

// A repair is saved between the framework's fetch and its save of a move that takes two stones.
const replayNim = (state, log) => replay(Nim, state, log);
for (const [index, [replayMove, repairedStones, expected]] of [
  [replayNim, 30, { stones: 28, moves: 1 }],
  [replayNim, 1, { stones: 1, moves: 0 }],
  [undefined, 30, { stones: 30, moves: 0 }],
].entries()) {
  const id = `repaired-${index}`, client = connect(nodes);
  const storage = new LastgoodStorage(client, { prefix: 'check-', replay: replayMove });
  await storage.createMatch(id, { initialState: InitializeGame({ game: Nim, numPlayers: 2 }), metadata: {} });
  const setState = storage.setState.bind(storage);
  storage.setState = async (...args) => {
    await (await client.room(`check-${id}`)).change((match) => { match.state.G.stones = repairedStones; });
    await setState(...args);
  };
  const move = { type: 'MAKE_MOVE', payload: { type: 'take', args: [2], playerID: '0' } };
  await new Master(Nim, storage, { sendAll() {} }).onUpdate(move, 0, id, '0');
  const { state, log } = await storage.fetch(id, everything);
  const moves = log.filter(({ action }) => action.type === 'MAKE_MOVE').length;
  assert.deepEqual({ stones: state.G.stones, moves }, expected);
}

// A player disconnects while the match is deleted.
await db.wipe('plain');
await db.setMetadata('plain', joining);
assert.deepEqual(await db.fetch('plain', everything), {});
