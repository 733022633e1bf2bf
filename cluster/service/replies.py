"""Keeps a defect in the handling of one request from affecting other requests.

Requests share connections, and wait together in queues of callbacks. A second response could therefore reach the wrong
request, and an exception could abandon the rest of a queue. The test suite fails if either is logged.
"""

import traceback
from collections.abc import Callable
from typing import Final, TypeVarTuple

from lastgood_server.cluster.answer import Answer, Reply
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.wal.checks import FailStop, InvariantViolation

Arguments = TypeVarTuple("Arguments")
SECOND_RESPONSE_EVENT: Final = "request.second_response"
CALLBACK_FAILED_EVENT: Final = "request.callback_failed"
LOGGED_FRAMES_MAX: Final = 16

log = get_log("cluster.service")


def reply_once(op: str, reply: Reply) -> Reply:
    """Returns a callback that passes the first response to `reply`, and logs and drops any later one.

    Every path on which requests enter a node passes such a callback to the service.
    """
    has_replied = False

    def reply_if_first(response: Answer) -> None:
        nonlocal has_replied
        if has_replied:
            log.error(SECOND_RESPONSE_EVENT, op=op, stack="".join(traceback.format_stack(limit=LOGGED_FRAMES_MAX)))
            return
        has_replied = True
        try:
            reply(response)
        except Exception as error:
            log_callback_failure(error)

    return reply_if_first


def call_isolated[*Arguments](callback: Callable[[*Arguments], object], *arguments: *Arguments) -> None:
    """Calls one callback of a queue. If it raises, the error is logged, so that the caller continues with the next."""
    try:
        callback(*arguments)
    except Exception as error:
        log_callback_failure(error)


def log_callback_failure(error: Exception) -> None:
    """Logs an error that affects only one request. An error that must halt the node is raised again."""
    if isinstance(error, FailStop | InvariantViolation):
        raise error
    log.error(CALLBACK_FAILED_EVENT, error=error)
