"""Runs a generator that waits for callbacks, so that a save reads as one sequence and still needs no asyncio task.

A task would cost several iterations of the event loop for each save, and its response would miss the write that sends
all responses of a log entry together.
"""

from collections.abc import Callable, Coroutine, Generator
from typing import Any

from lastgood_server.cluster.answer import Answer, ProblemError, Reply

type Wait = Callable[[Callable[[Any], None], Reply], object]
"""What a generator yields. It is called with `resume` and `fail`, and calls one of them once, immediately or later.
`resume(value)` makes the `yield` return the value, and `fail(response)` makes it raise ProblemError."""
type Steps[T] = Generator[Wait, Any, T]
type StartHandlerTask = Callable[[str, Coroutine[Any, Any, None], Reply], object]
"""Runs the coroutine of an operation in a task, and replies with the error if it raises one."""


class StepRunner:
    """Drives one generator, and replies with its result or its error. `resume(None)` starts it."""

    __slots__ = ("_error_response", "_reply", "_steps")

    def __init__(self, steps: Steps[Answer], reply: Reply, error_response: Callable[[Exception], Answer]) -> None:
        self._steps = steps
        self._reply = reply
        self._error_response = error_response

    def resume(self, value: Any, error: ProblemError | None = None) -> None:
        try:
            wait = self._steps.send(value) if error is None else self._steps.throw(error)
        except StopIteration as finished:
            response = finished.value
        except Exception as failure:
            response = self._error_response(failure)
        else:
            wait(self.resume, self.fail)
            return
        finally:
            del error  # its traceback refers to this frame, and the cycle would keep the request body in memory
        self._reply(response)

    def fail(self, response: Answer) -> None:
        self.resume(None, ProblemError.from_response(response))
