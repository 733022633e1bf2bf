import { CreateGameReducer } from 'boardgame.io/dist/cjs/internal.js';

// Runs the moves of a log through the framework's reducer, starting at `state`.
// Returns the resulting { state, log }, or { problem } if that is impossible.
export function replay(game, state, log) {
  const reducer = CreateGameReducer({ game });
  const newLog = [];
  for (const [stateId, action] of playerActions(log)) {
    // The log records the effects of an event that a client has sent, but not the event itself.
    if (stateId !== state._stateID || action.type === 'GAME_EVENT') {
      return { problem: `action ${state._stateID + 1} is not in the log` };
    }
    const { transients, deltalog, ...newState } = reducer(state, action);
    if (transients) return { problem: `action ${stateId + 1} has become illegal (${transients.error.type})` };
    state = newState;
    newLog.push(...deltalog);
  }
  return { state, log: newLog };
}

// Returns the first entry for each state. The others are its consequences, which the reducer computes again.
function playerActions(log) {
  const firstEntries = log.filter((entry, index) => entry._stateID !== log[index - 1]?._stateID);
  return firstEntries.map(({ _stateID, action }) => [_stateID, action]);
}
