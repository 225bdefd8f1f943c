"""Runs a list of moves as one job, which can be resumed and cancelled.

Each move contributes the steps in `_STEPS`, which `mover.py` explains, and the last step of all
also releases the map for other changes. The job's progress is in the store, so another process can
resume it. Cancelling abandons the move in progress, and is refused once the last one has *cut
over*, that is, changed the owner of its rows in the map.
"""

from collections.abc import Callable, Sequence
from functools import partial
from weakref import finalize

import msgspec

from primacy.clock import SystemClock
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Job, JobRun, Jobs, Report, Step
from primacy.errors import Rejected
from primacy.sharding.control import Control, close_sessions, operate
from primacy.sharding.map.storage import read_map
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.moves.move import Move
from primacy.sharding.moves.mover import Mover
from primacy.sharding.sessions import ShardSession

KIND = "shard-move"
GROUP = "shards"
MAX_PAUSE_S = 1.0

_STEPS: dict[str, Callable[[Mover], None]] = {
    "check": Mover.check,
    "prepare": Mover.prepare,
    "copy": Mover.copy,
    "follow changes": Mover.follow,
    "verify": Mover.verify,
    "cut over": Mover.cut_over,
    "clean up": Mover.clean_up,
}


class MoveJobs:
    """The move jobs of one sharded database. Only one can be unfinished at a time."""

    def __init__(self, store: DeclaredStore, url: ShardedUrl) -> None:
        self._store = store
        self._url = url
        self._jobs = Jobs(store, SystemClock())
        self._idle_sessions: dict[str, ShardSession] = {}
        """Left by a successful step for the next, because new connections are slow at first."""
        finalize(self, close_sessions, self._idle_sessions)

    async def create(
        self, title: str, moves: Sequence[Move], max_pause_s: float = MAX_PAUSE_S
    ) -> Job:
        params = {"moves": moves, "max_pause_s": max_pause_s}
        return await self._jobs.create(KIND, title, params, group=GROUP, auto_resume=True)

    async def unfinished(self, title: str) -> Job | None:
        jobs = await self._jobs.unfinished()
        return next((job for job in jobs if (job.kind, job.title) == (KIND, title)), None)

    async def run(self, job: Job, report: Report = lambda _: None) -> Job:
        """Run the job to its end. One that can never succeed is cancelled."""
        return await self._jobs.run(job.id, self.steps(job), report=report)

    def steps(self, job: Job) -> list[Step]:
        moves = _moves(job)
        steps = []
        for index, move in enumerate(moves):
            for name, action in _STEPS.items():
                is_last = action is Mover.clean_up and move is moves[-1]
                run = partial(self._step, Mover.finish_job if is_last else action, index)
                label = f"{move.source}: {name}" if len(moves) > 1 else name
                undo = partial(self._undo, index)
                steps.append(Step(label, run, undo, is_last, cancels_if_rejected=True))
        return steps

    async def _step(self, action: Callable[[Mover], None], index: int, run: JobRun) -> None:
        """Run one step of the move with this index, unless a cancellation has begun."""
        if run.job.data.get("is_cancelled"):
            hint = f"If it is still unfinished, run `primacy jobs cancel {run.job.id}`."
            raise Rejected("the job had been partly cancelled", hint=hint)
        await self._perform(action, index, run)

    async def _undo(self, index: int, run: JobRun) -> None:
        """End the current move. Earlier moves of the job stay in effect."""
        current = await read_map(self._store)
        if current.job != run.job.id:
            return
        # The map counts the job's moves that have cut over.
        if current.cutovers == len(_moves(run.job)):
            await run.update(state="running", error="", can_cancel=False)
            hint = f"Finish it with `primacy jobs resume {run.job.id}`."
            raise Rejected("the job has already cut over", hint=hint)
        await run.save(is_cancelled=True)
        await self._perform(Mover.finish_job, index, run)

    async def _perform(self, action: Callable[[Mover], None], index: int, run: JobRun) -> None:
        """Run a method of `Mover` in a thread, retrying it after temporary errors."""

        def run_action(control: Control) -> None:
            control.sessions.update(self._idle_sessions)
            self._idle_sessions.clear()
            mover = Mover(control, run, _moves(run.job)[index], index)
            control.retry(partial(action, mover), mover.space.report)
            if action is not Mover.finish_job and not control.stopped.is_set():
                self._idle_sessions.update(control.sessions)
                control.sessions.clear()

        await operate(self._store, self._url, run_action)


def _moves(job: Job) -> list[Move]:
    return msgspec.convert(job.params["moves"], list[Move])
