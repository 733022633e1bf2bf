"""Reads the folder of a run: `run.json`, `timeline.jsonl` and `history.jsonl` (docs/format.md has the tables)."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from lastgood_server.chaos.verdict.titles import title_of

FORMAT: Final = 1
SAME_TIME_S: Final = 0.05  # the links of one fault are recorded one after another
SLOWEST: Final = 20  # operations that are listed


class NoRun(Exception):
    """The folder does not hold a run; the text says what is missing or wrong."""


@dataclass(frozen=True)
class FaultSpan:
    """Something that was so from `start` to `stop`, in seconds of the run."""

    start: float
    stop: float
    label: str
    lane: str = ""
    detail: str = ""


@dataclass(frozen=True)
class FaultWindow:
    number: int
    start: float
    stop: float
    told: str
    recovered: str
    operations: int | None
    broken: str


@dataclass
class RunRecord:
    """All that the page shows. Times in seconds since the start."""

    about: dict[str, Any]
    nodes: list[str]
    seconds: float
    faults: list[FaultSpan]
    leaders: list[FaultSpan]
    windows: list[FaultWindow]
    samples: list[dict[str, Any]]
    loads: list[dict[str, Any]]
    notes: list[tuple[float, str]]
    outcomes: Counter[tuple[str, str]] = field(default_factory=Counter)
    unknown_at: list[float] = field(default_factory=list)
    slowest: list[dict[str, Any]] = field(default_factory=list)


def read_run(folder: Path) -> RunRecord:
    """Raises NoRun. A last line that a crash has cut is left out."""
    path = folder / "run.json"
    try:
        about = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError as error:
        raise NoRun(f"{path} does not exist; create it with `lastgood chaos run … --result FOLDER`") from error
    except (ValueError, OSError) as error:
        raise NoRun(f"{path}: {error}") from error
    if not isinstance(about, dict) or about.get("format") != FORMAT:
        found = about.get("format") if isinstance(about, dict) else about
        raise NoRun(f"{path}: format {found!r}, expected {FORMAT}")
    rows = _lines(folder / "timeline.jsonl")
    if not rows:
        raise NoRun(f"{folder / 'timeline.jsonl'} has no rows")
    seconds = max(float(row["at"]) for row in rows)
    samples = [row for row in rows if row["kind"] == "sample"]
    run = RunRecord(
        about=about,
        nodes=sorted({node for row in samples for node in row["nodes"]}, key=lambda node: (len(node), node)),
        seconds=max(seconds, 0.1),
        faults=_merge_isolations(_faults(rows, seconds), samples),
        leaders=_leaders(rows, seconds),
        windows=_windows(rows, seconds),
        samples=samples,
        loads=[row for row in rows if row["kind"] == "load"],
        notes=[(row["at"], row["text"]) for row in rows if row["kind"] == "note"],
    )
    _add_history(run, folder / "history.jsonl")
    return run


def _lines(path: Path) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = []
    try:
        with open(path, encoding="utf-8") as file:
            for line in file:
                try:
                    found.append(json.loads(line))
                except ValueError:
                    break  # cut while it was written
    except FileNotFoundError:
        pass
    return found


def _faults(rows: list[dict[str, Any]], end: float) -> list[FaultSpan]:
    began: dict[int, dict[str, Any]] = {}
    spans = []
    for row in rows:
        if row["kind"] != "fault":
            continue
        if row["phase"] == "start":
            began[row["number"]] = row
        elif row["number"] in began:
            spans.append(_fault(began.pop(row["number"]), row["at"]))
    return sorted([*spans, *(_fault(row, end) for row in began.values())], key=lambda span: span.start)


def _merge_isolations(spans: list[FaultSpan], samples: list[dict[str, Any]]) -> list[FaultSpan]:
    """Replaces simultaneous cuts of all links to and from a node with one span."""
    merged: list[FaultSpan] = []
    batches: list[list[FaultSpan]] = []
    for span in spans:
        if span.label == "cut-off" and span.detail == span.lane:
            merged.append(_isolation(span, span.lane))
        elif span.label not in ("cut", "cut-off", "flapping"):
            merged.append(span)
        elif batches and _are_simultaneous(batches[-1][0], span):
            batches[-1].append(span)
        else:
            batches.append([span])
    for cuts in batches:
        members = next((sample["nodes"] for sample in samples if sample["at"] >= cuts[0].start), ())
        links = {cut.detail for cut in cuts}
        isolated = [node for node in members if links == _links_of(node, members)]
        merged += [_isolation(cuts[0], node) for node in isolated] or cuts
    return sorted(merged, key=lambda span: span.start)


def _are_simultaneous(first: FaultSpan, second: FaultSpan) -> bool:
    return max(abs(first.start - second.start), abs(first.stop - second.stop)) <= SAME_TIME_S


def _links_of(node: str, members: Iterable[str]) -> set[str]:
    return {link for peer in members if peer != node for link in (f"{node}>{peer}", f"{peer}>{node}")}


def _isolation(cut: FaultSpan, node: str) -> FaultSpan:
    return FaultSpan(cut.start, cut.stop, f"{node} isolated", node, "all links")


def _fault(row: dict[str, Any], stop: float) -> FaultSpan:
    """A fault of a link `n1>n2` stands in the lane of the node whose bytes it takes."""
    target = row["target"]
    return FaultSpan(
        row["at"], stop, row["name"], target.split(">")[0], " ".join(filter(None, (target, row.get("detail"))))
    )


def _leaders(rows: list[dict[str, Any]], end: float) -> list[FaultSpan]:
    told = [row for row in rows if row["kind"] == "leader"]
    stops = [row["at"] for row in told[1:]] + [end]
    return [
        FaultSpan(row["at"], stop, row["leader"], detail=f"term {row['term']}")
        for row, stop in zip(told, stops, strict=True)
        if row["leader"]
    ]


def _windows(rows: list[dict[str, Any]], end: float) -> list[FaultWindow]:
    starts = {row["number"]: row for row in rows if row["kind"] == "window" and row["phase"] == "start"}
    stops = {row["number"]: row for row in rows if row["kind"] == "window" and row["phase"] == "stop"}
    found = []
    for number, row in starts.items():
        last = stops.get(number, {})
        told = last.get("told") or " + ".join(row["faults"])
        text = "" if last else "not finished"
        if last and not last["holds"]:
            text = "; ".join(f"{title_of(row['name'])}: {row['detail']}" for row in last["findings"])
        found.append(
            FaultWindow(
                number,
                row["at"],
                last.get("at", end),
                told,
                last.get("recovered", ""),
                last.get("operations"),
                text,
            )
        )
    return found


def _add_history(run: RunRecord, path: Path) -> None:
    """Counts operations and keeps the slowest; the file may be large, so one line at a time."""
    if not path.is_file():
        return
    slowest: list[tuple[float, dict[str, Any]]] = []
    with open(path, encoding="utf-8") as file:
        for line in file:
            try:
                op = json.loads(line)
            except ValueError:
                break
            run.outcomes[op["kind"], op["outcome"]] += 1
            if op["outcome"] == "info":
                run.unknown_at.append(op["called"])
            elif op["outcome"] == "ok" and op["returned"] is not None:
                slowest.append((op["returned"] - op["called"], op))
                if len(slowest) > 50 * SLOWEST:
                    slowest = _top(slowest)
    run.slowest = [{**op, "took": took} for took, op in _top(slowest)]


def _top(found: list[tuple[float, dict[str, Any]]]) -> list[tuple[float, dict[str, Any]]]:
    return sorted(found, key=lambda pair: -pair[0])[:SLOWEST]
