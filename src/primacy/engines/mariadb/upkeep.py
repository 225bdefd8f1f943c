"""Periodic repairs of a running server: changed variables, accounts and blocking clients.

They run after a health check, at most five times a second. A repair that fails is tried again in
the next round and never makes the server count as hung.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from primacy.clock import Clock
from primacy.engines.mariadb.blockers import end_blocking_clients
from primacy.engines.mariadb.connection import Ask
from primacy.engines.mariadb.drift import repair_drift, required_variables
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import Status
from primacy.engines.mariadb.peer_accounts import sync_accounts
from primacy.engines.mariadb.server import maintenance_session
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.errors import PrimacyError
from primacy.model import Epoch, NodeId

EVERY_S = 0.18


class Upkeep:
    """Runs the repairs for the local server."""

    def __init__(self, settings: MariaDbSettings, clock: Clock, notices: Notices) -> None:
        self._settings = settings
        self._required: Mapping[str, str] = {}
        self._clock = clock
        self._notices = notices
        self._session = maintenance_session(settings, "upkeep", read_s=settings.timing.command_s)
        self._ran_s = float("-inf")
        self._peers: frozenset[NodeId] = frozenset()
        self._is_promoting = False
        self._stalled: tuple[int, float] | None = None
        """During a change of primary: the applied sequence, and when it was reached."""

    @contextmanager
    def promoting(self) -> Iterator[None]:
        """Mark a step of this node's promotion, which must not wait for clients."""
        self._is_promoting = True
        try:
            yield
        finally:
            self._is_promoting = False

    def reset(self) -> None:
        """Forget the server, which has stopped or is about to start."""
        self._session.reset()
        self._peers, self._stalled, self._required = frozenset(), None, {}

    async def run(self, status: Status, sealed_epoch: Epoch) -> None:
        now_s = self._clock.now_s()
        if now_s - self._ran_s < EVERY_S or self._session.is_busy:
            return
        self._ran_s = now_s
        with suppress(OSError):
            self._required = self._required or required_variables(self._settings)
        switch = self._settings.dialect.ack_switch
        for report in await self._try(lambda c: repair_drift(c, self._required, switch)):
            self._notices.add_event("setting-repaired", report)
        if self._is_stalled(status, sealed_epoch) and (
            ended := await self._try(end_blocking_clients)
        ):
            text = f"a client's lock delayed a change of primary; disconnected {', '.join(ended)}"
            self._notices.add_event("blocking-clients-ended", text)
        peers = frozenset(self._settings.peers)
        if peers != self._peers:
            with suppress(PrimacyError):
                await self._session.run(
                    lambda c: sync_accounts(c, self._settings, peers, status.excluded),
                    within_s=self._settings.timing.health_s,
                )
                self._peers = peers

    def _is_stalled(self, status: Status, sealed_epoch: Epoch) -> bool:
        """Return whether a change of primary has made no progress here for `lock_wait_s`."""
        applied, now_s = status.position_of(status.applied_sequence), self._clock.now_s()
        is_changing = self._is_promoting or applied.epoch < sealed_epoch
        if not is_changing or not status.is_read_only or status.waiting_commits:
            self._stalled = None
            return False
        if self._stalled is None or self._stalled[0] != applied.sequence:
            self._stalled = applied.sequence, now_s
        return now_s - self._stalled[1] >= self._settings.timing.lock_wait_s

    async def _try(self, ask: Ask[list[str]]) -> list[str]:
        try:
            return await self._session.run(ask, within_s=self._settings.timing.health_s / 2)
        except PrimacyError:
            return []
