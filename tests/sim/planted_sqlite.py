"""Mutants of the SQLite engine's model."""

from dataclasses import replace

from primacy.engines.api import Replication
from primacy.model import Epoch, NodeId
from primacy.sim.engines.engine_log import Record
from primacy.sim.engines.sqlite_model import SqliteModel
from primacy.sim.engines.sqlite_pipeline import Pipeline
from primacy.sim.engines.sqlite_pull import PullReceiver, PullSource, Report

# ---- Log and database


class CommitsItsTail(SqliteModel):
    """Applies the whole log at startup, before the node's role is known."""

    async def start(self, *, as_primary: bool) -> None:
        was_up = self.process.is_up
        await super().start(as_primary=as_primary)
        if not was_up and self.data.applied < self.data.synced:
            self._applied_to(self.data.synced)


class CutsUnnoted(SqliteModel):
    """Truncates the log without recording it first.

    Rule 5(a) could then make the node primary again without its tail.
    """

    async def _note_cut(self) -> None:
        await self._pass(0.0)


class CutsAgain(SqliteModel):
    """Repeats an earlier truncation at every start as a replica, even if the log has grown."""

    async def start(self, *, as_primary: bool) -> None:
        found = self.found
        await super().start(as_primary=as_primary)
        self.found = found


class ForgetsItIsUnfit(SqliteModel):
    """Forgets that the log's tail could not be applied."""

    async def drain(self) -> None:
        try:
            await super().drain()
        finally:
            self.data.unfit = None

    async def _prepare_seal(self) -> None:
        await super()._prepare_seal()
        self.data.unfit = None

    async def start(self, *, as_primary: bool) -> None:
        self.data.unfit = None
        await super().start(as_primary=as_primary)


class CommitsUnsynced(Pipeline):
    """Commits a group that replicas acknowledged before it is durable on the primary."""

    def _is_held(self, sequence: int) -> bool:
        engine = self._engine
        return engine.sender.acknowledged_by(max(engine.acks, 1)) >= sequence


class AnswersBeforeItsDisk(SqliteModel):
    pipeline_type = CommitsUnsynced


# ---- Acknowledgements


class HearsTheExcluded(PullSource):
    """An excluded replica is hidden and cannot reconnect, but its open session still counts."""

    def detach(self, node: NodeId) -> None:
        if node not in self._engine.files.excluded:
            super().detach(node)

    def receivers(self) -> frozenset[NodeId]:
        return super().receivers() - self._engine.files.excluded


class CountsTheExcluded(SqliteModel):
    sender_type = HearsTheExcluded


class KeepsSessions(PullSource):
    """Replication sessions carry over into the next epoch."""

    def withdraw(self) -> None:
        return


class OutlivesItsEpoch(SqliteModel):
    sender_type = KeepsSessions


class ServesAnyEpoch(PullSource):
    """Serves any authenticated replica, regardless of the epoch that it follows."""

    def _may_have(self, node: NodeId, epoch: Epoch) -> bool:
        del epoch
        return bool(self.serving) and node not in self._engine.files.excluded


class WelcomesAnyEpoch(SqliteModel):
    sender_type = ServesAnyEpoch


class ComparesIndexes(PullSource):
    """The source compares only log indexes, so it accepts a diverged log."""

    def compares(self, end: Record | None) -> bool:
        return end is None or end.sequence <= len(self._engine.files.log)


class PullsByIndex(SqliteModel):
    sender_type = ComparesIndexes


# ---- Replicas


class SaysApplied(PullReceiver):
    """Reports the received position as applied."""

    def reported(self) -> Report:
        report = super().reported()
        return report._replace(applied=report.received)


class ReportsReceived(SqliteModel):
    receiver_type = SaysApplied


class ShowsTheMoment(PullReceiver):
    """A replica on a full disk reports that it does not acknowledge, but resumes by itself."""

    def observed(self) -> Replication:
        seen = super().observed()
        return replace(seen, acknowledges=seen.acknowledges and self.reported().acknowledges)


class SilentForTheMoment(SqliteModel):
    receiver_type = ShowsTheMoment


class Eager(PullReceiver):
    """Starts applying before its source has compared the logs."""

    @property
    def may_apply(self) -> bool:
        return self.upstream is not None and not self.trouble

    def start(self, upstream: NodeId, epoch: Epoch, *, acknowledge: bool) -> None:
        super().start(upstream, epoch, acknowledge=acknowledge)
        self._engine.schedule_apply()


class AppliesUncompared(SqliteModel):
    receiver_type = Eager
