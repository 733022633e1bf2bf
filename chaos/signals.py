"""How commands that start nodes end when they are told to."""

from __future__ import annotations

import signal


def end_on_sigterm() -> None:
    """Turns SIGTERM into an exception, so that a stopped run does not leave its nodes behind."""

    def leave(number: int, _frame: object) -> None:
        raise SystemExit(128 + number)

    signal.signal(signal.SIGTERM, leave)
