"""Records what the clients and the operator did and observed, independently of the cluster's own history.

All times are from `time.monotonic`.
"""

import itertools
import math
import time
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from lastgood_server.chaos.game_day import rules
from lastgood_server.chaos.verdict.history import Op

CLOCK_TOLERANCE_S: Final = 0.003  # the nodes record times in whole milliseconds


@dataclass(slots=True)
class Move:
    """One attempt to save one room. An operation makes a new attempt after each conflict."""

    id: int
    op: Op
    program: str
    action: str  # "open", or an action of `rules.apply`
    parent_id: int = 0  # the move that produced the loaded state
    totals: dict[rules.Field, int] = field(default_factory=dict)  # `rules.totals` of the loaded state
    item: str = ""  # the traded item, if any
    partner_id: int = 0  # the move on the other side of a trade
    played_at: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class ObservedState:
    """A summary of the state that a read returned. The read ran from `started_at` to `ended_at`."""

    room_id: str
    move_id: int  # the move that saved the state
    digest: bytes
    totals: dict[rules.Field, int]
    vault: list[str]  # the room's tradable items
    started_at: float
    ended_at: float
    source: str = ""  # the node or client that read the state, for error messages
    lvc: int | None = None
    author: tuple[str, str] | None = None  # (program, token name), if the author was read too

    @classmethod
    def from_state(
        cls, state: rules.State, started_at: float, source: str = "", lvc: int | None = None
    ) -> ObservedState:
        """Summarizes the result of a read that has just ended."""
        return cls(
            room_id=state["id"],
            move_id=state["move"],
            digest=rules.digest(state),
            totals=rules.totals(state),
            vault=state["vault"],
            started_at=started_at,
            ended_at=time.monotonic(),
            source=source,
            lvc=lvc,
        )


@dataclass
class Room:
    """A room from its creation to its deletion. `final_state` is read before the deletion, or at the end of the run."""

    id: str
    opening_move: Move
    size_bytes: int
    final_state: ObservedState | None = None
    closing_op: Op | None = None
    uid: int = 0
    deletion_requested_at: float = math.inf  # when the request that has deleted it, or may do so, was first sent

    @property
    def name(self) -> str:
        return self.id.partition("/")[0]

    @property
    def is_world(self) -> bool:
        return self.size_bytes >= rules.WORLD_BYTES_MIN


class PastRead(NamedTuple):
    """The state that a node has returned for a room at the time `at`."""

    room_id: str
    at: float
    state: ObservedState


class RequestedSnapshot(NamedTuple):
    room_name: str
    label: str
    lvc: int


@dataclass(eq=False)
class Deploy:
    """A faulty version, the field that it corrupts, and the period in which the operator corrected that field."""

    program: str
    field: rules.Field
    remedy_started_at: float = math.inf
    remedy_ended_at: float = math.inf


@dataclass
class BackupRun:
    """One run of `lastgood backup run`. `restored_states` is set once it has been restored into an empty cluster."""

    started_at: float
    ended_at: float
    restored_states: list[ObservedState] | None = None


class GameRecord:
    """Collects the moves and observations of a game day, which `replay.py` checks afterwards."""

    def __init__(self) -> None:
        self.rooms: dict[str, Room] = {}
        self.moves: dict[int, Move] = {}
        self.deploys: dict[str, Deploy] = {}  # by program
        self.backups: dict[str, BackupRun] = {}  # by ID
        self.old_versions: list[ObservedState] = []
        self.past_reads: list[PastRead] = []
        self.snapshots: list[RequestedSnapshot] = []
        self.snapshot_reads: list[ObservedState] = []  # each with the version that was reported for the snapshot
        self.fault_times: list[float] = []  # when nodes were killed, or a disk became full
        self._move_ids = itertools.count(1)

    def new_move(self, op: Op, program: str, action: str) -> Move:
        move = Move(next(self._move_ids), op, program, action)
        self.moves[move.id] = move
        return move

    def play(self, op: Op, program: str, states: list[rules.State]) -> None:
        """Makes a move in one room, or trades an item from the first of two rooms to the second."""
        deploy = self.deploys.get(program)
        item = next(iter(states[0]["vault"]), "") if len(states) == 2 else ""
        if item:
            actions = ["give", "take"]
        elif deploy is None:
            actions = ["play"] * len(states)
        else:
            actions = [deploy.field] * len(states)
        moves = [self.new_move(op, program, action) for action in actions]
        for move, other_move, state in zip(moves, reversed(moves), states, strict=True):
            move.parent_id = state["move"]
            move.totals = rules.totals(state)
            move.item = item
            move.partner_id = 0 if other_move is move else other_move.id
            rules.apply(state, move.id, move.action, item)
        op.args["moves"] = [move.id for move in moves]
