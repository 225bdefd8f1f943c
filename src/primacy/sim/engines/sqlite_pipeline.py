"""The write pipeline of a modelled SQLite primary, for one epoch.

    append a group -> fsync and ship -> acknowledgements -> deadline page -> COMMIT and reply

One group is in progress at a time. It commits only when it is durable and acknowledged and the
deadline page still allows it.

If the page does not, the group is *in doubt*: it is in the log, and only the next primary decides
whether it counts. The server then ends its role as primary.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from primacy.sim.engines.engine_log import Commit, Kind, Record
from primacy.sim.engines.replication import ReplicatingServer
from primacy.sim.engines.sqlite_files import SqliteFiles

Reply = Callable[[Record | None], None]
"""Receives a write's record once it is committed, or None if it has failed or may have."""


class Job(NamedTuple):
    """A write that is queued for the writer."""

    kind: Kind
    uid: int
    reply: Reply | None = None


class WritingServer(ReplicatingServer, Protocol):
    """What the pipeline needs from its server."""

    acks: int
    is_in_doubt: bool

    @property
    def data(self) -> SqliteFiles: ...
    def is_permitted(self) -> bool: ...
    def has_committed(self, commit: Commit) -> None: ...
    def end_primary_role(self, why: str) -> None: ...


class Pipeline:
    """Queues writes and commits them in groups. The current group is `engine.commits`."""

    def __init__(self, engine: WritingServer) -> None:
        self.inbox: deque[Job] = deque()
        self.is_open = False
        self._engine = engine
        self._waits = False
        """Whether the current group needs acknowledgements and the deadline page's permission."""

    def put(self, job: Job) -> None:
        self.inbox.append(job)
        self.go_on()

    def has(self, kind: Kind) -> bool:
        """Whether a write of this kind is queued or in progress."""
        under_way = any(each.record.kind is kind for each in self._engine.commits)
        return under_way or any(each.kind is kind for each in self.inbox)

    def go_on(self) -> None:
        """Start the next group if none is in progress and writes are enabled."""
        if self.inbox and not self._engine.commits and self.is_open:
            jobs, self.inbox = list(self.inbox), deque()
            self._begin(jobs, waits=True)

    def append(self, kind: Kind, uid: int) -> Record:
        """Append an epoch row or marker, which has no client and awaits no acknowledgement."""
        self._begin([Job(kind, uid)], waits=False)
        return self._engine.commits[-1].record

    def _begin(self, jobs: Sequence[Job], *, waits: bool) -> None:
        engine, files = self._engine, self._engine.data
        self._waits = waits
        for job in jobs:
            record = files.new_record(engine.epoch, job.kind, job.uid)
            files.log.append(record)
            engine.commits.append(Commit(record, job.reply, engine.world.now_s))
            engine.witnesses.on_append(engine, record)
        end = len(files.log)
        engine.sender.ship_all()
        engine.disk.write(lambda: files.mark_synced(end), self.release)

    def release(self) -> None:
        """Commit the group and reply, if it is durable, acknowledged and still permitted."""
        engine = self._engine
        if not engine.commits or not self._is_held(engine.commits[-1].record.sequence):
            return
        if self._waits and not engine.is_permitted():
            engine.world.trace.sometimes("group in doubt")
            engine.is_in_doubt = True
            engine.end_primary_role("a group is in doubt: the page does not permit it")
            return
        group = list(engine.commits)
        engine.commits.clear()
        engine.data.commit_to(group[-1].record.sequence)
        for commit in group:
            engine.has_committed(commit)
        self.go_on()

    def _is_held(self, sequence: int) -> bool:
        """Whether the log up to `sequence` is durable, and acknowledged if the group needs that."""
        engine = self._engine
        if sequence > engine.data.synced:
            return False
        needs_acks = self._waits and engine.acks > 0
        return not needs_acks or engine.sender.acknowledged_by(engine.acks) >= sequence

    def break_off(self) -> None:
        """Fail all pending writes with an unknown outcome. Their records stay in the log."""
        replies = [commit.reply for commit in self._engine.commits]
        replies += [job.reply for job in self.inbox]
        self._engine.commits.clear()
        self.inbox.clear()
        for reply in replies:
            if reply is not None:
                reply(None)

    def turn_away(self) -> None:
        """Fail the queued writes that have not started."""
        jobs, self.inbox = self.inbox, deque()
        for job in jobs:
            if job.reply is not None:
                job.reply(None)
