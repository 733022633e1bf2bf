"""Runs the clients of a simulated cluster, which send random requests to random nodes and record the responses.

A client is a generator. It yields either a number of seconds to sleep, or a `SimRequest` whose response it then
receives. Reads are checked against the reference model immediately (`answers.py`). Reads and writes are also recorded
for the linearizability checker (`judge.py`).

`Wait` is the type of such a generator, and `Seen` is the clients' view of a space.
"""

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from lastgood_server.chaos.sim.cluster.answers import Answers, code_of
from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.clients import Seen, SimClient, SimRequest, Wait
from lastgood_server.chaos.sim.cluster.planned import PLAYER_PREFIX
from lastgood_server.chaos.verdict.history import OperationHistory

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.world import World

# The relative weights of client actions. Each action is a method of `SimClient`.
# "past" reads an old version, "forget" deletes a snapshot, "cut" snapshots several spaces, "drop" recreates a space,
# "big" writes a transaction of several commands, and "look" requests listings and statistics.
ACTION_WEIGHTS: Final = {
    "write": 34, "read": 20, "snapshot": 7, "snapread": 7, "rollback": 6, "past": 4, "dry_run": 1, "pin": 3,
    "forget": 2, "cut": 2, "fork": 2, "drop": 1, "big": 2, "wal": 2, "look": 3,
}  # fmt: skip
MEMBERSHIP_RUN_WEIGHTS: Final = {"write": 80, "read": 16, "snapshot": 2, "rollback": 1}
READ_WEIGHT_MIN: Final = 6
CREATE_ATTEMPTS_MAX: Final = 60


class Workload:
    """Drives all clients of one run. Once `stopped` is set, each client finishes its current operation and exits."""

    def __init__(self, world: World, checker: Checker, rng: random.Random) -> None:
        self.world = world
        self.checker = checker
        self.rng = rng
        self.history = OperationHistory()
        self.answers = Answers(checker)  # checks the responses
        self.stopped = False
        self.running = 0  # the number of clients that have not finished
        scenario = world.scenario
        self.spaces = [Seen(f"s{number}") for number in range(scenario.space_count)]
        self.players = [Seen(f"{PLAYER_PREFIX}{number}") for number in range(2 if scenario.planned else 0)]
        self._space_count = len(self.spaces)
        self._last_process_id = 0
        self._last_value = 0
        self._last_number = 0
        self.unopened: list[str] = []  # labels of updates that were refused
        self.refused_rollbacks: list[str] = []  # the `reason` arguments that identify refused rollbacks of many spaces
        # Lets the nemesis inject a fault at a step of an update or rollback.
        self.at_step: Callable[[], None] = lambda: None
        action_weights = {
            name: weight * rng.choice((0.0, 0.5, 1.0, 1.0, 2.0)) for name, weight in ACTION_WEIGHTS.items()
        }
        action_weights["write"] = max(action_weights["write"], ACTION_WEIGHTS["write"])
        action_weights["read"] = max(action_weights["read"], READ_WEIGHT_MIN)
        action_weights["update"] = scenario.updates
        action_weights["many"] = scenario.many
        action_weights["keys"] = scenario.keys
        action_weights["planned"] = scenario.planned
        action_weights["deadlines"] = scenario.deadlines
        action_weights["locks"] = scenario.locks
        self.keys_acked = 0  # the index of the newest key change that any client has seen
        self._action_weights = MEMBERSHIP_RUN_WEIGHTS if scenario.history else action_weights
        self._probe_status: str | None = None  # the result of `probe`, or None before it has started

    def start(self) -> None:
        """Creates the spaces, and then starts the clients."""
        self._spawn(self._prepare())

    def _prepare(self) -> Wait:
        for space in (*self.spaces, *self.players):
            yield from self.create(space, self.policy())
        for number in range(self.world.scenario.client_count):
            self._spawn(self._run_client(number))
        if not self.world.scenario.history:
            self._spawn(self._watch_events())
            self._spawn(self._change_policies())

    # ---------------------------------------------------------------- scheduling

    def _spawn(self, client: Wait) -> None:
        self.running += 1
        self._resume(client, None)

    def _resume(self, client: Wait, value: Any) -> None:
        """Sends `value` to a client's generator, and schedules whatever it waits for next."""
        try:
            request_or_delay = client.send(value)
        except StopIteration:
            self.running -= 1
            return
        if isinstance(request_or_delay, SimRequest):
            self._send_request(client, request_or_delay)
        else:
            self.world.after(request_or_delay, lambda: self._resume(client, None))

    def _send_request(self, client: Wait, request: SimRequest) -> None:
        self.checker.counts["asked"] += 1
        self.world.ask(
            request.node, request.op, request.args, request.wait_s, lambda response: self._resume(client, response)
        )

    # ---------------------------------------------------------------- clients

    def _run_client(self, number: int) -> Wait:
        rng = random.Random(self.rng.random())
        home_node = self.world.names[number % len(self.world.names)]
        client = SimClient(self, rng, home_node)
        if rng.random() < 0.4:
            yield from client.open_session()
        actions = list(self._action_weights)
        weights = list(self._action_weights.values())
        while not self.stopped:
            yield rng.random() * 2 * self.world.scenario.think_s
            action = rng.choices(actions, weights)[0]
            yield from getattr(client, action)(self._choose_space(rng))
        return None

    def _choose_space(self, rng: random.Random) -> Seen:
        return self.spaces[0] if rng.random() < 0.4 else rng.choice(self.spaces)

    def _watch_events(self) -> Wait:
        """Follows the event stream with long polls to random nodes."""
        rng = random.Random(self.rng.random())
        last_index = 0
        while not self.stopped:
            node = rng.choice(self.world.names)
            response = yield SimRequest(node, "getEvents", {"index": last_index, "wait": "300ms", "limit": 50})
            if response is not None and response.status == 200:
                last_index = self.answers.events(node, last_index, response.body)
            elif code_of(response) == "gone":
                last_index = 0
                yield 0.05
            else:
                yield 0.1
        return None

    def _change_policies(self) -> Wait:
        """Keeps changing snapshot policies, to limits so low that labelled snapshots reach them."""
        rng = random.Random(f"policies/{self.world.seed}")
        while not self.stopped:
            yield 0.5 + rng.random()
            policy = {"labelled": rng.choice((1, 2, 3)), "ring": rng.choice((1, 2, 4))}
            args = {"space": rng.choice(self.spaces).name, "policy": policy}
            yield SimRequest(rng.choice(self.world.names), "patchSpace", args)
        return None

    def create(self, space: Seen, policy: dict[str, Any] | None, **extra_args: Any) -> Wait:
        """Creates a space, retrying after transient errors. Returns whether it succeeded."""
        args = {"space": space.name, **({"policy": policy} if policy else {}), **extra_args}
        for _ in range(CREATE_ATTEMPTS_MAX):
            response = yield SimRequest(self.rng.choice(self.world.names), "putSpace", args)
            if response is not None and response.status in (200, 201):
                space.lvc = response.body["lvc"]
                space.epoch = response.body["epoch"]
                return True
            if response is not None and not response.body.get("retryable", False):
                return False
            yield 0.1
        return False

    def policy(self) -> dict[str, Any]:
        """Returns a random snapshot policy."""
        rng = self.rng
        return {
            "ring": rng.choice((1, 2, 4)),
            "lvc_delta": rng.choice((5, 20, 10_000)),
            "dirty_pages_min": rng.choice((1, 3, 16)),
            "interval_s": rng.choice((0, 0, 1)),
            "ttl_s": rng.choice((None, None, 1, 2)),
            "undo_bytes": rng.choice((3000, 20_000, 1 << 20)),
        }

    # ---------------------------------------------------------------- after the faults

    def probe(self) -> str:
        """Checks that writes work again. The first call starts a write to every space.

        Returns an empty string once all of them are acknowledged, and a description of the problem until then.
        """
        if self._probe_status is None:
            self._probe_status = "no write after the heal is acknowledged"
            self._spawn(self._write_to_every_space())
        return self._probe_status

    def forget_probe(self) -> None:
        """Makes the next call of `probe` start new writes."""
        self._probe_status = None

    def _write_to_every_space(self) -> Wait:
        client = SimClient(self, self.rng, self.rng.choice(self.checker.roster.serving()).name)
        for space in self.spaces:
            while not (yield from client.write_surely(space)):
                yield 0.1
        self._probe_status = ""

    # ---------------------------------------------------------------- unique values

    def process(self) -> int:
        """Returns a new process ID for the operation history."""
        self._last_process_id += 1
        return self._last_process_id

    def value(self) -> int:
        """Returns a register value that no client has used before."""
        self._last_value += 1
        return self._last_value

    def number(self) -> int:
        """Returns a unique number for use in names and IDs."""
        self._last_number += 1
        return self._last_number

    def new_space(self) -> Seen:
        self._space_count += 1
        return Seen(f"s{self._space_count}")
