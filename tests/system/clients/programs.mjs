// Executes the commands of tests/system/sdk/save_rules_model.py, and prints the outcome of each.
import { createInterface } from 'node:readline';
import { connect, MissingBase, Outdated } from './lastgood.mjs';

const client = connect(process.argv.slice(3));
const handles = {}, variables = {};

class Other {}

const commands = {
  async open(handle, name) { handles[handle] = await client.room(name); },
  create(variable, gold, kind) { variables[variable] = Object.assign(kind === 'other' ? new Other() : {}, { gold: Number(gold) }); },
  edit(variable, gold) { variables[variable].gold = Number(gold); },
  async get(variable, name) { variables[variable] = await client.get(name, { gold: 0 }); },
  async load(variable, handle) { variables[variable] = await handles[handle].load({ gold: 0 }); },
  async change(variable, handle) { variables[variable] = await handles[handle].change((state) => { state.gold += 1; }, { gold: 0 }); },
  save: (variable, handle, base) => handles[handle].save(variables[variable], base ? { base: variables[base] } : {}),
  async batch(variable, handle, base) {
    const failures = await client.saveBatch([handles[handle]], [variables[variable]], base ? { bases: [variables[base]] } : {});
    for (const error of failures.values()) throw error;
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [verb, ...words] = line.split(':');
  try {
    await commands[verb](...words);
    console.log('ok');
  } catch (error) {
    if (error instanceof Outdated) console.log(error.rolledBack ? 'rolled back' : 'conflict');
    else console.log(error instanceof MissingBase ? 'missing base' : String(error));
  }
}
