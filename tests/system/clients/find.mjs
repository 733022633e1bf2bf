// Runs the listings that stdin describes, one per line, and prints the names or the error of each.
import { createInterface } from 'node:readline';
import { condition, connect } from './lastgood.mjs';

const client = connect(process.argv.slice(2));
const revive = (_, value) => (value?.time ? new Date(value.time) : value?.number ? Number(value.number) : value);

for await (const line of createInterface({ input: process.stdin })) {
  const { prefix, template, values, orderBy, limit } = JSON.parse(line, revive);
  try {
    const strings = template.split('{}');
    const where = condition(Object.assign(strings, { raw: strings }), ...values);
    const rows = await Array.fromAsync(client.states(prefix, { where, orderBy, limit }));
    console.log(JSON.stringify({ names: rows.map((row) => row.space) }));
  } catch (error) {
    console.log(JSON.stringify({ error: error.message }));
  }
}
