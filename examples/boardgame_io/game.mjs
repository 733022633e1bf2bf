import { INVALID_MOVE } from 'boardgame.io/dist/cjs/core.js';

const choices = (G) => [1, 2, 3].filter((count) => count <= G.stones);

// Players take turns removing one to three stones. Whoever takes the last stone wins.
export const Nim = {
  name: 'nim',
  setup: () => ({ stones: 40 }),
  turn: { minMoves: 1, maxMoves: 1 },
  moves: {
    take: ({ G }, count) => {
      if (!choices(G).includes(count)) return INVALID_MOVE;
      G.stones -= count;
    },
  },
  endIf: ({ G, ctx }) => (G.stones === 0 ? { winner: ctx.currentPlayer } : undefined),
  ai: { enumerate: (G) => choices(G).map((count) => ({ move: 'take', args: [count] })) },
};
