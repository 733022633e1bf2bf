// Runs the calls that stdin describes, one per line, and prints the result or the error of each.
// A lock's block runs the calls that name it in `within`, and lasts until `release`.
import { EventEmitter, on, once } from 'node:events';
import { createInterface } from 'node:readline';
import { connect, LockLost } from './lastgood.mjs';

const client = connect(process.argv.slice(2));
const blocks = new Map();
const count = (state) => { state.count += 1; };

const calls = {
  lock({ name, timeoutMs, cancelMs, holderS }) {
    const entered = Promise.withResolvers();
    const inbox = new EventEmitter();
    const ended = client.lock(name, async (lock) => {
      const left = Promise.withResolvers();
      blocks.set(name, { lock, inbox, ended, leave: left.resolve, handle: await lock.room() });
      (async () => { // a task that outlives the block
        for await (const [request, resolve] of on(inbox, 'call')) resolve(Promise.try(calls[request.call], request));
      })();
      entered.resolve(true);
      await left.promise;
    }, { timeoutMs, holderS, signal: cancelMs && AbortSignal.timeout(cancelMs) });
    return Promise.race([entered.promise, ended]);
  },
  release({ name }) {
    blocks.get(name).leave();
    return blocks.get(name).ended.then(() => true);
  },
  isLost: ({ name }) => blocks.get(name).lock.signal.aborted,
  async waitForLoss({ name }) {
    const { signal } = blocks.get(name).lock;
    if (!signal.aborted) await once(signal, 'abort');
    throw signal.reason;
  },
  failInBlock: ({ name }) => client.lock(name, () => { throw new RangeError(); }).catch((error) => error instanceof RangeError),
  unlocked: async ({ name }) => (await Array.fromAsync(client.states(name, { unlocked: true }))).map((row) => row.space),
  lockedHandle: ({ name }) => blocks.get(name).handle.change(count, { count: 0 }).then(() => true),
  stayInGuard: ({ name }) => new Promise((resolve, reject) => {
    const { handle } = blocks.get(name);
    handle.guard('step', 60, () => handle.change(count).then(() => new Promise(() => resolve(true)))).catch(reject);
  }),
  create: ({ name }) => client.room(name).then(() => true),
  put: ({ name }) => client.put(name, { count: 0 }),
  expire: ({ name }) => client.expire(name, null),
  delete: ({ name }) => client.delete(name),
  async write({ name, kind }) {
    const room = await client.room(name);
    const state = await room.load({ count: 0 });
    const writes = {
      change: () => room.change(count, state),
      atomic: async () => client.change([await client.room(`${name}-other`), room], (states) => states.forEach(count), state),
      save: () => room.save({ count: state.count + 1 }, { base: state }),
      batch: async () => (await client.saveBatch([room], [{ count: state.count + 1 }], { bases: [state] })).forEach((error) => { throw error; }),
      put: () => room.put({ count: 0 }),
      delete: () => room.delete(),
    };
    await writes[kind]();
    return true;
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  const inbox = blocks.get(request.within)?.inbox;
  try {
    const result = await (inbox ? new Promise((resolve) => inbox.emit('call', request, resolve)) : calls[request.call](request));
    console.log(JSON.stringify(result));
  } catch (error) {
    console.log(JSON.stringify(error instanceof LockLost ? 'lost' : error.name === 'TimeoutError' ? 'cancelled' : error.code ?? error.stack));
  }
}
