"""`lastgood fleet create`: combines several clusters into a fleet."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final, TypeVar

import click
import msgspec

import lastgood
from lastgood import requests
from lastgood.answers import DeletedSpace
from lastgood.api.fleet import FLEET_NAME
from lastgood.api.operation import FLEET_KEYS, FLEET_MAP
from lastgood.connection.calls import if_there
from lastgood.connection.endpoints import Endpoints
from lastgood.fleet import Map, new_map
from lastgood.fleet.map import read_map
from lastgood.fleet.steps import newest
from lastgood.requests import KeyStep
from lastgood_server.node.log.levels import FLEET_MAP_VALIDATION
from lastgood_server.tools.cli.client import Client, failure, make_client, raw_client_options, wrong_usage
from lastgood_server.tools.cli.output import announced

SPLIT_KEY: Final = "fleet/split"  # key that says `b of a, b, c` once the copies were compared
SPACE_CONCURRENCY: Final = 32  # spaces
READ_BYTES: Final = 1 << 20
T = TypeVar("T")
MisplacedSpace = lastgood.SpaceInfo | DeletedSpace
_EXAMPLE = "lastgood fleet create a=http://10.0.0.1:7801 b=http://10.0.0.4:7801"


@click.group(epilog=f"\b\nExample:\n  {_EXAMPLE}")
def fleet() -> None:
    """Shard spaces across several clusters by a hash of their names."""


@fleet.command("create", epilog=f"\b\nExample:\n  {_EXAMPLE}")
@click.argument("clusters", metavar="NAME=URL,…", nargs=-1, required=True)
@click.option("--split", is_flag=True, help="Split copies of one cluster, so that each keeps only its own spaces.")
@raw_client_options
def create(
    clusters: tuple[str, ...],
    split: bool,
    endpoints: str | None,
    token_file: str | None,
    cacert: str | None,
    timeout_s: float,
    as_json: bool,
) -> None:
    """Create a fleet from new clusters or from copies of one cluster. Run this before starting your applications.

    NAME is a single letter. One node per cluster is enough; the others are discovered. Run the command again to change
    addresses.
    """
    urls_by_name = dict(text.partition("=")[::2] for text in clusters)
    with wrong_usage(ValueError):
        requested_map = new_map(urls_by_name)
    if len(urls_by_name) < len(clusters):
        raise click.UsageError("two clusters have the same name")
    client = make_client(",".join(requested_map.clusters.values()), token_file, cacert, timeout_s, as_json)
    try:
        with announced("comparing and splitting the copies" if split else client.waiting):
            fleet_map = asyncio.run(make_fleet(client, requested_map.clusters, split=split))
    except lastgood.LastgoodError as error:
        raise failure(error) from None
    rows = [{"cluster": name, "nodes": urls} for name, urls in fleet_map.clusters.items()]
    client.out.document(rows, lambda: client.out.show(rows, "cluster nodes"))


async def make_fleet(client: Client, clusters: Mapping[str, str], *, split: bool = False) -> Map:
    """Writes the same fleet map to all clusters. Repeating an interrupted call completes it. Raises LastgoodError."""
    stores = {name: client.connect(urls.split(",")) for name, urls in sorted(clusters.items())}
    try:
        await asyncio.gather(*(store.open() for store in stores.values()))
        looked = await asyncio.gather(*(_inspect_cluster(name, store) for name, store in stores.items()))
        keys = [key for key, _, _ in looked]
        if twice := next((name for name, key in zip(stores, keys, strict=True) if keys.count(key) > 1), None):
            raise lastgood.Conflict(f"{clusters[twice]} belongs to a cluster that is listed twice")
        fleet_map = new_map({name: urls for name, (_, urls, _) in zip(stores, looked, strict=True)})
        known = max((old for _, _, old in looked if old is not None), key=lambda old: old.version, default=None)
        if known is not None:
            if known.clusters.keys() != fleet_map.clusters.keys():
                names = ", ".join(known.clusters)
                raise lastgood.Conflict(
                    f"these clusters already form a fleet of {names}, and its membership cannot be changed"
                )
            fleet_map = msgspec.structs.replace(known, version=known.version + 1, clusters=fleet_map.clusters)
        elif split:
            fleet_map = msgspec.structs.replace(fleet_map, copied=await _split(stores, fleet_map))
        for (name, store), (_, _, old) in zip(stores.items(), looked, strict=True):
            if old is None and (stray := await anext(misplaced_spaces(name, store, fleet_map), None)) is not None:
                what = "deleted space" if isinstance(stray, DeletedSpace) else "space"
                raise lastgood.Conflict(
                    f"cluster {name} has the {what} {stray.name!r}, which belongs in cluster {fleet_map.home(stray.name)}; "
                    "use empty clusters, or use --split with copies of one cluster"
                )
        for name, store in stores.items():
            steps = [
                KeyStep("set", FLEET_NAME, name.encode()),
                KeyStep("set", FLEET_MAP, msgspec.json.encode(fleet_map)),
            ]
            await store.stream.ask(requests.PostKeys(steps=steps))
        return fleet_map
    finally:
        await asyncio.gather(*(store.close() for store in stores.values()))


async def _inspect_cluster(name: str, store: lastgood.Store) -> tuple[str, str, Map | None]:
    """Returns the key of a cluster, the addresses of its nodes and the map that it has.

    Raises Conflict if it can't be in a fleet.
    """
    cluster = await store.cluster()
    if older := [node.id for node in cluster.nodes if node.level is not None and node.level < FLEET_MAP_VALIDATION]:
        raise lastgood.Conflict(f"{', '.join(older)} of cluster {name} run an older release: upgrade them first")
    key = (cluster.identity or "").partition(" ")[0]
    urls = Endpoints(list(store.endpoints.urls))
    urls.urls += [node.http for node in cluster.nodes if node.http and urls.find(node.http) is None]
    own = {one.key: one.value for one in (await store.stream.ask(requests.ListKeys(prefix=FLEET_KEYS))).entries}
    old = read_map(own.get(FLEET_MAP))
    if old is None and (taken := min(own.keys() - {SPLIT_KEY}, default=None)):
        raise lastgood.Conflict(
            f"cluster {name} has the key {taken!r}, but a fleet reserves all keys under {FLEET_KEYS}"
        )
    if (was := own.get(FLEET_NAME, name.encode()).decode(errors="replace")) != name:
        raise lastgood.Conflict(f"{urls.urls[0]} belongs to cluster {was} of its fleet, not to cluster {name}")
    return key, ",".join(urls.urls), old


async def misplaced_spaces(name: str, store: lastgood.Store, fleet_map: Map) -> AsyncIterator[MisplacedSpace]:
    """Yields the spaces of a cluster that belong in another one, then the deleted ones, which a rollback restores."""
    for spaces in (store.spaces(), store.deleted_spaces()):
        async for one in spaces:
            if fleet_map.home(one.name) != name:
                yield one


# ------------------------------------------------------------------
# Splits one cluster, of which all are copies. Nothing is removed before all copies were compared, and no space is ever
# removed from the cluster that it belongs in. The map comes last, so a split that was interrupted begins again.


async def _split(stores: Mapping[str, lastgood.Store], fleet_map: Map) -> int:
    """Leaves each space only in its own cluster, and the keys only in the first. Returns `copied` for the map.

    Raises Conflict if the copies differ.
    """
    first, roles = stores[fleet_map.first], {name: f"{name} of {', '.join(stores)}" for name in stores}
    begun = any([await _has_split_started(store, roles[name]) for name, store in stores.items()])
    keys, copied = await _read_keys(first), await _newest_update(fleet_map.first, first)
    strays, deleted = dict[str, list[MisplacedSpace]](), set[tuple[str, int]]()
    for name, store in stores.items():
        if await _newest_update(name, store) != copied:
            raise _copies_differ_error(f"clusters {fleet_map.first} and {name} have different update histories")
        if other := min(await _read_keys(store) - keys, default=None):
            raise _copies_differ_error(
                f"key {other[0]!r} of cluster {name} is not the same in cluster {fleet_map.first}"
            )
        strays[name] = [one async for one in misplaced_spaces(name, store, fleet_map)]
        deleted |= {(one.name, one.uid) async for one in store.deleted_spaces() if fleet_map.home(one.name) == name}

    async def compare(name: str, stray: MisplacedSpace) -> None:
        is_deleted = isinstance(stray, DeletedSpace)
        if (stray.name, stray.uid) in deleted and (is_deleted or begun):  # `_remove` restores it for a moment
            return
        home = fleet_map.home(stray.name)
        own = await if_there(stores[home].space_info(stray.name))
        if own is None or not isinstance(stray, lastgood.SpaceInfo):
            had = "has deleted the" if is_deleted else "has the"
            raise _copies_differ_error(
                f"cluster {name} {had} space {stray.name!r}, but its home cluster {home} does not match"
            )
        if not await _are_identical(lastgood.Space(stores[name], stray), stray, lastgood.Space(stores[home], own), own):
            raise _copies_differ_error(
                f"space {stray.name!r} of cluster {name} is not the same in cluster {home}, where it belongs"
            )

    for name, some in strays.items():
        await _run_in_batches(some, partial(compare, name))
    for name, store in stores.items():  # or a split with other names could remove what this one keeps
        if not await store.kv.put(SPLIT_KEY, roles[name], cas=0):
            await _has_split_started(store, roles[name])
    for name, store in stores.items():
        await _run_in_batches(
            [one for one in strays[name] if isinstance(one, lastgood.SpaceInfo)], partial(_remove, store)
        )
        for one in strays[name]:
            if isinstance(one, DeletedSpace):  # one by one: several may have had the same name
                await _remove(store, await store.ask(requests.RestoreSpace(space=one.name, uid=one.uid)))
        if store is not first:
            await store.kv.txn([KeyStep("delete-tree", ""), KeyStep("set", SPLIT_KEY, roles[name].encode())])
    return copied[0]


async def _has_split_started(store: lastgood.Store, role: str) -> bool:
    """Tells whether a split has begun in this cluster. Raises Conflict if that was with other names."""
    found = await store.kv.get(SPLIT_KEY)
    if found is not None and found.value.decode() != role:
        told = f"{store.endpoints.urls[0]} is already being converted to cluster {found.value.decode()}, not {role}"
        raise lastgood.Conflict(f"{told}: repeat the split with the same names")
    return found is not None


def _copies_differ_error(difference: str) -> lastgood.Conflict:
    return lastgood.Conflict(f"the clusters are not copies of one cluster: {difference}. Nothing was changed")


async def _read_keys(store: lastgood.Store) -> set[tuple[str, bytes, int]]:
    return {(one.key, one.value, one.flags) for one in (await store.kv.list("")).entries if one.key != SPLIT_KEY}


async def _newest_update(name: str, store: lastgood.Store) -> tuple[int, str]:
    """Returns its id and when it was opened. Raises Conflict if any update is open."""
    if (one := await newest(store, lambda one: one.state == "open")) is not None:
        raise lastgood.Conflict(
            f"update {one.id} ({one.label}) is open in cluster {name}; confirm or abort it in every cluster"
        )
    return next(((one.id, one.opened) for one in await store.updates.list(limit=1)), (0, ""))


async def _are_identical(
    copy: lastgood.Space, copy_info: lastgood.SpaceInfo, original: lastgood.Space, original_info: lastgood.SpaceInfo
) -> bool:
    """Compares the content too: both may have had the same number of other writes."""
    if (copy_info.uid, copy_info.created, copy_info.lvc, copy_info.size) != (
        original_info.uid,
        original_info.created,
        original_info.lvc,
        original_info.size,
    ):
        return False
    for offset in range(0, copy_info.size, READ_BYTES):
        if await copy.read(offset, READ_BYTES) != await original.read(offset, READ_BYTES):
            return False
    return True


async def _remove(store: lastgood.Store, compared: lastgood.SpaceInfo) -> None:
    """Deletes the copy of a space for good. Raises Conflict if it was written to meanwhile."""
    space = lastgood.Space(store, compared)
    if (await space.take_over()).lvc != compared.lvc:  # from here on nobody else can write
        raise lastgood.Conflict(
            f"space {space.name!r} was written to during the split and was not deleted; stop all clients and retry"
        )

    def delete() -> Awaitable[None]:
        return store.ask(requests.DeleteCopy(space=space.name, epoch=space.epoch))

    try:
        await delete()
    except lastgood.Pinned:
        for snapshot in [one async for one in space.snapshots()]:
            for holder in snapshot.pins:
                await space.unpin(snapshot, holder)
        await delete()


async def _run_in_batches(items: Sequence[T], process: Callable[[T], Awaitable[None]]) -> None:
    """Processes the items in concurrent batches. An error is raised only after its whole batch has finished."""
    for start in range(0, len(items), SPACE_CONCURRENCY):
        for error in await asyncio.gather(
            *map(process, items[start : start + SPACE_CONCURRENCY]), return_exceptions=True
        ):
            if error is not None:
                raise error
