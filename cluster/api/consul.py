"""Serves Consul's KV API: translates its requests into those of this API, and answers in Consul's form, with plain
errors."""

from __future__ import annotations

import re
from math import ceil
from typing import Any, Final

import msgspec
from aiohttp import web

from lastgood.answers import Found, KeyEntry
from lastgood.api.consul import ConsulKey, ConsulRequest, ConsulResult, ConsulResults, DeleteKv, GetKv, PutKv, PutTxn
from lastgood.api.keys import KEY_STEPS_MAX, Verb
from lastgood.requests import KeyStep, ListKeys, PostKeys, Request
from lastgood_server.cluster.answer import WAIT_MS_MAX, Answer, ProblemError, is_problem, problem
from lastgood_server.cluster.api.requests import parse_query

TEXT: Final = {"Content-Type": "text/plain; charset=utf-8"}
JSON: Final = {"Content-Type": "application/json"}
RAW: Final = {"Content-Type": "text/plain", "X-Content-Type-Options": "nosniff", "Content-Security-Policy": "sandbox"}
_PATHS: Final = re.compile(
    r"/v1/(kv|txn|acl|agent|catalog|config|connect|coordinate|discovery-chain|event|exported-services|health"
    r"|imported-services|internal|namespaces?|operator|partitions?|peerings?|query|session|snapshot|status|validate)"
    r"(?![^/?])"
)
_WRITING: Final = frozenset({"set", "cas", "delete", "delete-cas", "delete-tree"})
_DURATION: Final = re.compile(r"(?:[0-9]{1,9}(?:\.[0-9]{0,9})?(?:ns|us|µs|ms|s|m|h))+|0")
_PART: Final = re.compile(r"([0-9.]+)([a-zµ]+)")
_UNIT_MS: Final = {"ns": 1e-6, "us": 1e-3, "µs": 1e-3, "ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000}
_NO_LOCKS: Final = "sessions and locks are not supported, only keys"
_LOCKS: Final = ("lock", "unlock", "check-session")
# Paths of Consul that new users also guess, and the routes that they look for.
_OURS: Final = {"status": "GET /v1/cluster", "health": "GET /readyz", "snapshot": "GET /v1/spaces/{space}/snapshots"}
_encode: Final = msgspec.json.Encoder().encode
_operations: Final = msgspec.json.Decoder(list[dict[str, Any]]).decode


def is_consul(request: web.BaseRequest) -> bool:
    """True if the path is one of Consul's API, even if it is not served."""
    return _PATHS.match(request.raw_path) is not None


def not_served(request: web.BaseRequest) -> ProblemError | None:
    """Refusal of the unsupported parts of Consul's API. A 404 would mean "nothing is registered" to its clients."""
    found = _PATHS.match(request.raw_path)
    if found is None or found[1] in ("kv", "txn"):
        return None
    guess = f". Did you mean {_OURS[found[1]]}?" if found[1] in _OURS else ""
    return _refused(501, f"only /v1/kv and /v1/txn of Consul's API are supported, not /v1/{found[1]}{guess}")


def token_of(request: web.BaseRequest) -> str | None:
    """Token as Consul's clients send it: in a header of their own, or in the query."""
    if not is_consul(request):
        return None
    found = request.headers.get("X-Consul-Token")
    return found or dict(parse_query(request.raw_path.partition("?")[2])).get("token")


# ---------------------------------------------------------------- requests


def translate(asked: Request) -> ListKeys | PostKeys:
    """Translates a request into one of this API. Raises ProblemError."""
    if isinstance(asked, GetKv):
        return _list(asked)
    if isinstance(asked, PutTxn):
        steps = _steps(asked.data)
        changes = any(step.verb in _WRITING for step in steps)  # only then is there something to do once
        return PostKeys(steps=steps, idempotency_key=asked.idempotency_key if changes else None)
    if isinstance(asked, PutKv):
        if asked.acquire is not None or asked.release is not None:
            raise _refused(501, _NO_LOCKS)
        verb: Verb = "set" if asked.cas is None else "cas"
        return PostKeys(
            steps=[KeyStep(verb, asked.key, asked.data, asked.flags, asked.cas or 0)],
            idempotency_key=asked.idempotency_key,
        )
    if not isinstance(asked, DeleteKv):
        raise TypeError(type(asked).__name__)
    if asked.recurse is not None and asked.cas is not None:
        raise ProblemError("bad_request", "recurse and cas are mutually exclusive")
    verb = "delete-tree" if asked.recurse is not None else "delete" if asked.cas is None else "delete-cas"
    return PostKeys(steps=[KeyStep(verb, asked.key, index=asked.cas or 0)], idempotency_key=asked.idempotency_key)


def writes(asked: PostKeys) -> bool:
    return any(step.verb in _WRITING for step in asked.steps)


def _list(asked: GetKv) -> ListKeys:
    if asked.stale is not None and asked.consistent is not None:
        raise ProblemError("bad_request", "stale and consistent are mutually exclusive")
    many = asked.recurse is not None or asked.keys is not None
    if not asked.key and not many:
        raise ProblemError("bad_request", "a key is missing")
    wait_ms = _wait_ms(asked.wait or "0")
    return ListKeys(
        key=None if many else asked.key,
        prefix=asked.key if many else None,
        only=None if asked.keys is None else "keys",
        index=asked.index or None,
        wait=f"{wait_ms}ms" if wait_ms else "5m",  # 0 is Consul's default: such a watcher must not spin
        consistency="linearizable" if asked.stale is None else "stale",
    )


def _wait_ms(text: str) -> int:
    if _DURATION.fullmatch(text) is None:
        raise ProblemError("bad_request", f"wait is {text[:80]!r}, expected a duration such as 10s, 1m30s or 500ms")
    try:
        total = sum(float(number) * _UNIT_MS[unit] for number, unit in _PART.findall(text))
    except ValueError:
        raise ProblemError("bad_request", f"wait is {text[:80]!r}, which is not a valid duration") from None
    return min(ceil(total), WAIT_MS_MAX)


def _steps(body: bytes) -> list[KeyStep]:
    try:
        operations = _operations(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ProblemError("bad_request", f"invalid transaction: {error}") from error
    if len(operations) > KEY_STEPS_MAX:
        raise ProblemError(
            "too_large", f"the transaction has {len(operations)} operations; the limit is {KEY_STEPS_MAX}"
        )
    return [_step(number, _members(one).get("kv")) for number, one in enumerate(operations)]


def _members(given: dict[str, Any]) -> dict[str, Any]:
    """Members of a JSON object as Go reads them: names in any letter case, and null as if it were left out."""
    return {name.lower(): value for name, value in given.items() if value is not None}


def _step(number: int, given: object) -> KeyStep:
    if given is None:
        raise _refused(501, "only KV operations are supported")
    if not isinstance(given, dict):
        raise ProblemError("bad_request", f"invalid transaction: KV of operation {number} is not an object")
    row = _members(given)
    if row.get("verb") in _LOCKS:
        raise _refused(501, _NO_LOCKS)
    for name in ("namespace", "partition"):  # if ignored, the operation would hit the key of somebody else
        if row.get(name, "") not in ("", "default"):
            raise ProblemError("bad_request", f"operation {number}: {name}s are not supported, only keys")
    if isinstance(row.get("value"), str):
        row["value"] = row["value"].replace("\r", "").replace("\n", "")  # the command `base64` wraps its lines
    if row.get("verb") == "get-tree":
        row.setdefault("key", "")
    try:
        return msgspec.convert({name: row[name] for name in KeyStep.__struct_fields__ if name in row}, KeyStep)
    except msgspec.ValidationError as error:
        raise ProblemError("bad_request", f"invalid transaction: operation {number}: {error}") from error


def _refused(status: int, why: str) -> ProblemError:
    return ProblemError.of(Answer(status, why.encode(), dict(TEXT)))


# ---------------------------------------------------------------- answers


class Speaker:
    """Encodes answers for Consul's clients. Clients that waited for the same change get the same `Found`, which is
    encoded once."""

    def __init__(self) -> None:
        self._last: tuple[object, tuple[object, ...], Answer] = (None, (), Answer(500, None))

    def speak(self, asked: ConsulRequest, answer: Answer, contact_ms: int | None) -> Answer:
        """Turns an answer into Consul's form. `contact_ms`: time since the leader was heard; None: no leader is
        known."""
        found = answer.body
        if isinstance(asked, PutTxn):
            if is_problem(answer.body) and answer.body["code"] == "update_in_progress":  # no step was examined
                answer = problem("conflict", "", failed=[{"step": 0, "why": answer.body["detail"]}])
            return _told(answer, asked, _results(asked, answer))
        if not isinstance(asked, GetKv):
            return _told(answer, asked, (200, answer.status == 200))
        if not isinstance(found, Found):
            return plain(answer)
        form = (asked.keys, _separator(asked), asked.raw, asked.recurse, asked.key, asked.pretty)
        if self._last[0] is not found or self._last[1] != form:
            self._last = found, form, _entries(asked, found)
        known = self._last[2]
        consistency = "stale" if asked.stale is not None else "leader" if asked.consistent is None else "consistent"
        headers = {
            **(known.headers or {}),
            "X-Consul-Index": str(found.index),
            "X-Consul-KnownLeader": "true" if contact_ms is not None else "false",
            "X-Consul-LastContact": str(contact_ms or 0),
            "X-Consul-Effective-Consistency": consistency,
        }
        return Answer(known.status, known.body, headers)


def plain(answer: Answer) -> Answer:
    """Refusal in Consul's form. There is no 401 in Consul: without a token a client gets 403."""
    if not is_problem(answer.body):
        return answer
    headers = {**(answer.headers or {}), **TEXT}
    headers.pop("WWW-Authenticate", None)
    return Answer(403 if answer.status == 401 else answer.status, str(answer.body["detail"]).encode(), headers)


def _told(answer: Answer, asked: ConsulRequest, said: tuple[int, Any]) -> Answer:
    """Answers a change with `said`. A refusal is passed on, unless it only means that a condition failed."""
    if answer.status != 200 and not (is_problem(answer.body) and "failed" in answer.body):
        return plain(answer)
    return Answer(
        said[0],
        _json(said[1], asked),
        dict(JSON),
        replayed=answer.replayed or "Idempotency-Replayed" in (answer.headers or {}),
    )


def _json(body: object, asked: ConsulRequest) -> bytes:
    encoded = _encode(body)
    return encoded if asked.pretty is None else msgspec.json.format(encoded, indent=4)


def _entries(asked: GetKv, found: Found) -> Answer:
    if asked.keys is not None:
        names = _cut([entry.key for entry in found.entries], asked)
        return Answer(200, _json(names, asked), JSON) if names or not asked.key else Answer(404, None)
    if not found.entries:
        return Answer(404, None)
    if asked.raw is not None and asked.recurse is None:
        return Answer(200, found.entries[0].value, RAW)
    return Answer(200, _json([_key(entry) for entry in found.entries], asked), JSON)


def _cut(names: list[str], asked: GetKv) -> list[str]:
    """Cuts each name after the next separator behind the requested prefix, and removes duplicates."""
    separator = _separator(asked)
    if not separator:
        return names
    start = len(asked.key)
    ends = ((name, name.find(separator, start)) for name in names)
    return list(dict.fromkeys(name if end < 0 else name[: end + len(separator)] for name, end in ends))


def _separator(asked: GetKv) -> str | None:
    return asked.separator or asked.seperator


def _key(entry: KeyEntry) -> ConsulKey:
    return ConsulKey(0, entry.key, entry.flags, entry.value or None, entry.create_index, entry.modify_index)


def _results(asked: PutTxn, answer: Answer) -> tuple[int, ConsulResults]:
    if answer.status == 200:
        found = msgspec.convert(answer.body, Found, from_attributes=True)  # plain objects if another node answered
        return 200, ConsulResults([ConsulResult(_key(entry)) for entry in found.entries], None)
    failed = answer.body.get("failed", []) if is_problem(answer.body) else []
    return 409, ConsulResults(None, [{"OpIndex": row["step"], "What": row["why"]} for row in failed])
