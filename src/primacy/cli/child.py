"""Starts and stops the user's command for `primacy lock` and `primacy elect`."""

import asyncio
import ctypes
import os
import signal

PR_SET_PDEATHSIG = 1
TOKEN_VARIABLE = "PRIMACY_TOKEN"


async def start(command: list[str], token: int | None) -> asyncio.subprocess.Process:
    """Start the command in its own session. On Linux it is killed if this process dies."""
    libc = ctypes.CDLL(None, use_errno=True)

    def die_with_parent() -> None:
        if hasattr(libc, "prctl"):
            libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)

    return await asyncio.create_subprocess_exec(
        "env",
        *(["-u", TOKEN_VARIABLE] if token is None else [f"{TOKEN_VARIABLE}={token}"]),
        *command,
        start_new_session=True,
        preexec_fn=die_with_parent,
    )


async def stop(process: asyncio.subprocess.Process, *, within_s: float) -> None:
    """Send SIGTERM to the command's process group, and SIGKILL after at most `within_s`."""
    if process.returncode is not None:
        return
    _signal(process, signal.SIGTERM)
    try:
        async with asyncio.timeout(within_s):
            await process.wait()
    except TimeoutError:
        pass  # It is killed below.
    finally:
        _signal(process, signal.SIGKILL)
        await process.wait()


def _signal(process: asyncio.subprocess.Process, number: signal.Signals) -> None:
    try:
        os.killpg(process.pid, number)
    except ProcessLookupError:
        return  # The whole group has already exited.


def cancel_on_sigterm() -> None:
    task = asyncio.current_task()
    if task is not None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)


def exit_code(returned: int) -> int:
    """The exit code as a shell reports it: 128 plus the signal number for a killed command."""
    return returned if returned >= 0 else 128 - returned
