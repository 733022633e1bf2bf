"""Runs random programs in the Go or JavaScript client, and compares each step with a model of the two rules for saves.

tests/system/clients/programs.* execute the commands.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from tests.system.contract_client import Client

PROGRAM_COUNT = 12
STEP_COUNT = 30
HANDLES, VARIABLES = "gh", "wxyz"


@dataclass(frozen=True)
class Version:
    epoch: int = 0
    number: int = 0
    gold: int | None = None  # None if the room has no state
    gems: int | None = None  # the structs of the Go program do not declare this field


@dataclass
class Handle:
    implicit: Version | None  # what a value without a base may replace
    has_loaded: bool = False

    def mark_loaded(self) -> None:
        if not self.has_loaded and self.implicit and self.implicit.gold is not None:
            self.implicit = None
        self.has_loaded = True


@dataclass
class Variable:
    gold: int
    kind: str = "state"
    version: Version | None = None
    writer: Handle | None = None  # the handle that has saved it before it had loaded
    refusal_count: int = 0


class Program:
    def __init__(self, driver: Callable[[str], list[str]], api: Client, name: str, hides_fields: bool) -> None:
        self.driver, self.api, self.name, self.hides_fields = driver, api, name, hides_fields
        self.path = f"/v1/spaces/{name}"
        self.current = Version()
        self.first = self.current  # the version to which the room is rolled back
        self.handles: dict[str, Handle] = {}
        self.variables: dict[str, Variable] = {}
        self.steps: list[str] = []
        self.outcomes: set[str] = set()
        for handle in HANDLES:
            self.open(handle)
        for variable in VARIABLES:
            self.create(variable, 0, "state")

    def run(self, *words: object, expected: tuple[str, ...] = ("ok",)) -> None:
        self.steps.append(":".join(map(str, words)))
        (outcome,) = self.driver(self.steps[-1])
        assert outcome in expected, self.steps
        self.outcomes.add(outcome)

    def commit(self, gold: int | None, gems: int | None) -> None:
        self.current = Version(self.current.epoch, self.current.number + 1, gold, gems)
        if self.current.number == 1:
            self.first = self.current

    def open(self, handle: str) -> None:
        self.run("open", handle, self.name)
        self.handles[handle] = Handle(self.current if self.current.gold is None else None)

    def create(self, variable: str, gold: int, kind: str) -> None:
        self.run("create", variable, gold, kind)
        self.variables[variable] = Variable(gold, kind)

    def edit(self, variable: str, gold: int) -> None:
        self.run("edit", variable, gold)
        self.variables[variable].gold = gold

    def get(self, variable: str) -> None:
        self.run("get", variable, self.name)
        self.variables[variable] = Variable(self.current.gold or 0, version=self.current)

    def load(self, variable: str, handle: str) -> None:
        self.run("load", variable, handle)
        self.variables[variable] = Variable(self.current.gold or 0, version=self.current)
        self.handles[handle] = Handle(self.current if self.current.gold is None else None, has_loaded=True)

    def change(self, variable: str, handle: str) -> None:
        self.run("change", variable, handle)
        self.commit((self.current.gold or 0) + 1, self.current.gems)
        self.variables[variable] = Variable(self.current.gold or 0, version=self.current)
        self.handles[handle] = Handle(None, has_loaded=True)

    def save(self, verb: str, variable: str, handle_name: str, base_name: str) -> None:
        value, handle = self.variables[variable], self.handles[handle_name]
        base = self.variables[base_name or variable]
        is_baseless = not base_name and handle.implicit and (value.version is None or value.writer is handle)
        version = handle.implicit if is_baseless else base.version
        if version is None:
            self.run(verb, variable, handle_name, base_name, expected=("missing base",))
            return
        if not is_baseless:
            handle.mark_loaded()
        value.version, value.writer = version, None if handle.has_loaded else handle
        if (version.epoch, version.number) != (self.current.epoch, self.current.number):
            expected = ("conflict" if version.epoch == self.current.epoch else "rolled back",)
            base.refusal_count += 1
            may_be_told = base.refusal_count >= 3  # depending on the loads in between
            self.run(verb, variable, handle_name, base_name, expected=expected + ("missing base",) * may_be_told)
            return
        self.run(verb, variable, handle_name, base_name)
        self.commit(value.gold, version.gems)
        value.version = self.current
        if base.kind != value.kind or base.gold == value.gold:
            base.version = self.current
        handle.implicit = None if handle.has_loaded else self.current

    def save_in_other_client(self, gold: int) -> None:
        self.steps.append("(another client saves)")
        self.commit(gold, self.current.number if self.hides_fields else None)
        etag = self.api.ask("GET", f"{self.path}/state").headers["etag"]
        self.api.good("PUT", f"{self.path}/state", self.expected_state(), If_Match=etag)

    def roll_back(self) -> None:
        if self.current.number > 1:
            self.steps.append("(rollback)")
            self.api.good("POST", f"{self.path}/rollback", {"to": "lvc:1"})
            self.current = replace(self.first, epoch=self.current.epoch + 1, number=self.current.number + 1)

    def expected_state(self) -> dict[str, int]:
        fields = {"gold": self.current.gold, "gems": self.current.gems}
        return {name: value for name, value in fields.items() if value is not None}

    def take_random_step(self, chance: Random) -> None:
        variable, handle, gold = chance.choice(VARIABLES), chance.choice(HANDLES), chance.randrange(3)
        bases = [name for name, candidate in self.variables.items() if candidate.version]
        base = chance.choice([""] * len(bases) + bases or [""])
        weights_by_step = {
            lambda: self.save(chance.choice(["save", "batch"]), variable, handle, base): 20,
            lambda: self.create(variable, gold, chance.choice(["state", "other"])): 4,
            lambda: self.edit(variable, gold): 3,
            lambda: self.load(variable, handle): 3,
            lambda: self.get(variable): 2,
            lambda: self.change(variable, handle): 1,
            lambda: self.open(handle): 1,
            lambda: self.save_in_other_client(gold): 2,
            self.roll_back: 1,
        }
        chance.choices(list(weights_by_step), list(weights_by_step.values()))[0]()
        stored = self.api.ask("GET", f"{self.path}/state")
        assert (stored.body if stored.status == 200 else {}) == self.expected_state(), self.steps


def run_random_programs(
    driver: Callable[[str], list[str]], api: Client, prefix: str, chance: Random, *, hides_fields: bool
) -> set[str]:
    """Returns the outcomes that occurred."""
    outcomes = set()
    for number in range(PROGRAM_COUNT):
        program = Program(driver, api, f"{prefix}-{number}", hides_fields)
        for _ in range(STEP_COUNT):
            program.take_random_step(chance)
        outcomes |= program.outcomes
    return outcomes
