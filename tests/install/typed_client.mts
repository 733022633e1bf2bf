// Uses every declaration of the JavaScript client. It must pass `tsc --strict`, and then run.
import { condition, connect, LongDecimal, MissingBase, Outdated, Refused, UnknownOutcome, type Room } from 'lastgood';

interface Player { gold: number }

const client = connect(['http://127.0.0.1:7801'], { program: 'typed', patienceMs: Infinity });
const ann = await client.room<Player>('typed-ann'), shop = await client.room<string[]>('typed-shop');
await shop.save(await shop.load(['sword']));
await Promise.all([1, 2].map((gold) => ann.change(async (state) => { state.gold += gold; }, { gold: 0 })));
const [buyer] = await client.change([ann, shop], ([player, items]) => { player.gold -= items.splice(0).length; });
const gold: number = await ann.guard('v2', 60, async () => (await ann.load(buyer)).gold, { lostS: 30 });
const rooms: Room<Player>[] = [ann];
const failures: Map<string, Error> = await client.saveBatch(rooms, [{ gold }], { bases: [await ann.load()] });
await ann.save({ gold }, { base: buyer }).catch((error: unknown) => console.log(error instanceof Outdated, error instanceof MissingBase));
await ann.put({ gold }).catch((error: Refused) => console.log(error.code));
for await (const { state, room } of client.states<number>('typed-', { where: condition`gold > ${0}`, path: '/gold', orderBy: undefined, limit: 5 })) {
  for await (const { lvc } of room.watch({ signal: new AbortController().signal })) {
    console.log(state, lvc, failures.size, String(new LongDecimal('0.10')));
    break;
  }
  await room.delete();
}
await client.room('typed-ann', { create: false }).catch((error: unknown) => {
  if (error instanceof Refused) console.log(error.code, error.problem.status);
  else console.log(error instanceof Outdated ? error.rolledBack : error instanceof UnknownOutcome);
});

export async function mistakes() {
  // @ts-expect-error: the function must not return a new state
  await ann.change((state) => ({ gold: state.gold + 1 }));
  // @ts-expect-error: the room may have no state
  (await ann.load()).gold;
  // @ts-expect-error: the states are in the wrong order
  await client.saveBatch([ann, shop], [['sword'], buyer]);
}
