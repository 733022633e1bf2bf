"""What the clients and the operator did and saw. It contains nothing that the cluster reports about its history."""

from __future__ import annotations

import itertools
import math
import time
from dataclasses import dataclass, field

from lastgood_server.chaos.game_day import rules
from lastgood_server.chaos.verdict.history import Op


@dataclass(slots=True)
class Move:
    """One attempt to save one room. An operation makes a new attempt after each conflict."""

    id: int
    op: Op
    program: str
    action: str
    parent: int = 0  # the move that produced the loaded state
    totals: dict[rules.Field, int] = field(default_factory=dict)  # of the loaded state
    item: str = ""
    partner: int = 0  # the other side of a trade
    at: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class Sighting:
    """A state that a read between `began` and `ended` returned. `lvc` and `author` are set for old versions."""

    room_id: str
    move: int
    digest: bytes
    totals: dict[rules.Field, int]
    vault: list[str]
    began: float
    ended: float
    source: str = ""
    lvc: int | None = None
    author: tuple[str, str] | None = None  # program and token

    @classmethod
    def of(cls, state: rules.State, began: float, source: str = "", lvc: int | None = None) -> Sighting:
        content = state["id"], state["move"], rules.digest(state), rules.totals(state), state["vault"]
        return cls(*content, began, time.monotonic(), source, lvc)


@dataclass
class Room:
    """A room from its creation to its deletion. `final` is its state when it was deleted, or at the end of the run."""

    id: str
    opening: Move
    size_bytes: int
    final: Sighting | None = None
    closing: Op | None = None


@dataclass(eq=False)
class Deploy:
    """A faulty version, the field that it corrupts, and the period in which the operator corrected that field."""

    program: str
    field: rules.Field
    remedy_began: float = math.inf
    remedy_ended: float = math.inf


@dataclass
class BackupRun:
    """`restored` is set once the run has been restored into an empty cluster."""

    began: float
    ended: float
    restored: list[Sighting] | None = None


class Record:
    def __init__(self) -> None:
        self.rooms: dict[str, Room] = {}
        self.moves: dict[int, Move] = {}
        self.deploys: dict[str, Deploy] = {}  # by program
        self.backups: dict[str, BackupRun] = {}  # by ID
        self.old_versions: list[Sighting] = []
        self._ids = itertools.count(1)

    def new_move(self, op: Op, program: str, action: str) -> Move:
        move = Move(next(self._ids), op, program, action)
        self.moves[move.id] = move
        return move

    def play(self, op: Op, program: str, states: list[rules.State]) -> None:
        """Makes a move in one room, or trades an item from the first of two rooms to the second."""
        deploy = self.deploys.get(program)
        item = next(iter(states[0]["vault"]), "") if len(states) == 2 else ""
        actions = ["give", "take"] if item else ["play" if deploy is None else deploy.field] * len(states)
        moves = [self.new_move(op, program, action) for action in actions]
        for move, other, state in zip(moves, reversed(moves), states, strict=True):
            move.parent, move.totals, move.item = state["move"], rules.totals(state), item
            move.partner = 0 if other is move else other.id
            rules.apply(state, move.id, move.action, item)
        op.args["moves"] = [move.id for move in moves]
