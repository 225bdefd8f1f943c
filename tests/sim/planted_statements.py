"""Mutants of the rule that an unchecked copy is neither promoted nor copied."""

from dataclasses import replace

from primacy.cluster.agent import Agent
from primacy.sim.engines.checking_model import CheckingModel


def overlooking(what, *, in_election):
    """Return an agent that ignores its checks, or does not bring them up to date."""

    class Overlooks(Agent):
        def _view(self):
            view = super()._view()
            engine, store = view.engine, view.store
            applies = store.primary is None if in_election else store.handover is not None
            if not applies or engine.checks is None:
                return view
            examined = replace(engine.checks, examined=engine.received)
            checks = {"checks": None, "examination": examined}[what]
            return replace(view, engine=replace(engine, checks=checks))

    return Overlooks


class CopiesUnchecked(CheckingModel):
    """Relies on the donor's status from before the copy."""

    def _check_copy(self, copy):
        pass
