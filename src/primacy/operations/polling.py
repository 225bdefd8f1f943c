"""Job steps that look at the cluster again and again until their work is done.

A *poll* reads the store, does whatever is due, and returns an `Outcome`. It must be safe to repeat,
because another process may resume the job at any point. It fails the job by raising an error.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from primacy.clock import Clock
from primacy.coordination.jobs import JobRun
from primacy.errors import OutcomeUnknown, Unavailable

POLL_S = 0.2


@dataclass(frozen=True, slots=True)
class Waiting:
    progress: str
    """What the step is doing or waiting for, as the operator sees it."""


@dataclass(frozen=True, slots=True)
class Done:
    pass


DONE = Done()
Outcome = Waiting | Done
Poll = Callable[[JobRun], Awaitable[Outcome]]


async def until_done(clock: Clock, poll: Poll, run: JobRun) -> None:
    """Repeat `poll` without a time limit, also through outages of the store."""
    while True:
        with suppress(Unavailable, OutcomeUnknown):
            outcome = await poll(run)
            if isinstance(outcome, Done):
                return
            await run.progress(outcome.progress)
        await clock.sleep(POLL_S)
