"""Signal handling for commands that start nodes."""

import signal


def exit_on_sigterm() -> None:
    """Turns SIGTERM into an exception, so that a stopped run does not leave its nodes behind."""

    def raise_exit(signal_number: int, _frame: object) -> None:
        raise SystemExit(128 + signal_number)

    signal.signal(signal.SIGTERM, raise_exit)
