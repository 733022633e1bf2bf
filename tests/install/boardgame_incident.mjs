// Preloaded into the game server and the bots, so that a test can stage an incident through two files.
import { existsSync, readFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { RandomBot } from 'boardgame.io/dist/cjs/ai.js';
import { Nim } from './game.mjs';

// While the file `faulty` exists, every move removes only one stone.
const { take } = Nim.moves;
Nim.moves.take = (context, count) => take(context, existsSync('faulty') ? 1 : count);

// The bots think for up to 0.8 s, and wait after the turn that the file `last-turn` names.
const { play } = RandomBot.prototype;
RandomBot.prototype.play = async function playSlowly(state, playerID) {
  do await sleep(Math.random() * 800);
  while (state.ctx.turn > Number(readFileSync('last-turn', 'utf8')));
  return play.call(this, state, playerID);
};
