"""Codecs of mementos: size, speed, and what another version of the code makes of them. No cluster, no disk.

The state is a game room of 1,000 players, the same for all. Compatibility is tried, not claimed: each column is a
change of the code, and the answer is what `unpack` did.
"""

import argparse
import time
from collections.abc import Callable
from dataclasses import field, make_dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy

import lastgood
from benchmarks.harness import Report, machine, replace_table

PLAYERS = 1000
BEGIN, END = "<!-- figures: begin -->", "<!-- figures: end -->"
CHANGES = ["added", "removed", "renamed", "widened", "another type", "newer, read by older"]
FIELDS: dict[str, tuple[type, str, int]] = {
    "id": (int, "u4", 5),
    "hp": (int, "i2", 5),
    "x": (float, "f8", 1),
    "y": (float, "f8", 1),
    "name": (str, "S16", 9),
    "alive": (bool, "?", 8),
}
Values = list[dict[str, Any]]


def values() -> Values:
    return [
        {"id": n, "hp": 100 - n % 7, "x": n / 3, "y": n / 7, "name": f"player-{n}", "alive": n % 5 != 0}
        for n in range(PLAYERS)
    ]


# Each codec: (fields, version, renamed) → (codec, a function that makes its state).
Made = tuple[Any, Callable[[Values], Any]]
Fields = dict[str, tuple[type, str, int]]


def typed(codec: Any, checked: bool = True) -> Callable[[Fields, int, dict[str, str]], Made]:
    def make(fields: Fields, version: int, renamed: dict[str, str]) -> Made:
        rows = [(name, kind[0], field(default=kind[0]())) for name, kind in fields.items()]
        player = make_dataclass("Player", rows)
        old = {f"Player.{new}": before for new, before in renamed.items()}
        made = codec(list[player], name="players", version=version, renamed=old, checked=checked)
        return made, lambda state: [player(**one) for one in state]

    return make


def fixed(fields: Fields, version: int, renamed: dict[str, str]) -> Made:
    made = lastgood.FixedCodec({n: k[1] for n, k in fields.items()}, **options(fields, version, renamed))
    return made, lambda state: [tuple(_text(one[name]) for name in fields) for one in state]


def array(fields: Fields, version: int, renamed: dict[str, str]) -> Made:
    made = lastgood.ArrayCodec({n: k[1] for n, k in fields.items()}, **options(fields, version, renamed))
    return made, lambda state: numpy.array([tuple(_text(one[name]) for name in fields) for one in state], made.dtype)


def options(fields: Fields, version: int, renamed: dict[str, str]) -> dict[str, Any]:
    defaults = {name: kind[0]() for name, kind in fields.items() if name not in FIELDS and name not in renamed}
    return {"name": "players", "version": version, "renamed": renamed, "defaults": defaults}


def _text(value: Any) -> Any:
    return value.encode() if isinstance(value, str) else value


def protobuf(fields: Fields, version: int, renamed: dict[str, str]) -> Made:
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

    file = descriptor_pb2.FileDescriptorProto(name="p.proto", package="p", syntax="proto3")
    player, room = file.message_type.add(name="Player"), file.message_type.add(name="Players")
    kinds = {int: 3, float: 1, str: 9, bool: 8}
    numbers = {name: at + 1 for at, name in enumerate(FIELDS)}
    for name, kind in fields.items():
        number = numbers.get(renamed.get(name, name), 99)
        player.field.add(number=number, name=name, type=kinds[kind[0]], label=1)
    room.field.add(number=1, name="players", type=11, type_name=".p.Player", label=3)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    message = message_factory.GetMessageClass(pool.FindMessageTypeByName("p.Players"))

    def build(state: Values) -> Any:
        made = message()
        for one in state:
            made.players.add(**one)
        return made

    return lastgood.ProtobufCodec(message, name="players", version=version), build


CODECS: dict[str, Callable[[Fields, int, dict[str, str]], Made]] = {
    "StructCodec": typed(lastgood.StructCodec),
    "StructCodec, checked=False": typed(lastgood.StructCodec, checked=False),
    "JsonCodec": typed(lastgood.JsonCodec),
    "ProtobufCodec": protobuf,
    "FixedCodec": fixed,
    "ArrayCodec": array,
}


def changed(change: str) -> tuple[Fields, dict[str, str]]:
    """The fields of the other version, and its old names."""
    fields = dict(FIELDS)
    if change in ("added", "newer, read by older"):
        fields["mana"] = (int, "i4", 3)
    elif change == "removed":
        del fields["alive"]
    elif change == "renamed":
        fields = {("life" if name == "hp" else name): kind for name, kind in fields.items()}
        return fields, {"life": "hp"}
    elif change == "widened":
        fields["hp"] = (int, "i4", 3)
        fields["id"] = (float, "f8", 1)
    elif change == "another type":
        fields["hp"] = (str, "S8", 9)
    return fields, {}


def tried(make: Callable[[Fields, int, dict[str, str]], Made], change: str) -> str:
    """Returns the outcome of reading after that change: `read` or `refused`. Any other outcome is a bug."""
    fields, renamed = changed(change)
    old, build = make(FIELDS, 1, {})
    new, build_new = make(fields, 2, renamed)
    try:
        if change == "newer, read by older":
            grown = [{**one, "mana": 3} for one in values()]
            old.unpack(new.pack(build_new(grown)))
        else:
            new.unpack(old.pack(build(values())))
    except lastgood.Incompatible:
        return "refused"
    return "read"


def timed_us(work: Callable[[], Any], seconds: float) -> float:
    """Microseconds of one call: the best of several rounds, which is what a busy machine disturbs least."""
    best = float("inf")
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        before = time.perf_counter()
        work()
        best = min(best, time.perf_counter() - before)
    return best * 1e6


def measure(report: Report, seconds: float) -> list[str]:
    """Prints a row for each codec; the same as lines of Markdown, with times as multiples of the first row's."""
    lines = [
        f"| codec | bytes | pack | unpack | {' | '.join(CHANGES)} |",
        "| --- |" + " --- |" * (3 + len(CHANGES)),
    ]
    base: tuple[float, float] | None = None
    for name, make in CODECS.items():
        try:
            codec, build = make(FIELDS, 1, {})
        except ImportError as error:
            report.note(f"{name}: {error}")
            continue
        state = build(values())
        saved = codec.pack(state)
        pack, unpack = timed_us(partial(codec.pack, state), seconds), timed_us(partial(codec.unpack, saved), seconds)
        base = base or (pack, unpack)
        cells = [tried(make, change) for change in CHANGES]
        key = name.lower().replace(", checked=false", "_unchecked")
        report.add(f"memento_{key}_bytes", [len(saved)], "B")
        report.add(f"memento_{key}_pack", [pack], "us")
        report.add(f"memento_{key}_unpack", [unpack], "us")
        report.note(f"{name}: " + ", ".join(f"{change}: {cell}" for change, cell in zip(CHANGES, cells, strict=True)))
        speeds = f"{pack / base[0]:.2g} | {unpack / base[1]:.2g}"
        lines.append(f"| `{name}` | {len(saved):,} | {speeds} | {' | '.join(cells)} |")
    return lines


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks memento", description=__doc__)
    parser.add_argument("--seconds", type=float, default=1.0, help="for each measure (default 1)")
    parser.add_argument("--page", type=Path, default=None, help="a Markdown page whose table is replaced")
    given = parser.parse_args(arguments)
    report = Report(seconds=given.seconds, runs=1)
    machine(report)
    lines = measure(report, given.seconds)
    if given.page is not None:
        replace_table(given.page, BEGIN, END, lines)
    return 0
