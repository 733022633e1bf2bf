// A storage adapter for boardgame.io: Server({ games, db: new LastgoodStorage(connect(nodes)) }).
// Each match is one room, so a rollback restores its state, log and metadata together.

import { createHash } from 'node:crypto';
import { isDeepStrictEqual } from 'node:util';
import { Async } from 'boardgame.io/dist/cjs/internal.js';

// The stored state from which a move was computed. The reducer copies this property, and JSON omits it.
const FETCHED_STATE = Symbol('fetched state');

export class LastgoodStorage extends Async {
  #client;
  #prefix;
  #replay;
  // Metadata as it was fetched. The key is its `players` object, which survives the framework's shallow copies.
  #fetchedMetadata = new WeakMap();

  // `replay(state, log)` applies a move again if a repair has changed the match while the move was in flight.
  constructor(client, { prefix = 'match-', replay } = {}) {
    super();
    this.#client = client;
    this.#prefix = prefix;
    this.#replay = replay;
  }

  // Makes the server fail at startup if the address or the token is wrong.
  async connect() { await this.#client.states(this.#prefix, { path: '/lobby/id' }).next(); }

  async createMatch(id, { initialState, metadata }) {
    await this.#change(id, (match) => {
      // Two players can create a match on demand concurrently. The slower one must not erase the first move.
      if (!match.log.length) Object.assign(match, { lobby: { id, metadata }, initialState, state: initialState });
    });
  }

  async setState(id, { [FETCHED_STATE]: fetchedState, ...state }, deltalog = []) {
    await this.#change(id, (match) => {
      // The framework computed this move from an earlier fetch. Saving it after a rollback would restore the bad state.
      const baseStateId = deltalog[0]?._stateID;
      const storedStateId = match.state?._stateID;
      if (baseStateId !== undefined && storedStateId !== undefined && baseStateId !== storedStateId) {
        console.warn(`match ${id}: discarded a move from state ${baseStateId}, because the stored state is ${storedStateId}`);
        return;
      }
      // A repair keeps the state ID, so only the content reveals it.
      const wasRepaired = fetchedState !== undefined && fetchedState !== JSON.stringify(match.state);
      const result = wasRepaired ? this.#replay?.(match.state, deltalog) : { state, log: deltalog };
      if (!result?.state) {
        console.warn(`match ${id}: discarded a move, because the match was repaired`);
        return;
      }
      match.state = result.state;
      match.log.push(...result.log);
    });
  }

  // The framework fetches and rewrites metadata without a lock. Saving only the fields that it has changed prevents a
  // join or disconnect from erasing another player's credentials or the result of the game.
  async setMetadata(id, metadata) {
    const fetchedMetadata = this.#fetchedMetadata.get(metadata.players);
    const applyEdits = ({ lobby }) => { lobby.metadata = merge(fetchedMetadata, metadata, lobby.metadata); };
    await this.#change(id, applyEdits, { create: !fetchedMetadata });
  }

  async fetch(id, requestedFields) {
    const match = await this.#withRoom(id, { create: false }, (room) => room.load());
    if (!match) return {};
    if (match.state) match.state[FETCHED_STATE] = JSON.stringify(match.state);
    const { metadata } = match.lobby;
    if (metadata?.players) this.#fetchedMetadata.set(metadata.players, structuredClone(metadata));
    return Object.fromEntries(Object.entries({ ...match, metadata }).filter(([field]) => requestedFields[field]));
  }

  async wipe(id) {
    await this.#withRoom(id, { create: false }, async (room) => {
      for (;;) {
        await room.load();
        try {
          return await room.delete();
        } catch (error) {
          if (error.rolledBack !== false) throw error; // otherwise, a save came between the load and the delete
        }
      }
    });
  }

  async listMatches({ gameName, where: { isGameover, updatedBefore, updatedAfter } = {} } = {}) {
    const ids = [];
    for await (const { state: { id, metadata } = {} } of this.#client.states(this.#prefix, { path: '/lobby' })) {
      if (metadata
        && (gameName === undefined || metadata.gameName === gameName)
        && (isGameover === undefined || (metadata.gameover !== undefined) === isGameover)
        && (updatedBefore === undefined || metadata.updatedAt < updatedBefore)
        && (updatedAfter === undefined || metadata.updatedAt > updatedAfter)) ids.push(id);
    }
    return ids;
  }

  #change(id, modify, options) {
    return this.#withRoom(id, options, (room) => room.change(modify, { lobby: { id }, log: [] }));
  }

  // Returns undefined if the match does not exist or is rolled back during the call. Neither may throw, because the
  // framework does not catch storage errors in its socket handlers.
  async #withRoom(id, options, use) {
    // Players can choose any match ID, but the name of a space is restricted.
    const suffix = /^[\w-]{1,64}$/.test(id) ? id : `.${createHash('sha256').update(String(id)).digest('hex')}`;
    try {
      return await use(await this.#client.room(this.#prefix + suffix, options));
    } catch (error) {
      if (error.rolledBack) console.warn(`match ${id}: discarded a write, because the match was rolled back`);
      else if (error.code !== 'not_found') throw error;
    }
  }
}

// Applies the differences between `before` and `after` to `stored`.
function merge(before, after, stored) {
  if (isDeepStrictEqual(before, after)) return stored;
  if (![before, after, stored].every((value) => value?.constructor === Object)) return after;
  const keys = Object.keys({ ...stored, ...after });
  return Object.fromEntries(keys.map((key) => [key, merge(before[key], after[key], stored[key])]));
}
