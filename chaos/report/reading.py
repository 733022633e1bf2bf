"""Reads the results of a run: `run.json`, `timeline.jsonl` and `history.jsonl`. format.md describes them."""

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from lastgood_server.chaos.verdict.titles import title_of

FORMAT: Final = 1
SIMULTANEOUS_WITHIN_S: Final = 0.05  # the links of one fault are recorded one after another
SLOWEST_OPS_MAX: Final = 20
SLOWEST_CANDIDATES_MAX: Final = 50 * SLOWEST_OPS_MAX  # The candidates are sorted and trimmed beyond this number.
OUTCOME_UNKNOWN: Final = "info"  # The operation may or may not have taken effect.


class InvalidRunDirectory(Exception):
    """The directory does not contain the results of a run. The message says what is missing or invalid."""


@dataclass(frozen=True)
class TimeSpan:
    """The duration of a fault, a leadership or a node's state, in seconds since the start of the run."""

    start: float
    stop: float
    label: str
    lane: str = ""  # the row of the drawing in which a fault appears, usually a node ID
    detail: str = ""


@dataclass(frozen=True)
class FaultWindow:
    """One round of the nemesis scenario: its faults, the recovery and the check of the history."""

    number: int
    start: float
    stop: float
    description: str
    recovery: str
    operations: int | None  # the number of checked operations, or None if the window did not finish
    failure: str  # empty if the window passed its checks


@dataclass
class RunRecord:
    """The data for the report page. `summary` is the content of `run.json`. Times are seconds since the start."""

    summary: dict[str, Any]
    nodes: list[str]
    seconds: float
    faults: list[TimeSpan]
    leaders: list[TimeSpan]
    windows: list[FaultWindow]
    samples: list[dict[str, Any]]  # the status of the nodes, once a second
    load_samples: list[dict[str, Any]]  # the clients' throughput and latency, once a second
    events: list[tuple[float, str]]
    outcome_counts: Counter[tuple[str, str]] = field(default_factory=Counter)  # by (kind, outcome)
    unknown_outcome_times: list[float] = field(
        default_factory=list
    )  # the call times of operations with an unknown outcome
    slowest_ops: list[dict[str, Any]] = field(default_factory=list)  # history rows, with the latency under "took"


def read_run(directory: Path) -> RunRecord:
    """Reads a result directory, ignoring a last line that a crash has truncated. Raises InvalidRunDirectory."""
    path = directory / "run.json"
    try:
        summary = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError as error:
        raise InvalidRunDirectory(
            f"{path} does not exist; create it with `lastgood chaos run … --result FOLDER`"
        ) from error
    except (ValueError, OSError) as error:
        raise InvalidRunDirectory(f"{path}: {error}") from error
    if not isinstance(summary, dict) or summary.get("format") != FORMAT:
        actual_format = summary.get("format") if isinstance(summary, dict) else summary
        raise InvalidRunDirectory(f"{path}: format {actual_format!r}, expected {FORMAT}")
    rows = _read_json_lines(directory / "timeline.jsonl")
    if not rows:
        raise InvalidRunDirectory(f"{directory / 'timeline.jsonl'} has no rows")
    seconds = max(float(row["at"]) for row in rows)
    samples = [row for row in rows if row["kind"] == "sample"]
    run = RunRecord(
        summary=summary,
        nodes=sorted({node for row in samples for node in row["nodes"]}, key=lambda node: (len(node), node)),
        seconds=max(seconds, 0.1),
        faults=_merge_isolations(_fault_spans(rows, seconds), samples),
        leaders=_leader_spans(rows, seconds),
        windows=_windows(rows, seconds),
        samples=samples,
        load_samples=[row for row in rows if row["kind"] == "load"],
        events=[(row["at"], row["text"]) for row in rows if row["kind"] == "note"],
    )
    _add_history(run, directory / "history.jsonl")
    return run


def _read_json_lines(path: Path) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    try:
        with open(path, encoding="utf-8") as file:
            for line in file:
                try:
                    rows.append(json.loads(line))
                except ValueError:
                    break  # the line was only partly written
    except FileNotFoundError:
        pass
    return rows


def _fault_spans(rows: list[dict[str, Any]], end: float) -> list[TimeSpan]:
    active_faults: dict[int, dict[str, Any]] = {}
    spans = []
    for row in rows:
        if row["kind"] != "fault":
            continue
        if row["phase"] == "start":
            active_faults[row["number"]] = row
        elif row["number"] in active_faults:
            spans.append(_fault_span(active_faults.pop(row["number"]), row["at"]))
    return sorted([*spans, *(_fault_span(row, end) for row in active_faults.values())], key=lambda span: span.start)


def _merge_isolations(spans: list[TimeSpan], samples: list[dict[str, Any]]) -> list[TimeSpan]:
    """Replaces simultaneous cuts of all links to and from a node with one span."""
    merged: list[TimeSpan] = []
    batches: list[list[TimeSpan]] = []
    for span in spans:
        if span.label == "cut-off" and span.detail == span.lane:  # The target is a node, not a link.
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


def _are_simultaneous(first: TimeSpan, second: TimeSpan) -> bool:
    return max(abs(first.start - second.start), abs(first.stop - second.stop)) <= SIMULTANEOUS_WITHIN_S


def _links_of(node: str, members: Iterable[str]) -> set[str]:
    return {link for peer in members if peer != node for link in (f"{node}>{peer}", f"{peer}>{node}")}


def _isolation(cut: TimeSpan, node: str) -> TimeSpan:
    return TimeSpan(cut.start, cut.stop, f"{node} isolated", node, "all links")


def _fault_span(row: dict[str, Any], stop: float) -> TimeSpan:
    """Returns the span of a fault. A fault of the link `n1>n2` appears in the lane of the sender, `n1`."""
    target = row["target"]
    lane = target.split(">")[0]
    detail = " ".join(filter(None, (target, row.get("detail"))))
    return TimeSpan(row["at"], stop, row["name"], lane, detail)


def _leader_spans(rows: list[dict[str, Any]], end: float) -> list[TimeSpan]:
    leader_changes = [row for row in rows if row["kind"] == "leader"]
    if not leader_changes:
        return []
    stops = [row["at"] for row in leader_changes[1:]] + [end]
    return [
        TimeSpan(row["at"], stop, row["leader"], detail=f"term {row['term']}")
        for row, stop in zip(leader_changes, stops, strict=True)
        if row["leader"]
    ]


def _windows(rows: list[dict[str, Any]], end: float) -> list[FaultWindow]:
    starts = {row["number"]: row for row in rows if row["kind"] == "window" and row["phase"] == "start"}
    stops = {row["number"]: row for row in rows if row["kind"] == "window" and row["phase"] == "stop"}
    windows = []
    for number, start_row in starts.items():
        stop_row = stops.get(number, {})
        description = stop_row.get("told") or " + ".join(start_row["faults"])
        failure = "" if stop_row else "not finished"
        if stop_row and not stop_row["holds"]:
            failure = "; ".join(f"{title_of(finding['name'])}: {finding['detail']}" for finding in stop_row["findings"])
        windows.append(
            FaultWindow(
                number,
                start_row["at"],
                stop_row.get("at", end),
                description,
                stop_row.get("recovered", ""),
                stop_row.get("operations"),
                failure,
            )
        )
    return windows


def _add_history(run: RunRecord, path: Path) -> None:
    """Counts the operations and retains the slowest. It reads line by line, because the file may be large."""
    if not path.is_file():
        return
    slowest: list[tuple[float, dict[str, Any]]] = []
    with open(path, encoding="utf-8") as file:
        for line in file:
            try:
                op = json.loads(line)
            except ValueError:
                break
            run.outcome_counts[op["kind"], op["outcome"]] += 1
            if op["outcome"] == OUTCOME_UNKNOWN:
                run.unknown_outcome_times.append(op["called"])
            elif op["outcome"] == "ok" and op["returned"] is not None:
                slowest.append((op["returned"] - op["called"], op))
                if len(slowest) > SLOWEST_CANDIDATES_MAX:
                    slowest = _keep_slowest(slowest)
    run.slowest_ops = [{**op, "took": latency_s} for latency_s, op in _keep_slowest(slowest)]


def _keep_slowest(timed_ops: list[tuple[float, dict[str, Any]]]) -> list[tuple[float, dict[str, Any]]]:
    return sorted(timed_ops, key=lambda latency_and_op: -latency_and_op[0])[:SLOWEST_OPS_MAX]
