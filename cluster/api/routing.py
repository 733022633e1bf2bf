"""Maps the method and path of an HTTP request to an operation and its path arguments."""

from collections.abc import Sequence
from typing import Final, NamedTuple
from urllib.parse import unquote

from lastgood.api.operation import REST, Operation
from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.api.nearest_route import RouteSuggester

PATH_ALIASES: Final = {"/readyz": "/health"}  # as in etcd, where it also fails without a leader
HEALTH_PATHS: Final = frozenset({"/livez", "/readyz"})  # HAProxy checks them with OPTIONS by default


class Route(NamedTuple):
    operation: Operation
    path_args: dict[str, str]


class _PathNode:
    """A node in the tree of path segments."""

    __slots__ = ("captures_rest", "literal_children", "methods", "parameter_child")

    def __init__(self) -> None:
        self.literal_children: dict[str, _PathNode] = {}
        self.parameter_child: _PathNode | None = None  # matches any non-empty segment
        self.captures_rest = False  # whether the rest of the path is a single parameter
        self.methods: dict[str, tuple[Operation, tuple[str, ...]]] = {}  # the operation and its path parameters


class Router:
    """Finds the operation for a method and path. Literal segments take precedence, and HEAD is routed like GET."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._root = _PathNode()
        self._suggester = RouteSuggester(operations)
        for operation in operations:
            self._add(operation, operation.path)
            if alias := PATH_ALIASES.get(operation.path):
                self._add(operation, alias)

    def _add(self, operation: Operation, path: str) -> None:
        node = self._root
        names = []
        for segment in path.split("/")[1:]:
            if segment == REST:  # a parameter that captures the rest of the path
                names.append(segment[1:-1])
                node.captures_rest = True
            elif segment.startswith("{"):
                names.append(segment[1:-1])
                node.parameter_child = node.parameter_child or _PathNode()
                node = node.parameter_child
            else:
                node = node.literal_children.setdefault(segment, _PathNode())
        node.methods[operation.method] = (operation, tuple(names))
        if operation.path in HEALTH_PATHS:
            node.methods["OPTIONS"] = node.methods[operation.method]

    def _not_found(self, method: str, path: str) -> ProblemError:
        detail = f"there is no resource {path}; see /openapi.json for the API, or /ui/ for the console"
        return ProblemError("not_found", detail + self._suggester.hint(method, path))

    def route(self, method: str, raw_path: str) -> Route:
        """Returns the operation and its path arguments.

        Raises ProblemError if the path is unknown, does not support the method, or is not valid UTF-8.
        """
        node = self._root
        values = []
        segments = raw_path.split("/")[1:]
        for position, segment in enumerate(segments):
            if node.captures_rest:
                values.append("/".join(segments[position:]))
                break
            child = node.literal_children.get(segment)
            if child is None:
                child = node.parameter_child
                if child is None or not segment:
                    raise self._not_found(method, raw_path[:200])
                values.append(segment)
            node = child
        else:
            if node.captures_rest:  # `/v1/kv` means `/v1/kv/`
                values.append("")
        if not node.methods:
            raise self._not_found(method, raw_path[:200])
        endpoint = node.methods.get("GET" if method == "HEAD" else method)
        if endpoint is None:
            allowed = sorted({*node.methods, *(("HEAD",) if "GET" in node.methods else ())})
            detail = f"{method[:40]} {raw_path[:200]}: allowed methods are {', '.join(allowed)}"
            detail += self._suggester.hint(method, raw_path[:200])
            raise ProblemError("method_not_allowed", detail, headers={"Allow": ", ".join(allowed)})
        operation, names = endpoint
        try:
            return Route(
                operation, {name: unquote(value, errors="strict") for name, value in zip(names, values, strict=True)}
            )
        except UnicodeDecodeError as error:
            raise ProblemError("bad_request", f"the path is not UTF-8: {error}") from error
