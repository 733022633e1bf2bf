// Usage: lastgood repair NAME --prefix match- --since TIME --ignore-deleted --run 'node repair.mjs'
// Repairs the damage of any faulty move, by replaying the moves since TIME under the corrected rules.
import { createInterface } from 'node:readline';
import { Nim } from './game.mjs';
import { replay } from './replay.mjs';

function repair({ before, now }) {
  if (!now.state) return { now };
  const start = before?.state ?? now.initialState;
  const isEarlier = (entry) => entry._stateID < start._stateID;
  const { state, log, problem } = replay(Nim, start, now.log.filter((entry) => !isEarlier(entry)));
  if (problem) return { leave: problem };
  if (state._stateID !== now.state._stateID) return { leave: `action ${state._stateID + 1} is not in the log` };
  const metadata = { ...now.lobby.metadata, gameover: state.ctx.gameover };
  return { now: { ...now, state, log: [...now.log.filter(isEarlier), ...log], lobby: { ...now.lobby, metadata } } };
}

for await (const line of createInterface({ input: process.stdin })) {
  const match = JSON.parse(line);
  console.log(JSON.stringify({ space: match.space, ...repair(match) }));
}
