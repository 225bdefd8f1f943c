"""Turns signals into the cancellation of a long-running command, so that it can clean up.

A terminal sends Ctrl-C to the command and to its child alike, and an interactive child may want to
survive it. A signal from `kill` must stop the command all the same. Only the sender's process ID,
which is 0 for the terminal, tells the two apart. So the keyboard's signals are blocked and fetched
with `sigtimedwait`, which reports that ID.
"""

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine
from typing import Any

from primacy.cli.terminal import has_terminal

STOPPING = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGALRM")
KEYBOARD_POLL_S = 0.05


def run_until_terminated(
    work: Coroutine[Any, Any, int], *, child_has_keyboard: Callable[[], bool] | None = None
) -> int:
    """Return the exit code of `work`, or 128 plus the number of the signal that cancelled it.

    While `child_has_keyboard` is true, Ctrl-C and Ctrl-\\ are left to the child, which also
    gets them. Signals that the caller ignores, as `nohup` does, stay ignored.
    """
    handled_signals = {signal.Signals[name] for name in STOPPING}
    handled_signals -= {each for each in handled_signals - {signal.SIGTERM} if _is_ignored(each)}
    polled_signals = set()
    if child_has_keyboard and has_terminal() and hasattr(signal, "sigtimedwait"):
        polled_signals = handled_signals & {signal.SIGINT, signal.SIGQUIT}
    stop_signals: list[int] = []
    terminal_signals: set[int] = set()

    async def run() -> int:
        loop = asyncio.get_running_loop()
        task = loop.create_task(work)

        def stop(number: int) -> None:
            if not stop_signals:
                stop_signals.append(number)
                task.cancel()

        for number in handled_signals:
            loop.add_signal_handler(number, stop, number)
        while not task.done():
            child_had_keyboard = bool(child_has_keyboard and child_has_keyboard())
            await asyncio.wait([task], timeout=KEYBOARD_POLL_S if polled_signals else None)
            while polled_signals and (delivery := signal.sigtimedwait(polled_signals, 0)):
                is_from_terminal = not delivery.si_pid
                terminal_signals.update([delivery.si_signo] if is_from_terminal else [])
                if not (is_from_terminal and child_had_keyboard):
                    stop(delivery.si_signo)
        return task.result()

    mask = signal.pthread_sigmask(signal.SIG_BLOCK, polled_signals)
    try:
        code = asyncio.run(run())
    except asyncio.CancelledError:
        code = 128 + (stop_signals or [signal.SIGTERM])[0]
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    was_ctrl_c = code == 128 + signal.SIGINT and signal.SIGINT in terminal_signals
    return _die_of_ctrl_c() if was_ctrl_c else code


def _die_of_ctrl_c() -> int:
    """End this process by SIGINT, since a calling shell script stops only if its command did so."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.kill(os.getpid(), signal.SIGINT)
    return 128 + signal.SIGINT


def _is_ignored(number: int) -> bool:
    return signal.getsignal(number) == signal.SIG_IGN
