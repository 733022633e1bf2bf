// Runs the calls that stdin describes, one per line, and prints the result or the error of each.
import { createInterface } from 'node:readline';
import { connect } from './lastgood.mjs';

const client = connect(process.argv.slice(2));
const calls = {
  put: ({ name, state, ttl }) => client.put(name, state, { ttl }),
  add: ({ name, state, ttl }) => client.put(name, state, { ttl, ifAbsent: true }),
  get: ({ name, ttl }) => client.get(name, null, { ttl }),
  expire: ({ name, ttl }) => client.expire(name, ttl),
  async change({ name, ttl }) {
    return (await client.room(name, { ttl })).change((state) => { state.count += 1; }, { count: 0 });
  },
  listed: async ({ name }) => (await Array.fromAsync(client.states(name))).map((row) => !!row.expires),
  async guard({ name, inner, abortUrl }) {
    return (await client.room(name)).guard('v2', 60, async () => {
      if (abortUrl) await fetch(abortUrl, { method: 'POST' });
      return calls[inner.call](inner);
    });
  },
  duration: ({ name }) => client.put(name, {}, { ttl: Temporal.Duration.from({ hours: 1 }) }),
  ttlAsDefault: ({ name }) => client.get(name, { ttl: '1h' }),
  ttlOfHandlePut: async ({ name }) => (await client.room(name)).put({}, { ttl: '1h' }),
  ttlOfHandleChange: async ({ name }) => (await client.room(name)).change(() => {}, {}, { ttl: '1h' }),
  ttlOfChange: async ({ name }) => client.change([await client.room(name)], () => {}, {}, { ttl: '1h' }),
  ttlOfExistingRoom: ({ name }) => client.room(name, { create: false, ttl: '1h' }),
  bareTtlOfRoom: ({ name }) => client.room(name, '1h'),
  numberOfRoom: ({ name }) => client.room(name, 3600),
  misspeltTtlOfRoom: ({ name }) => client.room(name, { TTL: '1h' }),
  ttlAsDefaultOfHandleChange: async ({ name }) => (await client.room(name)).change(() => {}, { ttl: '1h' }),
  ttlAsDefaultOfChange: async ({ name }) => client.change([await client.room(name)], () => {}, { ttl: '1h' }),
  defaultWithTtlField: async ({ name }) => (await client.room(name, {})).change(() => {}, { ttl: 64 }),
  notANumber: ({ name }) => client.put(name, {}, { ttl: NaN }),
  omittedTtl: ({ name }) => client.expire(name),
};

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  try {
    console.log(JSON.stringify({ result: await calls[request.call](request) }));
  } catch (error) {
    console.log(JSON.stringify({ error: error.rolledBack ? 'stale_epoch' : error.code ?? error.name }));
  }
}
