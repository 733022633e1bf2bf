"""Prepares doubtful rollbacks, and sends them through the command, Python or HTTP."""

import json
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import msgspec

import lastgood
from lastgood.sync import Store
from tests.system.contract_client import send, with_a_leader
from tests.system.users import User

GOOD = {"gold": 10, "items": ["sword"], "chat": []}
BAD = {"gold": -1, "items": [], "chat": ["hi"]}


class Outcome(NamedTuple):
    report: dict[str, Any] | None  # None if the rollback was refused
    text: str


def through_command(user: User, options: dict[str, Any]) -> Outcome:
    words = options.pop("names", [])
    for name, value in options.items():
        flag = f"--{name.replace('_', '-')}"
        for item in value if isinstance(value, list) else [value]:
            words = [*words, flag] if item is True else [*words, flag, item]
    result = user.invoke("rollback", *words, "--json")
    report = json.loads(result.stdout) if '"changed"' in result.stdout else None
    assert bool(result.exit_code) == (report is None or bool(report["skipped"])), result.output
    return Outcome(report, result.output)


def through_python(store: Store, options: dict[str, Any]) -> Outcome:
    try:
        result = store.rollback(**options)
        assert not result.skipped
    except lastgood.Incomplete as error:
        result = error.result
    except (ValueError, lastgood.Refused) as error:
        return Outcome(None, str(error))
    return Outcome(msgspec.to_builtins(result), msgspec.json.encode(result).decode())


def through_http(user: User, options: dict[str, Any]) -> Outcome:
    url, headers = f"{user.endpoints[-1]}/v1/rollbacks", {"Content-Type": "application/json"}
    reply = with_a_leader(partial(send, "POST", url, json.dumps(options).encode(), headers, 60), url, 60)
    assert reply.status in (200, 400, 404, 409)
    return Outcome(reply.body if reply.status == 200 else None, reply.content.decode())


def damage(store: Store, label: str = "good") -> str:
    """Labels two good players and then damages Ann. Returns a time in between."""
    for name in ("player-ann", "player-bob"):
        store.put(name, GOOD)
    store.snapshot_many(prefix="player-", label=label)
    moment = store.moment_text(timedelta())
    while store.moment_text(timedelta()) == moment:
        pass
    store.put("player-ann", BAD)
    return moment


def empty_prefix(store: Store) -> dict[str, Any]:
    return {"prefix": "", "to": damage(store)}


def empty_prefix_with_a_condition(store: Store) -> dict[str, Any]:
    damage(store)
    return {"prefix": "", "where": "gold < 0"}


def empty_prefix_with_a_label_like_an_undo(store: Store) -> dict[str, Any]:
    store.put("player-ann", GOOD)
    store.snapshot_many(prefix="", label="before-rollback-99999")
    store.put("player-ann", BAD)
    return {"prefix": "", "to": "@before-rollback-99999"}


def bare_number(store: Store) -> dict[str, Any]:
    damage(store)
    return {"names": ["player-ann"], "to": "1", "only": "gold"}


def outdated_label(store: Store) -> dict[str, Any]:
    damage(store)
    store.space("player-ann").snapshot("good")
    return {"prefix": "player-", "to": "good"}


def outdated_label_with_a_condition(store: Store) -> dict[str, Any]:
    return outdated_label(store) | {"where": "gold < 0"}


def sold_sword(store: Store) -> dict[str, Any]:
    def sell(players: list[Any]) -> None:
        for player in players:
            player["chat"].append("deal")

    damage(store)
    store.change(["player-ann", "player-bob"], sell)
    return {"prefix": "player-", "where": "gold < 0"}


def mistyped_second_path(store: Store) -> dict[str, Any]:
    damage(store)
    return {"prefix": "player-", "where": "gold < 0", "only": ["gold", "itmes"]}
