// Usage: node server.mjs [PORT]
import { Origins, Server } from 'boardgame.io/dist/cjs/server.js';
import { connect } from 'lastgood';
import { Nim } from './game.mjs';
import { replay } from './replay.mjs';
import { LastgoodStorage } from './storage.mjs';

const nodes = (process.env.LASTGOOD_ENDPOINTS ?? 'http://127.0.0.1:7801').split(',');
const client = connect(nodes, { program: 'nim-server', token: process.env.LASTGOOD_TOKEN });
const db = new LastgoodStorage(client, { replay: (state, log) => replay(Nim, state, log) });
const address = { host: '127.0.0.1', port: Number(process.argv[2] ?? 8000) };
await Server({ games: [Nim], db, origins: [Origins.LOCALHOST] }).run({ port: address });
