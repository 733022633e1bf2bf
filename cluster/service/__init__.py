"""Executes API operations, independently of the transport on which they arrived.

`NodeService.dispatch` passes a request to one of the `Handlers` or forwards it to the leader, and replies exactly once.
A handler refuses a request by raising `ProblemError`. Handlers run on the event loop and never access the registry:
they query `StateMachine`, and change replicated state only by proposing log operations.

*Apply* is the execution of a committed log entry by the state machine, and a `Refusal` is an error that it returns.
"""
