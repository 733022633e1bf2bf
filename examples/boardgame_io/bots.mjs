// Usage: node bots.mjs [SERVER_URL] [MATCHES]
// Plays concurrent matches between random bots, and prints one line of JSON for each result.
import { setTimeout as sleep } from 'node:timers/promises';
import { RandomBot } from 'boardgame.io/dist/cjs/ai.js';
import { Client, LobbyClient } from 'boardgame.io/dist/cjs/client.js';
import { SocketIO } from 'boardgame.io/dist/cjs/multiplayer.js';
import { Nim } from './game.mjs';

const [server = 'http://127.0.0.1:8000', matchCount = 10] = process.argv.slice(2);
const lobby = new LobbyClient({ server });
const bot = new RandomBot({ enumerate: Nim.ai.enumerate });

async function join(matchID, playerID) {
  const { playerCredentials: credentials } = await lobby.joinMatch(Nim.name, matchID, { playerID, playerName: `bot ${playerID}` });
  const multiplayer = SocketIO({ server, socketOpts: { forceNew: true } });
  const player = Client({ game: Nim, multiplayer, matchID, playerID, credentials, debug: false });
  player.start();
  return player;
}

async function playMatch() {
  const { matchID } = await lobby.createMatch(Nim.name, { numPlayers: 2 });
  const players = await Promise.all(['0', '1'].map((playerID) => join(matchID, playerID)));
  const moves = [];
  for (;;) {
    // The turn advances only when the server has accepted the move.
    const isCurrent = (state) => state && (state.ctx.gameover || state.ctx.turn > moves.length);
    while (!players.every((player) => isCurrent(player.getState()))) await sleep(10);
    const state = players[0].getState();
    const { currentPlayer, gameover } = state.ctx;
    if (gameover) {
      players.forEach((player) => player.stop());
      return console.log(JSON.stringify({ matchID, ...gameover, moves }));
    }
    const [stoneCount] = (await bot.play(state, currentPlayer)).action.payload.args;
    moves.push(stoneCount);
    players[currentPlayer].moves.take(stoneCount);
  }
}

await Promise.all(Array.from({ length: Number(matchCount) }, playMatch));
