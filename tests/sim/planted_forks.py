"""Mutants of the handling of torn records and of repairs that need another node."""

from dataclasses import replace

from primacy.cluster.actions import Rewind
from primacy.cluster.agent import Agent
from primacy.cluster.planner.plan_rejoin import is_spare
from primacy.sim.engines.forking_model import ForkingModel


class KeepsTheTornRecord(ForkingModel):
    """Follows a new epoch while its log ends within a record."""

    async def _erase_torn_record(self):
        pass


class ReportsBeyondTheHole(KeepsTheTornRecord):
    """Also reports whatever its receiver has stored."""

    def _replayable(self):
        return self.files.position(self.files.synced)


class WaitsForRemovedLog(ForkingModel):
    """Never gives up the recovery that follows a rewind."""

    def _limit_wait(self, waited_s):
        pass


class FinishesItsRewind(Agent):
    """Goes on with a rewind although the primary has changed."""

    async def _act_while(self, holds, action, view):
        return await super()._act_while(lambda: isinstance(action, Rewind) or holds(), action, view)


class ClonesOnlyWhenSpare(Agent):
    """Overlooks its failed starts until a sync set has been recorded without it."""

    def _view(self):
        view = super()._view()
        record = view.store.primary
        return view if record is None or is_spare(view, record) else replace(view, failures={})
