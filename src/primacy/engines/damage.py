"""The optional part of the engine interface that deals with damaged data.

Any user can raise an error that looks like damage, so such an error only starts the node's own
check. Data that a copy replaced because of damage or a mismatch is moved to `kept/`, where it stays
until an operator dismisses it.
"""

import asyncio
import re
import shutil
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Protocol, runtime_checkable

from primacy.clock import Clock
from primacy.engines.layout import Layout
from primacy.errors import Corrupt, PrimacyError
from primacy.model import Epoch
from primacy.runtime.files import sync_directory
from primacy.runtime.threads import to_its_end
from primacy.telemetry import Event, Sink

REST_MIN_S = 2.0
REST_FACTOR = 10.0
"""The pause after a check is this many times its duration, which limits what false alarms cost."""
# Errors about the node's own log whose messages do not name the data directory.
_OWN_LOG = re.compile("is not a binary log|the WAL directory")


class DamagedCopy(Corrupt):
    """A new copy has failed its check, and has replaced nothing."""


def damaged_copy(donor: str, damage: str) -> DamagedCopy:
    return DamagedCopy(
        f"the copy from {donor} is damaged: {damage}",
        hint="It has replaced nothing. Another donor is tried if there is one.",
    )


class DamageControl(Protocol):
    """What the agent needs from an engine to report damage and to keep replaced data."""

    finding: str
    """What the node's own check has found. The agent clears it once it has been reported."""

    @property
    def kept(self) -> frozenset[str]:
        """The names of the kept directories."""
        ...

    def request_check(self, why: str) -> None:
        """Start the node's own check in the background, unless it is already due."""
        ...

    def bar_clients(self, *, is_barred: bool) -> None:
        """Have the server itself refuse clients, if they can bypass the routers, or admit them."""
        ...

    async def keep_old_data(self, name: str) -> str:
        """Keep the data that a clone has set aside. Return its path, or "" if there is none."""
        ...

    async def discard(self, name: str) -> None: ...


@runtime_checkable
class HandlesDamage(Protocol):
    """An engine that can report damage, and can apply the log despite a mismatch."""

    @property
    def damage(self) -> DamageControl: ...

    async def overrule(self, epoch: Epoch) -> None:
        """Apply the records of `epoch` and earlier ones even where they do not match the rows here.

        Their author's data is known to be wrong, but clients were told that they committed.
        """
        ...


class NodeDamage:
    """The `DamageControl` of a real node. `run` must be running for checks to take place."""

    def __init__(
        self, layout: Layout, check: Callable[[], Awaitable[str]], clock: Clock, events: Sink
    ) -> None:
        """`check` examines the data, and describes the damage or returns an empty string."""
        self.finding = ""
        self._layout = layout
        self._check = check
        self._clock = clock
        self._events = events
        self._is_due = asyncio.Event()
        self._why = ""
        self._replacements = 0
        """Counts replacements of the data, so that a check that spans one is not reported."""

    @property
    def kept(self) -> frozenset[str]:
        """The names in `kept/`, including any files that the store's member has set aside."""
        try:
            return frozenset(each.name for each in self._layout.kept.iterdir())
        except OSError:
            return frozenset()

    def request_check(self, why: str) -> None:
        self._why = why
        self._is_due.set()

    def bar_clients(self, *, is_barred: bool) -> None:
        """Do nothing, because the routers and the health checks keep clients away."""

    def report(self, finding: str) -> None:
        """Record damage that a checksum has shown, so that it needs no further check."""
        self.finding = finding or self.finding

    @contextmanager
    def reading_own_files(self) -> Iterator[None]:
        """Report a file that the block cannot parse, since no further attempt would succeed."""
        try:
            yield
        except Corrupt as error:
            if str(self._layout.data) in error.what or _OWN_LOG.search(error.what):
                self.report(error.what)
            raise

    def note_new_data(self, finding: str = "") -> None:
        """Forget what was found in data that has just been replaced."""
        self.finding = finding
        self._replacements += 1
        self._is_due.clear()

    async def run(self) -> None:
        """Run each requested check, with a pause after it, until cancelled."""
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            began_s, replacements = self._clock.now_s(), self._replacements
            self._events(Event("data-check-started", {"reason": self._why}))
            try:
                finding = await self._check()
            except (PrimacyError, OSError) as error:
                self._events(Event("data-check-failed", {"reason": str(error)}))
            else:
                self._events(Event("data-checked", {"damage": finding}))
                if replacements == self._replacements:
                    self.report(finding)
            await self._clock.sleep(max(REST_MIN_S, REST_FACTOR * (self._clock.now_s() - began_s)))

    async def keep_old_data(self, name: str) -> str:
        path = self._layout.kept / name
        await to_its_end(self._move_old_data, name)
        return str(path) if name in self.kept else ""

    def _move_old_data(self, name: str) -> None:
        layout = self._layout
        if layout.old_data.exists() and not (layout.kept / name).exists():
            layout.kept.mkdir(mode=0o700, exist_ok=True)
            layout.old_data.rename(layout.kept / name)
            sync_directory(layout.kept)
            sync_directory(layout.root)

    async def discard(self, name: str) -> None:
        if name in self.kept:
            await to_its_end(shutil.rmtree, self._layout.kept / name)
