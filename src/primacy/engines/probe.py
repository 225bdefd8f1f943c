"""Observes a server, and reports a failure as a STOPPED or HUNG state instead of raising."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from primacy.engines.api import Observation, ServerState
from primacy.engines.liveness import LivenessTracker
from primacy.engines.process import ServerProcess
from primacy.errors import PrimacyError
from primacy.model import Finding
from primacy.runtime.activity import is_overloaded

# After this long without an answer, the guard is named as a cause of a hung server.
GUARD_NAMED_AFTER_S = 1.0
GUARD_HUNG_AFTER_S = 10.0
"""After this long, a silent guard makes the server count as hung, so that it is restarted.

A replica works without its guard, but could not be promoted.
"""

GUARD_SILENT = Finding(
    "database",
    "warning",
    "its guard does not answer",
    "If this lasts, the server is restarted or replaced.",
)

Silent = Callable[[ServerState, str], Observation]


async def probe_server(  # noqa: PLR0913 - all but two are keywords.
    data: tuple[ServerState, str],
    process: ServerProcess,
    *,
    observe: Callable[[], Awaitable[Observation]],
    silent: Silent,
    watching: LivenessTracker,
    is_starting: Callable[[], bool],
    lacks_processors: Callable[[int], bool] = is_overloaded,
) -> Observation:
    """Observe the server with `observe`, which must have its own timeout.

    `data` is the data directory's state and its reason. `watching` records whether the server
    answered. `silent` builds an observation from the files if the server does not answer, and
    `lacks_processors` tells whether it is merely busy.

    The cases, in order:

    - The data is ABSENT or FOREIGN: that state.
    - There is no server process: STOPPED.
    - Its guard has long been silent: HUNG.
    - `observe` succeeds: its result.
    - It fails, and the server has exited or is still starting: STOPPED.
    - It fails otherwise: HUNG.
    """
    state, reason = data
    # For a directory, STOPPED only means that it holds this node's data.
    if state is not ServerState.STOPPED:
        return Observation(state=state, detail=reason)
    if not process.is_alive():
        return silent(ServerState.STOPPED, process.exit_error() or "no server process")
    if (guarded := process.guarded) is not None and guarded.silent_s() >= GUARD_HUNG_AFTER_S:
        is_busy = await asyncio.to_thread(is_overloaded, guarded.guard.name.pid)
        hung = silent(ServerState.HUNG, GUARD_SILENT.message)
        findings = (*hung.findings, GUARD_SILENT)
        return replace(hung, is_overloaded=is_busy, is_guard_silent=True, findings=findings)
    try:
        seen = await observe()
    except PrimacyError as error:
        if not process.is_alive():
            return silent(ServerState.STOPPED, process.exit_error() or "the server has just ended")
        if is_starting() or process.is_starting:
            seen = silent(ServerState.STOPPED, "the server is starting")
            progress = process.start_findings(watching.clock.now_s())
            return replace(seen, findings=(*seen.findings, *progress))
        watching.missed()
        if not watching.is_overloaded and (guarded := process.guarded) is not None:
            pid = guarded.database.name.pid
            watching.is_overloaded = await asyncio.to_thread(lacks_processors, pid)
        seen = replace(silent(ServerState.HUNG, error.what), is_overloaded=watching.is_overloaded)
    else:
        watching.note_answer()
        process.answered()
    is_guard_silent = guarded is not None and guarded.silent_s() >= GUARD_NAMED_AFTER_S
    if seen.state is ServerState.HUNG and is_guard_silent:
        detail = f"{GUARD_SILENT.message}, and {seen.detail}"
        return replace(seen, detail=detail, is_guard_silent=True)
    return seen
