"""A slow reference implementation that finds last good values by examining whole states."""

import copy


def bad_of_all(state: dict) -> bool | None:
    return state["gold"] < 0 if "gold" in state else None


def bad_of(player: dict | None) -> bool | None:
    return player["gold"] < 0 if player is not None and "gold" in player else None


def bad_of_any(state: dict) -> bool | None:
    found = [bad for bad in map(bad_of, state["players"].values()) if bad is not None]
    return any(found) if found else None


def twin(history: list[dict], where: str, only: str | None) -> dict:
    """What the newest of these states has to become."""
    now = copy.deepcopy(history[0])
    if where == "players/*/gold < 0" and only == "players/*/gold":
        for name, player in now["players"].items():
            if bad_of(player):
                good = [then["players"][name] for then in history if bad_of(then["players"].get(name)) is False]
                player["gold"] = good[0]["gold"] if good else player["gold"]
        return now
    judge = bad_of_all if where == "gold < 0" else bad_of_any
    good = [then for then in history if judge(then) is False]
    if not judge(now) or not good:
        return now
    if only is None:
        return good[0]
    if only == "players/*/gold":
        for name, player in now["players"].items():
            if "gold" in good[0]["players"].get(name, {}):
                player["gold"] = good[0]["players"][name]["gold"]
    elif only in good[0]:
        now[only] = good[0][only]
    return now
