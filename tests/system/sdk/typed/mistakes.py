"""Type checkers must report exactly the lines that are marked as mistakes. This file is never run."""

from dataclasses import dataclass

import lastgood
import lastgood.sync


@dataclass
class User:
    gold: int = 0


@dataclass
class Order:
    price: int = 0


def discount(order: Order) -> None:
    order.price -= 1


def reward(user: User) -> None:
    user.gold += 1


async def reward_later(user: User) -> None:
    user.gold += 1


async def misuse_asynchronous_client(store: lastgood.Store, ann: lastgood.Space) -> None:
    print((await ann.load(User)).golds)  # mistake: a misspelled field
    print((await store.get("ann", User)).gold)  # mistake: the space may not exist
    print((await ann.change(reward, User)).price)  # mistake: a field of another class
    await ann.change(discount, User)  # mistake: a function for another class
    await store.change(["ann"], reward, User)  # mistake: the function receives a list
    print((await store.snapshots())[0].lable)  # mistake: a misspelled field


def misuse_blocking_client(store: lastgood.sync.Store, ann: lastgood.sync.Space) -> None:
    print(ann.load(User).golds)  # mistake: a misspelled field
    print(store.get("ann", User).gold)  # mistake: the space may not exist
    print(ann.load(User, default=None).gold)  # mistake: the default may be returned
    ann.change(discount, User)  # mistake: a function for another class
    ann.change(reward_later, User)  # mistake: a coroutine function
    print(ann.rollback(to="good", dry_run=True).left_snapshot)  # mistake: a dry run leaves no snapshot
    store.put(17, User())  # mistake: a name is a string
    store.release("shop", "v2", wieghts=[100])  # mistake: a misspelled argument
