"""Mutants of a restore in place."""

from dataclasses import replace

from primacy.cluster.agent import Agent
from primacy.cluster.view import View
from primacy.model import Epoch


class KeepsDiscardedData(Agent):
    """A node that did not restore treats its old log like any other that has diverged."""

    def _view(self) -> View:
        view = super()._view()
        record = view.store.restore
        if record is not None and record.node == view.node:
            return view
        return replace(view, data_epoch=Epoch(0), copied_epoch=view.store.first_epoch)


class MissesTheSwitch(Agent):
    """An agent that starts after the switch never learns of it."""

    _has_seen_restore = False

    def _view(self) -> View:
        view = super()._view()
        record = view.store.restore
        self._has_seen_restore |= record is not None and not record.first_epoch
        if self._has_seen_restore or (record is not None and record.node == view.node):
            return view
        return replace(view, store=replace(view.store, first_epoch=Epoch(0)))


class ReopensAfterTheStop(Agent):
    """Takes the stop for a one-time request, and enables writes again once it is recorded."""

    def _view(self) -> View:
        view = super()._view()
        record = view.store.restore
        if record is None or record.first_epoch or record.stopped_at is None:
            return view
        return replace(view, store=replace(view.store, restore=None))
