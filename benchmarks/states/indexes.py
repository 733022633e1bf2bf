"""The CPU time of one server for lookups and rankings through an index, for building it, and for keeping it current.
PostgreSQL runs the same operations with indexes on fields of a `jsonb` column. lastgood's archive is disabled, because
its periodic work would be attributed to whichever measurement happens to be running."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import batched
from random import Random
from typing import Any, Final, Protocol

import msgspec
import uvloop

import lastgood
from benchmarks.harness import Report, local_cluster, machine, options, timed
from benchmarks.states.rival_stores import Note, NotInstalled, postgres_servers
from benchmarks.states.rivals import cpu_s

MATCHES: Final = 3_000
LOBBY_MATCHES: Final = 20
TOP_PLAYERS: Final = 100
RATING_LIMIT: Final = 3_000
DAMAGED_PLAYERS: Final = 1_000
ROOMS: Final = 10
IDLE_CPU_RATIO: Final = 0.04
SETTLE_S_MAX: Final = 120


def _email(number: int) -> str:
    return f"user-{number}@example.com"


def _player(number: int, rating: int) -> dict[str, Any]:
    profile = {"email": _email(number), "name": f"user {number}"}
    return profile | {"rating": rating, "level": rating // 30, "items": list(range(number % 20))}


def _match(number: int) -> dict[str, Any]:
    return {"status": "open" if number % 50 == 7 else "over", "region": ("eu", "us", "asia")[number % 3]}


def _room() -> dict[str, Any]:
    """Returns a state of 20 KB."""
    players = [{"id": number, "gold": 0, "name": f"player {number}", "title": "x" * 160} for number in range(100)]
    return {"status": "open", "score": 0, "players": players}


class Server(Protocol):
    """A `kind` is a prefix in lastgood, and a table in PostgreSQL. Queries return decoded states."""

    name: str
    pid: int

    async def load(self, kind: str, states: Mapping[int, Any]) -> None: ...
    async def save(self, kind: str, number: int, state: Any) -> None: ...
    async def build_index(self, kind: str, *fields: str) -> int: ...  # returns its size in bytes
    async def drop_index(self, kind: str, *fields: str) -> None: ...
    async def find_email(self, email: str) -> list[Any]: ...
    async def lobby(self) -> list[Any]: ...
    async def top(self) -> list[Any]: ...


@dataclass
class _Lastgood:
    store: lastgood.Store
    pid: int
    name: str = "lastgood"

    async def load(self, kind: str, states: Mapping[int, Any]) -> None:
        for batch in batched(states.items(), 500, strict=False):
            saves = [{"space": f"{kind}:{number}", "state": state, "create": True} for number, state in batch]
            body = msgspec.json.encode({"atomic": False, "saves": saves})
            headers = {"Content-Type": "application/json"}
            # Saving a state twice is harmless here, so a batch is repeated if the node has refused a part of it.
            for _ in range(100):
                response = await self.store.door.request("POST", "/v1/states", headers=headers, body=body)
                if not msgspec.json.decode(response.body)["failed"]:
                    break
                await asyncio.sleep(0.2)
            else:
                raise RuntimeError(f"a batch of saves failed: {response.body[:500]!r}")

    async def save(self, kind: str, number: int, state: Any) -> None:
        await self.store.put(f"{kind}:{number}", state)

    async def build_index(self, kind: str, *fields: str) -> int:
        await self.store.create_index(f"{kind}:", *fields)
        while not (index := (await self.store.indexes(f"{kind}:"))[0]).ready:
            if index.error is not None:
                raise RuntimeError(index.error)
            await asyncio.sleep(0.2)
        return index.memory_bytes

    async def drop_index(self, kind: str, *fields: str) -> None:
        await self.store.delete_index(f"{kind}:", *fields)

    async def find_email(self, email: str) -> list[Any]:
        return [row.state for row in await self.store.states("player:", t"email = {email}")]

    async def lobby(self) -> list[Any]:
        return [row.state for row in await self.store.states("match:", 'status = "open" and region = "eu"')]

    async def top(self) -> list[Any]:
        return [row.state for row in await self.store.states("player:", order_by="-rating", limit=TOP_PLAYERS)]


@dataclass
class _Postgres:
    connection: Any
    pid: int
    name: str = "postgres"

    async def load(self, kind: str, states: Mapping[int, Any]) -> None:
        await self.connection.execute(f"create table {kind} (id int primary key, state jsonb)")
        rows = ((number, msgspec.json.encode(state).decode()) for number, state in states.items())
        await self.connection.copy_records_to_table(kind, records=rows)
        await self.connection.execute(f"vacuum analyze {kind}")

    async def save(self, kind: str, number: int, state: Any) -> None:
        text = msgspec.json.encode(state).decode()
        await self.connection.execute(f"update {kind} set state = $2 where id = $1", number, text)

    async def build_index(self, kind: str, *fields: str) -> int:
        for field in fields:
            await self.connection.execute(f"create index {kind}_{field} on {kind} ((state -> '{field}'))")
        await self.connection.execute(f"analyze {kind}")
        query = "select sum(pg_relation_size(name))::bigint from unnest($1::text[]) name"
        return int(await self.connection.fetchval(query, [f"{kind}_{field}" for field in fields]))

    async def drop_index(self, kind: str, *fields: str) -> None:
        await self.connection.execute(f"drop index {', '.join(f'{kind}_{field}' for field in fields)}")

    async def _select(self, clauses: str, *values: Any) -> list[Any]:
        rows = await self.connection.fetch(f"select id, state from {clauses}", *values)
        return [msgspec.json.decode(row["state"]) for row in rows]

    async def find_email(self, email: str) -> list[Any]:
        return await self._select("player where state -> 'email' = $1", msgspec.json.encode(email).decode())

    async def lobby(self) -> list[Any]:
        return await self._select("""match where state -> 'status' = '"open"' and state -> 'region' = '"eu"'""")

    async def top(self) -> list[Any]:
        return await self._select(f"player order by state -> 'rating' desc limit {TOP_PLAYERS}")


@asynccontextmanager
async def _start_lastgood(folder: str | None, note: Note) -> AsyncIterator[Server]:
    with local_cluster(folder, nodes=1, settings={"archive_bytes": 0}) as cluster:
        async with lastgood.connect(cluster.endpoints, timeout_s=600) as store:
            yield _Lastgood(store, cluster.nodes[0].pid or 0)


@asynccontextmanager
async def _start_postgres(folder: str | None, note: Note) -> AsyncIterator[Server]:
    async with postgres_servers(folder, note, standby_count=0) as servers:
        yield _Postgres(servers.primary, servers.pids[0])


class _Measurements:
    """Measures one server with one number of players."""

    def __init__(self, report: Report, server: Server, player_count: int) -> None:
        self._report = report
        self._server = server
        self._player_count = player_count
        self._rng = Random(1)
        self._ratings = [self._rng.randrange(RATING_LIMIT) for _ in range(player_count)]

    def _add(self, figure: str, values: list[float], unit: str) -> None:
        self._report.add(f"{self._server.name}_{self._player_count}_{figure}", values, unit)

    async def _cpu_s_per_call(self, call: Callable[[], Awaitable[object]]) -> float:
        await call()  # starts a sandbox, or prepares a statement
        before_s = cpu_s(self._server.pid)
        _, latencies_s = await timed(self._report.seconds, 1, lambda client, number: call())
        return (cpu_s(self._server.pid) - before_s) / len(latencies_s)

    async def _settle(self) -> None:
        """Waits until the server has finished its background work."""
        for _ in range(SETTLE_S_MAX):
            before_s = cpu_s(self._server.pid)
            await asyncio.sleep(1)
            if cpu_s(self._server.pid) - before_s < IDLE_CPU_RATIO:
                return
        self._report.note(f"{self._server.name} is not idle, which inflates the next figure")

    async def _check_email(self) -> None:
        email = _email(self._rng.randrange(self._player_count))
        _expect([player["email"] for player in await self._server.find_email(email)], [email])

    async def _check_lobby(self) -> None:
        _expect(await self._server.lobby(), [{"status": "open", "region": "eu"}] * LOBBY_MATCHES)

    async def _check_top(self, ratings: list[int]) -> None:
        _expect([player["rating"] for player in await self._server.top()], ratings)

    async def run(self) -> None:
        server, runs = self._server, range(self._report.runs)
        await server.load("match", {number: _match(number) for number in range(MATCHES)})
        await server.load("player", {number: _player(number, rating) for number, rating in enumerate(self._ratings)})
        await server.build_index("match", "status", "region")
        await self._settle()
        self._add("email_without_index", [1e3 * await self._cpu_s_per_call(self._check_email) for _ in runs], "ms")
        await self._measure_build()

        check_top = partial(self._check_top, sorted(self._ratings, reverse=True)[:TOP_PLAYERS])
        for figure, query in {"email": self._check_email, "lobby": self._check_lobby, "top": check_top}.items():
            self._add(figure, [1e3 * await self._cpu_s_per_call(query) for _ in runs], "ms")
        await self._measure_saves()
        if isinstance(server, _Lastgood):
            costs_s = [await self._catch_up_cpu_s(server, f"good-{run}", check_top) for run in runs]
            self._add("catch_up_after_rollback", costs_s, "s")

    async def _measure_build(self) -> None:
        fields = ("email", "rating", "level")
        costs_us, sizes_bytes = [], []
        for run in range(self._report.runs):
            if run:
                await self._server.drop_index("player", *fields)
            await self._settle()
            before_s = cpu_s(self._server.pid)
            sizes_bytes.append(await self._server.build_index("player", *fields) / self._player_count)
            costs_us.append(1e6 * (cpu_s(self._server.pid) - before_s) / self._player_count)
        self._add("build_per_player", costs_us, "us")
        self._add("index_size_per_player", sizes_bytes, "B")
        await self._settle()

    async def _measure_saves(self) -> None:
        """Alternates between rooms with and without an index. Saves run singly, and change an indexed field."""
        rooms = {kind: {number: _room() for number in range(ROOMS)} for kind in ("plain", "indexed")}
        for kind, states in rooms.items():
            await self._server.load(kind, states)
        await self._server.build_index("indexed", "status", "score")

        async def save(kind: str) -> None:
            number = self._rng.randrange(ROOMS)
            room = rooms[kind][number]
            room["score"] = self._rng.choice(room["players"])["gold"] = self._rng.randrange(10**6)
            await self._server.save(kind, number, room)

        plain_us, added_percent = [], []
        for _ in range(self._report.runs):
            costs_s = {}
            for kind in rooms:
                await self._settle()
                costs_s[kind] = await self._cpu_s_per_call(partial(save, kind))
            plain_us.append(1e6 * costs_s["plain"])
            added_percent.append(100 * (costs_s["indexed"] / costs_s["plain"] - 1))
        self._add("save_without_index", plain_us, "us")
        self._add("added_to_save", added_percent, "%")

    async def _catch_up_cpu_s(self, server: _Lastgood, label: str, check_top: Callable[[], Awaitable[None]]) -> float:
        """Measures the first ranking after a rollback of all players, of whom some had changed."""
        await server.store.snapshot_many(prefix="player:", label=label)
        damaged = self._rng.sample(range(self._player_count), min(DAMAGED_PLAYERS, self._player_count))
        await server.load("player", {number: _player(number, RATING_LIMIT) for number in damaged})
        await self._check_top([RATING_LIMIT] * TOP_PLAYERS)
        await self._settle()
        await server.store.rollback(prefix="player:", to=label)
        before_s = cpu_s(server.pid)
        await check_top()
        return cpu_s(server.pid) - before_s


def _expect(actual: list[Any], expected: list[Any]) -> None:
    if actual != expected:
        raise RuntimeError(f"a query returned {actual!r:.200} instead of {expected!r:.200}")


async def _compare(report: Report, folder: str | None, player_counts: list[int]) -> int:
    """Runs one server at a time. Returns 1 if PostgreSQL is not installed."""
    exit_status = 0
    for player_count in player_counts:
        for start in (_start_lastgood, _start_postgres):
            try:
                async with start(folder, report.note) as server:
                    await _Measurements(report, server, player_count).run()
            except NotInstalled as error:
                report.note(f"the comparison is incomplete: {error}")
                exit_status = 1
    return exit_status


def main(arguments: list[str]) -> int:
    parser = options("indexes", __doc__, "indexes.json")
    parser.add_argument("--players", type=int, nargs="+", default=[100_000], help="one or more sizes (default 100000)")
    parser.add_argument("--seconds", type=float, default=3, help="for each measurement (default %(default)s)")
    given = parser.parse_args(arguments)
    if min(given.players) < TOP_PLAYERS:
        parser.error(f"--players must be at least {TOP_PLAYERS}")
    report = Report(seconds=given.seconds, runs=given.runs)
    machine(report)
    exit_status = uvloop.run(_compare(report, given.folder, given.players))
    report.save(given.results, players=given.players)
    return exit_status
