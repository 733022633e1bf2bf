"""Authentication and authorization: tokens, roles, and nodes that pass requests on. One `Access` for each listener.

Long connections (the stream, server-sent events) have a `Caller`. When the token table changes, its role and its
limits change too; when its token was removed, the connection is closed.
"""

from __future__ import annotations

import hmac
import re
import time
import weakref
from collections.abc import Callable
from typing import Final

import msgspec
from aiohttp import web

from lastgood.api.operation import Author, Operation, Role, Seated, Signed
from lastgood.files.hidden_spaces import PREFIX
from lastgood.names import in_ascii
from lastgood.requests import PostJointTx, PostStates, Request
from lastgood_server.cluster.answer import Answer, ProblemError, Reply, problem
from lastgood_server.cluster.api.consul import token_of
from lastgood_server.cluster.security.rights import why_closed, why_refused
from lastgood_server.cluster.security.tokens import (
    FORWARDED,
    SCHEME,
    TOKEN_CHARS_MAX,
    Prefixes,
    Token,
    TokenTable,
    prove,
)
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.telemetry.metrics import Metrics

ASK_FOR_TOKEN: Final = {"WWW-Authenticate": 'Bearer realm="lastgood"'}
NO_TOKEN: Final = "a token is needed: Authorization: Bearer TOKEN"
TOLD_EVERY_S: Final = 1.0
REFUSED_EVERY_S: Final = 60.0  # at most one log line per token and address in this time
REFUSED_MAX: Final = 1_000  # tokens and addresses that are counted separately
AGENT_CHARS_MAX: Final = 200
CONSOLE: Final = "web console"
CONSOLE_HEADER: Final = "Lastgood-Console"  # sent by cluster/ui/session.js
SDK_AGENT: Final = re.compile(r"lastgood \((.*), pid \d+ on [^()]*\)")  # made by connection/http_client.py of the SDK

NOBODY: Final = Author(None, "", "")

log = get_log("cluster.api.access")


def agent_of(request: web.BaseRequest) -> str:
    """Name that a client gives itself: any text of one line, without control characters."""
    return in_ascii(request.headers.get("User-Agent", ""), AGENT_CHARS_MAX)


def program_of(request: web.BaseRequest) -> str:
    """Program that makes the request, without the part that tells its processes apart."""
    if request.headers.get(CONSOLE_HEADER) == "1":  # a page can't set its User-Agent in every browser
        return CONSOLE
    agent = agent_of(request)
    named = SDK_AGENT.fullmatch(agent)
    return agent if named is None else named[1]


class Caller:
    """Client of a request, and its role. `forwarded`: another node, which has checked the role of its own client."""

    __slots__ = ("__weakref__", "_on_revoked", "author", "forwarded", "on_limited", "prefixes", "role", "token", "why")

    def __init__(
        self,
        role: Role,
        author: Author = NOBODY,
        *,
        token: Token | None = None,
        forwarded: bool = False,
        why: str = NO_TOKEN,
    ) -> None:
        """`author`: the client as recorded with changes."""
        self.role = role
        self.author = author
        self.token = token
        self.prefixes = None if token is None else token.prefixes
        self.on_limited: Callable[[], None] | None = None  # called when the token has got other prefixes
        self.forwarded = forwarded
        self.why = why
        self._on_revoked: Callable[[], None] | None = None

    @property
    def revoked(self) -> bool:
        return self.token is not None and self.role is Role.NOBODY

    def when_revoked(self, end: Callable[[], None]) -> None:
        """Calls `end()` once the token is removed; at once if it already is."""
        self._on_revoked = end
        if self.revoked:
            end()

    def follow(self, table: TokenTable) -> None:
        if self.token is None or self.revoked:
            return
        found = table.still(self.token)
        self.role = found.role if found is not None else Role.NOBODY
        if found is not None:
            self.author = msgspec.structs.replace(self.author, token=found.name)
            before, self.prefixes = self.prefixes, found.prefixes
            if self.prefixes not in (None, before) and self.on_limited is not None:
                self.on_limited()
        elif self._on_revoked is not None:
            self._on_revoked()


class Access:
    """Finds out who makes a request, and checks what it may do. `tokens` None: every client may do everything. `nodes`
    None: other nodes can't pass requests on to this listener."""

    def __init__(
        self,
        metrics: Metrics,
        tokens: TokenTable | None = None,
        nodes: NodePass | None = None,
        *,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._metrics = metrics
        self._now = now
        self._told_at = -TOLD_EVERY_S
        self._refused: dict[tuple[str | None, str], tuple[float, int]] = {}  # when last logged, and how many since
        self._tokens = tokens
        self._nodes = nodes
        self._callers: weakref.WeakSet[Caller] = weakref.WeakSet()

    def replace_tokens(self, tokens: TokenTable) -> None:
        """Replaces the token table. Long connections follow at once."""
        self._tokens = tokens
        for caller in list(self._callers):
            caller.follow(tokens)

    def identify(self, request: web.BaseRequest) -> Caller:
        """Identifies the client of a request. Raises ProblemError for one that claims to be a node and can't prove
        it."""
        sender = request.headers.get(FORWARDED)
        if sender is not None:
            return self._node(request, sender)
        author = Author(None, program_of(request), request.remote or "")
        if self._tokens is None:
            return Caller(Role.ADMIN, author)
        values = request.headers.getall("Authorization", [])
        if not values and (told := token_of(request)) is not None:
            values = [f"Bearer {told}"]
        if not values:
            return Caller(Role.NOBODY, author)
        scheme, _, presented = values[0].strip().partition(" ")
        presented = presented.strip()
        if len(values) > 1 or scheme.lower() != "bearer" or not 0 < len(presented) <= TOKEN_CHARS_MAX:
            return Caller(Role.NOBODY, author, why="expected a single Authorization header of the form `Bearer TOKEN`")
        token = self._tokens.find(presented)
        if token is None:
            return Caller(Role.NOBODY, author, why="the token is not known here")
        return Caller(token.role, msgspec.structs.replace(author, token=token.name), token=token)

    def admit(self, caller: Caller, operation: Operation) -> None:
        """Checks what can be checked without the request's members. Raises ProblemError."""
        refusal = self.refuse(caller, operation.id, operation.role)
        if refusal is None and caller.prefixes is not None:
            refusal = self._forbid(caller, operation, why_closed(caller.prefixes, operation))
        if refusal is not None:
            raise ProblemError.of(refusal)

    def admit_names(self, caller: Caller, asked: Request) -> None:
        """Raises ProblemError if the caller's token is limited, and the request reaches further."""
        if caller.prefixes is not None and (refusal := self.refuse_names(caller, caller.prefixes, asked)) is not None:
            raise ProblemError.of(refusal)

    def refuse_names(self, caller: Caller, prefixes: Prefixes, asked: Request) -> Answer | None:
        """Returns the refusal of a request that reaches beyond the caller's prefixes, and counts it."""
        refusal = self._forbid(caller, asked.operation, why_refused(prefixes, asked))
        if refusal is not None and isinstance(asked, PostStates | PostJointTx) and isinstance(refusal.body, dict):
            for foreign in [name for name in asked.spaces if not name.startswith(prefixes.spaces)][:1]:
                refusal.body["space"] = foreign
        return refusal

    def _forbid(self, caller: Caller, operation: Operation, why: str | None) -> Answer | None:
        if why is None:
            return None
        self._tell_refusal(caller, operation.id)
        self._metrics.add("forbidden_by_role")
        return problem("forbidden", why)

    def admit_still(self, caller: Caller, operation: Operation, asked: Request) -> None:
        """Checks the caller again, by the present token table, after a step that may take hours, such as a slow request
        body."""
        if caller.token is not None and self._tokens is not None:
            caller.follow(self._tokens)
            self.admit(caller, operation)
            self.admit_names(caller, asked)

    def refuse(self, caller: Caller, operation: str, least: Role) -> Answer | None:
        """Returns the refusal of an operation, and counts it. None if the caller may execute it."""
        if caller.role >= least:
            return None
        self._tell_refusal(caller, operation)
        if caller.role is Role.NOBODY:
            self._metrics.add("unauthorized")
            answer = problem("unauthorized", "the token is no longer valid" if caller.revoked else caller.why)
            answer.headers = dict(ASK_FOR_TOKEN)
            return answer
        self._metrics.add("forbidden_by_role")
        detail = f"{operation} needs the role {least.name.lower()}, this token has {caller.role.name.lower()}"
        return problem("forbidden", detail)

    def _tell_refusal(self, caller: Caller, operation: str) -> None:
        """Logs a refusal, so that the use of a stolen token leaves a trail. Of many with the same token and address,
        the first is logged at once, and the next log line counts the others."""
        whose = caller.author.token, caller.author.address
        if len(self._refused) >= REFUSED_MAX and whose not in self._refused:
            whose = None, "others"
        told_at, count = self._refused.get(whose, (-REFUSED_EVERY_S, 0))
        if self._now() - told_at < REFUSED_EVERY_S:
            self._refused[whose] = told_at, count + 1
            return
        if len(self._refused) >= REFUSED_MAX:
            self._refused.clear()
        self._refused[whose] = self._now(), 0
        facts = {"by": whose[0], "program": caller.author.program, "address": whose[1], "before": count}
        log.warning("request.refused", op=operation, **{name: one for name, one in facts.items() if one})

    def follow(self, caller: Caller) -> None:
        """Updates a long-lived caller after each change of the token table, as long as it is in use."""
        if caller.token is not None and self._tokens is not None:
            self._callers.add(caller)
            caller.follow(self._tokens)  # the table may have changed since the token was looked up

    def _node(self, request: web.BaseRequest, sender: str) -> Caller:
        values = request.headers.getall("Authorization", [])
        if self._nodes is None or len(values) != 1 or not self._nodes.admits(sender, values[0]):
            self._metrics.add("unauthorized")
            # Rate-limited, because an unauthenticated client can cause any number of them.
            if self._now() - self._told_at >= TOLD_EVERY_S:
                self._told_at = self._now()
                log.warning("http.no_node", claimed=sender[:64], address=request.remote)
            raise ProblemError("forbidden", f"{FORWARDED} is reserved for authenticated nodes of this cluster")
        return Caller(Role.ADMIN, forwarded=True)


# ------------------------------------------------------------------
# Authors of changes: logs each change on the node that was asked, and adds the author to the request.

UNKNOWN: Final = (500, 504)  # statuses after which the change may have happened or not
UNSAID: Final = ("idempotency_key", "session", "seq", "ack", "by", "author")

changes_log = get_log("cluster.changes")


def with_author(caller: Caller, asked: Request, reply: Reply) -> Reply:
    """Adds the caller's name to a request. Returns a reply that also logs an accountable change, unless it was refused.

    Requests that another node passes on were handled there.
    """
    if caller.forwarded:
        return reply
    if isinstance(asked, Seated):
        asked.author = caller.author
    by = caller.author.token
    if isinstance(asked, Signed):
        asked.by = msgspec.UNSET if by is None else by
    if not asked.operation.accountable:
        return reply
    if getattr(asked, "dry_run", False) or getattr(asked, "space", "").startswith(PREFIX):
        return reply

    def logged(answer: Answer) -> None:
        # Another successful status means that there was nothing to change.
        made = answer.status == asked.operation.statuses[0]
        if made or answer.status in UNKNOWN:
            facts = {name: value for name, value in msgspec.to_builtins(asked).items() if name not in UNSAID}
            if "at" in facts:  # `at` already is the time of the log line
                facts["to"] = facts.pop("at")
            if by is not None:
                facts["by"] = by
            facts |= {"program": caller.author.program, "address": caller.author.address}
            changes_log.info("change.made" if made else "change.unknown", op=asked.operation.id, **facts)
        reply(answer)

    return logged


# ------------------------------------------------------------------
# Proves to another node that a passed-on request comes from a member, by a secret that only members know.
#
# Every process draws a secret and sends it in the hello of each Raft connection, so only members get it (with TLS: only
# to a node whose certificate names it). A node that passes a request on proves that it knows the secret of the
# receiver. So a client that sends the header of passed-on requests gains nothing. Certificates alone are not enough:
# tokens without TLS are supported on loopback, and TLS may end in front of the HTTP listener.


class NodePass:
    """Verifies requests that other nodes pass on. `secret`: of this process, drawn at its start and told to members."""

    def __init__(self, node_id: str, secret: str) -> None:
        self._node_id = node_id
        self._secret = secret

    def admits(self, sender: str, authorization: str) -> bool:
        """True if `sender` has proved that it is a member."""
        scheme, _, proof = authorization.partition(" ")
        wanted = prove(self._secret, sender=sender, receiver=self._node_id)
        same = hmac.compare_digest(proof.strip().encode("utf-8", "surrogateescape"), wanted.encode())
        return same and scheme.lower() == SCHEME.lower()
