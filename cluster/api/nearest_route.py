"""Finds the routes that a request for an unknown path or method most probably meant.

Paths are compared as sets of words, because guesses such as `/v1/states/cave` have the right words in the wrong order.
"""

from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final, NamedTuple

from lastgood.api.operation import Operation

SEGMENTS_MAX: Final = 8  # limits the CPU time that one request can cause
FIELD_CHANGE_HINT: Final = ". To change a field, GET the state and PUT all of it, with its ETag in If-Match"
# Maps words that users know from other stores to the words of routes here. All words lack their final `s`.
_SYNONYMS: Final = {
    "statu": {"cluster"},
    "node": {"cluster"},
    "member": {"cluster"},
    "healthz": {"readyz"},
    "room": {"space"},
    "doc": {"openapi.json"},
    "document": {"state"},
    "history": {"log"},
    "revert": {"rollback"},
    "undo": {"rollback"},
    "undelete": {"restore"},
}
_COMMANDS: Final = ("backup", "repair", "chaos")  # these run in the client
_NAMED_COLLECTIONS: Final = {"space", "state", "snapshot"}  # a name or an ID may follow these words
_IMPLIED_WORDS: Final = {"space", "state", "cluster"}  # guesses often omit these


class _Shape(NamedTuple):
    operation: Operation
    words: frozenset[str]
    parameter_count: int


def _stem(word: str) -> str:
    return word.lower().removesuffix("s")


def _segments(path: str) -> list[str]:
    return [segment for segment in path.split("/") if segment not in ("", "v1", "v2", "api")]


class RouteSuggester:
    """Builds the hints in the errors of `Router`."""

    def __init__(self, operations: Iterable[Operation]) -> None:
        self._shapes: list[_Shape] = []
        for operation in operations:
            segments = _segments(operation.path)
            literals = [segment for segment in segments if not segment.startswith("{")]
            self._shapes.append(_Shape(operation, frozenset(map(_stem, literals)), len(segments) - len(literals)))
        self._vocabulary = sorted({*_SYNONYMS, *(word for shape in self._shapes for word in shape.words)})

    def hint(self, method: str, path: str) -> str:
        """Returns a sentence to append to the error, or an empty string if no route is similar."""
        segments = _segments(path)[:SEGMENTS_MAX]
        for command in _COMMANDS:
            if _stem(command) in map(_stem, segments[:1] + segments[2:]):  # the second is usually a space's name
                return f". Use the command `lastgood {command}`, which runs in the client"
        if hint := _hint_for_a_field(method, segments):
            return hint
        words = self._recognize(segments)
        if method == "DELETE":  # a state is deleted with its space
            words = [meanings | {"space"} if "state" in meanings else meanings for meanings in words]
        candidates = [shape for shape in self._shapes if any(meanings & shape.words for meanings in words)]
        if not candidates:
            return ""
        method = "GET" if method == "HEAD" else method
        distances = {
            shape.operation: _path_distance(words, len(segments) - len(words), shape)
            + _method_distance(method, shape.operation.method)
            for shape in candidates
        }
        distance_min = min(distances.values())
        nearest = [operation for operation, distance in distances.items() if distance == distance_min]
        routes = " or ".join(f"{operation.method} {operation.path}" for operation in nearest[:2])
        return f". Did you mean {routes}?"

    def _recognize(self, segments: list[str]) -> list[set[str]]:
        """Returns the possible meanings of each segment that is a known word. The others count as parameters."""
        words: list[set[str]] = []
        expects_name = False
        for segment in segments:
            matches = [] if expects_name else get_close_matches(_stem(segment), self._vocabulary, n=1, cutoff=0.8)
            expects_name = False
            if not matches:
                continue
            meanings = {matches[0], *_SYNONYMS.get(matches[0], ())}
            if "restore" in meanings and {"snapshot"} in words:  # the route `restore` is for deleted spaces
                words.remove({"snapshot"})
                meanings = {"rollback"}
            expects_name = not words and bool(meanings & _NAMED_COLLECTIONS)
            words.append(meanings)
        return words


def _hint_for_a_field(method: str, segments: list[str]) -> str:
    """Handles a request for a part of a state, where the nearest route alone would replace or return all of it."""
    if segments[:1] != ["spaces"] or segments[2:3] != ["state"]:
        return ""
    if method == "PATCH":
        return FIELD_CHANGE_HINT
    if method == "DELETE":
        return f"{FIELD_CHANGE_HINT}. To delete the whole space, use DELETE /v1/spaces/{{space}}"
    if method == "GET" and len(segments) > 4:
        return ". Did you mean GET /v1/spaces/{space}/state?path=PATH?"
    return ""


def _path_distance(words: list[set[str]], parameter_count: int, shape: _Shape) -> float:
    distance = float(abs(parameter_count - shape.parameter_count))
    distance += sum(not meanings & shape.words for meanings in words)
    if not words[-1] & shape.words:  # the last word usually says what the client wants
        distance += 2
    for word in shape.words.difference(*words):
        distance += 0.25 if word in _IMPLIED_WORDS else 2
    return distance


def _method_distance(requested: str, actual: str) -> float:
    if requested == actual:
        return 0
    if "DELETE" in (requested, actual):
        return 4
    if "GET" in (requested, actual):
        return 2.5
    return 1 if actual == "PATCH" else 0.75
