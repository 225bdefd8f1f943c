"""A simulated disk on which a write is durable only after its fsync.

Writes that arrive during an fsync join the next one. A crash keeps a random prefix of the unsynced
writes; the next is torn and recovery truncates it. A disk can also be slow, be full, or fail an
fsync, in which case the data may or may not have been written.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from primacy.sim.core.world import Process, World

FULL_RETRY_S = 0.5
"""How often a server that waits for space tries again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskRates:
    """The disk's behaviour in one run, drawn from the seed."""

    fsync_s: float = 0.001
    stall: float = 0.0
    """Share of fsyncs that take two hundred times as long."""


class Write(NamedTuple):
    commit: Callable[[], None]
    """Makes the write durable."""
    then: Callable[[], None] | None
    """Notifies the writer."""


class Disk:
    """The disk of one process. Each write's callback changes the files."""

    def __init__(self, world: World, owner: Process, rates: DiskRates) -> None:
        self.slowness = 1.0
        self.is_full = False
        self.fails_next = False
        self.frozen_at_s: float | None = None
        """Since when no write has completed, or None."""
        self.on_failure: Callable[[str], None] | None = None
        """Stops the owner after a failed fsync, or on a full disk unless `waits_for_space`."""
        self.waits_for_space = False
        """Whether writes wait on a full disk. A database does; the store's log fails instead."""
        self._world = world
        self._owner = owner
        self._rates = rates
        self._rng: random.Random = world.stream("disk")
        self._waiting: list[Write] = []
        self._syncing: list[Write] = []

    def write(self, commit: Callable[[], None], then: Callable[[], None] | None = None) -> None:
        """Queue a write. `commit` and `then` are called after the fsync, in write order."""
        self._waiting.append(Write(commit, then))
        if not self._syncing:
            self._sync()

    def crash(self) -> None:
        """Lose the unsynced writes of a killed owner, except for a random prefix."""
        unsynced = self._syncing + self._waiting
        self._syncing = []
        self._waiting = []
        self._keep_some(unsynced)

    def repair(self) -> None:
        """Clear all disk faults."""
        self.slowness = 1.0
        self.is_full = self.fails_next = False

    def make_space(self) -> None:
        self.is_full = False

    def _keep_some(self, unsynced: list[Write]) -> None:
        """Make a random prefix of the writes durable, without notifying their writers."""
        if not unsynced:
            return
        kept = self._rng.randrange(len(unsynced) + 1)
        for write in unsynced[:kept]:
            write.commit()
        if kept < len(unsynced):
            self._world.trace.sometimes("crash lost unsynced data")

    def _sync(self) -> None:
        """Begin an fsync of all waiting writes, which ends in `_synced` after a random time."""
        self._syncing, self._waiting = self._waiting, []
        delay_s = self._rates.fsync_s * (0.5 + self._rng.expovariate(1.0)) * self.slowness
        stall = self._rates.stall
        if stall and self._world.luck.strikes("stall", self._rng, stall):
            delay_s *= 200.0
        self._world.after(delay_s, self._owner, self._synced)

    def _synced(self) -> None:
        """End the fsync, fail it, or try again later if the disk is frozen or waits for space."""
        if self.frozen_at_s is not None or (self.is_full and self.waits_for_space):
            self._world.after(FULL_RETRY_S, self._owner, self._synced)
            return
        if self.is_full or self.fails_next:
            self.fails_next = False
            self._fail("no space is left" if self.is_full else "an fsync failed")
            return
        self._report_done(self._committed())

    def _committed(self) -> list[Write]:
        """Make the synced writes durable, begin the next fsync, and return those writes."""
        done, self._syncing = self._syncing, []
        for write in done:
            write.commit()
        if self._waiting:
            self._sync()
        return done

    def _report_done(self, done: list[Write]) -> None:
        for write in done:
            if write.then is not None:
                write.then()

    def _fail(self, why: str) -> None:
        """Stop the owner without confirming the pending writes.

        The kernel may have dropped their pages, so even a successful retry would prove nothing.
        """
        failed, self._syncing = self._syncing + self._waiting, []
        self._waiting = []
        self._keep_some(failed)
        self._world.trace.sometimes(f"disk stopped its owner: {why}")
        if self.on_failure is not None:
            self.on_failure(why)
