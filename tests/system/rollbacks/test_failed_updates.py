"""No client of a realistic service ever sees a rolled-back change again.

A game periodically saves its in-memory state without loading first. Workers load, change and save the same room. A web
service writes rows to a SQL database through a pool. Meanwhile, updates fail, expire, are aborted or lose their
process, operators roll back, and callers cancel requests. Each client handles errors exactly as docs/python.md
describes. Every change has a unique number, which must never reappear after a rollback has removed it.
"""

import asyncio
import itertools
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

import apsw
import pytest
import sqlalchemy

import lastgood
import lastgood.sqlite
from lastgood.sqlite import dbapi

pytestmark = pytest.mark.cluster

ROLLBACKS = 100
KILLS = 2
WAYS = ("fails", "expires", "is aborted", "rollback", "killed", "given up")
ATTEMPTS = 20  # for a last change, when all is quiet again
KILLED = """
import sys, time, lastgood
with lastgood.sync.connect(sys.argv[1]) as store:
    room = store.space(sys.argv[2])
    with room.guard("killed", deadline_s=600):
        for _ in range(50):
            try:
                room.save((numbers := room.load()) + [int(sys.argv[3])], base=numbers)
                break
            except lastgood.Conflict:
                pass
        print("saved", flush=True)
        time.sleep(600)
"""


class Seen:
    """What readers have found. Two reads are in order when the first had ended before the second began."""

    def __init__(self) -> None:
        self._clock = itertools.count()
        self._newest: tuple[int, int, frozenset[int]] = (0, 0, frozenset())
        self._gone: dict[int, int] = {}  # a change → when a read had ended that missed it
        self.reads = 0

    def begin(self) -> int:
        return next(self._clock)

    def end(self, began: int, changes: Collection[int], epoch: int) -> None:
        """`epoch`: a higher one says that there was a rollback. In the same one, a program replaced its state."""
        found, now = frozenset(changes), next(self._clock)
        back = [change for change in found if self._gone.get(change, now) < began]
        assert not back, f"{back} had been rolled back, and came back"
        at, of, before = self._newest
        if at < began and of < epoch:
            self._gone.update(dict.fromkeys(before - found, now))
        self._newest = now, epoch, found
        self.reads += 1


class Service:
    """One process: a game, workers and a web service; and those who update it and roll it back."""

    def __init__(self, store: lastgood.Store, other: lastgood.Store, room: lastgood.Space, chance: random.Random):
        self.store, self.other, self.room, self.chance = store, other, room, chance
        self.numbers = itertools.count(1)
        self.seen = {"room": Seen(), "shop": Seen()}
        self.game: list[int] = []
        self.ways: Counter[str] = Counter()
        self.over = asyncio.Event()

    # ------------------------------------------------------------ who is connected

    async def load(self, room: lastgood.Space) -> list[int]:
        began = self.seen["room"].begin()
        found: list[int] = await room.load()
        self.seen["room"].end(began, list(found), room.state_epoch)
        return found

    async def save_the_game(self) -> None:
        """An autosaver: what is in memory, whatever that is."""
        self.game.append(next(self.numbers))
        saving = self.room.save(list(self.game), base=self.game)
        try:
            if self.chance.random() < 0.2:
                await asyncio.wait_for(saving, self.chance.choice((0, 0.001, 0.004, 0.01)))
            else:
                await saving
        except TimeoutError:
            self.ways["given up"] += 1
        except lastgood.StaleEpoch, lastgood.Conflict:
            self.game = await self.load(self.room)

    async def work(self, room: lastgood.Space) -> None:
        """A worker with a handle of its own."""
        with suppress(lastgood.StaleEpoch, lastgood.Conflict):
            numbers = await self.load(room)
            await room.save([*numbers, next(self.numbers)], base=numbers)

    def sell(self, engine: sqlalchemy.Engine) -> None:
        """A request of the web service. It may fail, and the next one has to work."""
        with engine.begin() as connection:
            began = self.seen["shop"].begin()
            found = [row[0] for row in connection.exec_driver_sql("select id from sold")]
            self.seen["shop"].end(began, found, epoch=began)  # nobody deletes rows
            connection.exec_driver_sql("insert into sold values (?)", (next(self.numbers),))

    async def sells_alone(self, db: lastgood.sqlite.Connection) -> None:
        """A request without a transaction, whose commit alone tells whether the database was rolled back."""
        with suppress(apsw.Error):
            await asyncio.to_thread(db.execute, "insert into sold values (?)", (next(self.numbers),))

    async def go_on(self, turn: Callable[[], Awaitable[None]]) -> None:
        while not self.over.is_set():
            await turn()
            await asyncio.sleep(self.chance.random() * 0.004)

    async def sells(self, engine: sqlalchemy.Engine) -> None:
        with suppress(sqlalchemy.exc.DBAPIError):
            await asyncio.to_thread(self.sell, engine)

    # ------------------------------------------------------------ who takes it back

    async def update(self, way: str) -> None:
        """Of the game, on its own handle, and of the shop."""
        shop = await self.store.space("shop.db")
        try:
            async with self.store.guard(
                [self.room, shop], label=way, deadline_s=0.05 if way == "expires" else 30
            ) as update:
                for _ in range(3):
                    await self.save_the_game()
                if way == "is aborted":
                    await self.other.updates.abort(update.id)
                elif way == "expires":
                    await asyncio.sleep(0.1)
                elif way == "fails":
                    raise ArithmeticError
        except ArithmeticError, lastgood.UpdateRolledBack:
            self.ways[way] += 1
            self.game = await self.load(self.room)
        except lastgood.UpdateInProgress, lastgood.StaleEpoch:
            self.ways["refused"] += 1

    async def operate(self) -> None:
        """An operator, who knows nothing of the others."""
        for name in ("room", "shop.db"):
            space = await self.other.space(name)
            with suppress(lastgood.UpdateInProgress, lastgood.StaleEpoch):
                good = await space.snapshot()
                await asyncio.sleep(0.01)
                await space.rollback(good)
                self.ways["rollback"] += 1

    async def kill(self, endpoints: str) -> None:
        """A new version that dies in its guard."""
        command = [sys.executable, "-c", KILLED, endpoints, self.room.name, str(next(self.numbers))]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as dying:
            assert dying.stdout is not None
            said = await asyncio.to_thread(dying.stdout.readline)  # nothing where another update was open
            dying.kill()
        if said:
            self.ways["killed"] += 1


async def serve(endpoints: str, seed: int) -> Service:
    chance = random.Random(seed)
    async with lastgood.connect(endpoints) as store, lastgood.connect(endpoints) as other:
        room = await store.space("room", create=True)
        service = Service(store, other, room, chance)
        await room.save(service.game)
        blocking = lastgood.sync.connect(endpoints)
        engine = sqlalchemy.create_engine(
            "sqlite:///shop.db",
            module=dbapi,
            creator=lambda: dbapi.connect(blocking, "shop.db"),
            poolclass=sqlalchemy.QueuePool,
            pool_size=3,
        )
        with engine.begin() as connection:
            connection.exec_driver_sql("create table sold(id integer primary key)")
        workers = [await store.space("room") for _ in range(2)]
        async with asyncio.TaskGroup() as group:
            group.create_task(service.go_on(service.save_the_game))
            for worker in workers:
                group.create_task(service.go_on(lambda worker=worker: service.work(worker)))
            for _ in range(2):
                group.create_task(service.go_on(lambda: service.sells(engine)))
            alone = lastgood.sqlite.connect(blocking, "shop.db")
            group.create_task(service.go_on(lambda: service.sells_alone(alone)))
            kills = 0
            while (  # on a busy machine some ways take longer to come about
                service.ways.total() - service.ways["given up"] < ROLLBACKS
                or kills < KILLS
                or not all(service.ways[way] for way in WAYS)
            ):
                if kills * ROLLBACKS < KILLS * (service.ways.total() - service.ways["given up"]):
                    kills += 1
                    await service.kill(endpoints)
                await service.update(chance.choice(("fails", "fails", "expires", "is aborted", "ends well")))
                await service.operate()
            service.over.set()
        # Whoever is alive goes on without a restart.
        await lasting(service, service.save_the_game, lambda: service.load(workers[0]))
        for worker in workers:
            await lasting(service, lambda worker=worker: service.work(worker), lambda: service.load(room))
        await lasting(service, lambda: service.sells(engine), lambda: asyncio.to_thread(sold, engine))
        await lasting(service, lambda: service.sells_alone(alone), lambda: asyncio.to_thread(sold, engine))
        alone.close()
        engine.dispose()
        blocking.close()
    return service


async def lasting(
    service: Service, turn: Callable[[], Awaitable[None]], look: Callable[[], Awaitable[list[int]]]
) -> None:
    """Its change is there afterwards, at the latest after some attempts."""
    for _ in range(ATTEMPTS):
        number = next(service.numbers) + 1  # that of the next change
        await turn()
        if number in await look():
            return
    raise AssertionError(f"no change was taken in {ATTEMPTS} attempts")


def sold(engine: sqlalchemy.Engine) -> list[int]:
    with engine.connect() as connection:
        return [row[0] for row in connection.exec_driver_sql("select id from sold")]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_rolled_back_changes_never_reappear(running) -> None:
    began = time.monotonic()
    service = asyncio.run(serve(",".join(running.endpoints), seed=24))
    reads = {name: seen.reads for name, seen in service.seen.items()}
    print(f"{dict(service.ways)}, reads {reads}, {time.monotonic() - began:.0f} s")
    assert min(service.ways[way] for way in WAYS) > 0


def test_checker_detects_a_reappearing_change() -> None:
    seen = Seen()
    for epoch, changes in enumerate(([1], [1, 2], [1])):
        seen.end(seen.begin(), changes, epoch)
    early = seen.begin()
    seen.end(early, [1], 2)
    with pytest.raises(AssertionError, match="came back"):
        seen.end(seen.begin(), [1, 2], 2)
