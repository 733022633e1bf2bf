"""A small service that uses both clients correctly. test_types.py checks its types, and runs it."""

from contextlib import aclosing, closing
from dataclasses import dataclass, field
from typing import Any, TypedDict, assert_type

import lastgood
import lastgood.sync


@dataclass
class User:
    gold: int = 0
    items: list[str] = field(default_factory=list)


class Settings(TypedDict):
    volume: int


def reward(user: User) -> None:
    user.gold += 5


async def reward_later(user: User) -> User:
    user.gold += 5
    return user


def trade(users: list[User]) -> None:
    users[0].gold -= 1
    users[1].gold += 1


async def use_asynchronous_client(endpoints: list[str]) -> None:
    async with lastgood.connect(endpoints, program="shop 1.0") as store:
        assert_type(await store.put("typed-bob", User()), bool)
        assert_type(await store.get("typed-bob", User), User | None)
        assert_type(await store.get("typed-bob", User, default=User()), User)
        assert_type(await store.get("typed-bob"), Any)
        await store.put("typed-settings", {"volume": 3})
        assert_type(await store.get("typed-settings", Settings), Settings | None)
        assert_type(await store.get("typed-settings", dict[str, int]), dict[str, int] | None)

        ann = await store.space("typed-ann", create=True)
        assert_type(await ann.load(User, default=None), User | None)
        assert_type(await ann.change(reward, User, default=User()), User)
        assert_type(await ann.change(reward_later, User), User)
        assert_type(await ann.change(lambda user: user.items.append("sword"), User), User)
        assert_type(await ann.change(lambda state: state.update(gold=20)), Any)
        assert_type(await store.change("typed-bob", reward, User, User(), create=True), User)
        assert_type(await store.change([ann, "typed-bob"], trade, User), list[User])
        assert_type(await store.change([ann, "typed-bob"], trade, [User, User]), list[Any])
        await ann.snapshot("good")
        assert_type(await ann.load(User, at="good"), User)
        assert_type(await ann.load(), Any)
        await ann.load(User | None)
        assert_type(await ann.rollback(to="good"), lastgood.RolledBack)

        codec = lastgood.StructCodec(User, version=1)
        eve = await store.space("typed-eve", create=True)
        await eve.save(User(), codec=codec)
        assert_type(await eve.load(codec), User)
        assert_type(await eve.change(reward, codec), User)

        assert_type(await store.snapshots("typed-"), list[lastgood.Snapshot])
        assert_type(await store.states("typed-"), list[lastgood.ListedState])
        async for space in store.spaces("typed-"):
            assert_type(space, lastgood.SpaceInfo)
        async with aclosing(ann.watch()) as versions:
            assert_type(await anext(versions), lastgood.SpaceVersion)


def use_blocking_client(endpoints: list[str]) -> None:
    with lastgood.sync.connect(endpoints, program="shop 1.0") as store:
        assert_type(store.put("blocking-bob", User(), if_absent=True), bool)
        assert_type(store.get("blocking-bob", User), User | None)
        assert_type(store.get("blocking-bob", User, default=User()), User)
        assert_type(store.get("blocking-bob", default={}), Any)

        ann = store.space("blocking-ann", create=True)
        assert_type(ann.save(User()), lastgood.Written)
        assert_type(ann.load(User), User)
        assert_type(ann.load(User, default=None), User | None)
        assert_type(ann.change(reward, User), User)
        assert_type(store.change([ann, "blocking-bob"], trade, User), list[User])
        store.snapshot_many([ann], label="good")
        with store.guard([ann], label="v2", deadline_s=60):
            ann.change(lambda user: user.items.append("shield"), User)
        assert_type(ann.rollback(to="good", dry_run=True), lastgood.DryRun)
        assert_type(store.rollback(names=[ann], to="@good", dry_run=True), lastgood.SpacesRolledBack)
        assert_type(ann.rollback(to="good", only="items"), lastgood.SpacesRolledBack)
        assert_type(ann.rollback(to="good"), lastgood.RolledBack)

        assert_type(list(store.states("blocking-", where="gold > 0")), list[lastgood.ListedState])
        assert_type(list(ann.snapshots()), list[lastgood.Snapshot])
        with closing(ann.watch()) as versions:
            assert_type(next(versions), lastgood.SpaceVersion)
        store.kv.put("typed/motd", b"hello")
        store.routes.start("typed-shop", "v1")
        assert_type(store.release("typed-shop", "v2", weights=[100], every_s=0), lastgood.Update)
        assert_type(store.delete("blocking-bob"), bool)
