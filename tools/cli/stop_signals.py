"""Lets a command report its partial work when a supervisor stops it or its terminal closes, as it does after Ctrl-C."""

import asyncio
import atexit
import os
import signal
import threading
from collections.abc import Awaitable
from typing import Final

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP)
CLEANUP_S: Final = 4.0  # a cleanup that takes longer, because a node does not respond, is cancelled too
EXIT_S_MAX: Final = 12.0  # the process then ends even if its report cannot be written


async def cancel_on_stop_signal[T](work: Awaitable[T]) -> T:
    """Awaits `work`, and cancels it after SIGTERM or SIGHUP. It then raises KeyboardInterrupt, like Ctrl-C.

    The process ends by that signal once the command has finished, or after EXIT_S_MAX. A signal that the process
    ignores, as under `nohup`, stays ignored.
    """
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    if task is None or threading.current_thread() is not threading.main_thread():
        return await work
    was_stopped = False

    def cancel_repeatedly() -> None:
        if task.cancel():
            loop.call_later(CLEANUP_S, cancel_repeatedly)

    def stop(signal_number: int) -> None:
        nonlocal was_stopped
        if not was_stopped:  # `timeout` sends its signal twice
            was_stopped = True
            atexit.register(_end_by_signal, signal_number)
            watchdog = threading.Timer(EXIT_S_MAX, _end_from_thread, [signal_number])
            watchdog.daemon = True
            watchdog.start()
            cancel_repeatedly()

    for signal_number in STOP_SIGNALS:
        if signal.getsignal(signal_number) is signal.SIG_DFL:
            loop.add_signal_handler(signal_number, stop, signal_number)  # Closing the loop removes it.
    try:
        return await work
    except asyncio.CancelledError:
        if was_stopped:
            raise KeyboardInterrupt from None
        raise


def _end_by_signal(signal_number: int) -> None:
    signal.signal(signal_number, signal.SIG_DFL)
    signal.raise_signal(signal_number)


def _end_from_thread(signal_number: int) -> None:
    """Only the main thread can remove a handler, so the signal has no effect while the event loop is still open."""
    signal.raise_signal(signal_number)
    os._exit(128 + signal_number)
