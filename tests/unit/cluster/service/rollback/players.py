"""Saves and reads the gold of the players in a room of a `Leader`."""

from lastgood_server.node.log.limits import StateLimits
from tests.unit.cluster.service.rollback.leader import Leader, shown

GOLD = {"where": "players/*/gold < 0", "only": "players/*/gold"}
SMALL_UNDO_LOG = StateLimits(undo_bytes_total=1_000)


def save(leader: Leader, by: str | None = None, name: str = "a1", **gold: int) -> None:
    leader.save(name, {"players": {player: {"gold": amount} for player, amount in gold.items()}}, by)


def gold_of(leader: Leader) -> dict[str, int]:
    return {player: fields["gold"] for player, fields in leader.load("a1")["players"].items()}


def pause(leader: Leader) -> str:
    """Returns a time between the previous save and the next one."""
    leader.now_ms += 2_000
    return shown(leader.wall_ms - 1_000)
