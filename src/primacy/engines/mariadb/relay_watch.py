"""Finds an acknowledgement relay that hangs, and one that works again after it was bypassed.

A receiver that gets its upstream's log through the relay proves that the relay works. Otherwise the
agent logs in to the upstream in the background, first directly and then through the relay.

The relay (`engines/guard/ack_relay.py`) is a local proxy that speeds up acknowledgements. A
receiver *bypasses* it by connecting directly. MySQL then acknowledges slowly, and MariaDB not at
all. The logins have these outcomes:

- The direct one fails: the upstream is at fault, and nothing is known about the relay.
- Both succeed: a receiver that bypasses the relay is due to *return* to it.
- The second times out `SILENT_LOGINS_MAX` times in a row: the relay is hung.
- The second is refused: it is tried again after a longer pause.

The logins are a few seconds apart. After refusals the pause doubles, up to five minutes, unless the
replica needs its relay to acknowledge. A receiver returns as soon as its applier keeps up. With a
hung relay the replica counts as hung, and after 10 s more its server and relay are restarted.

A relay that a signal has stopped, or that could not be started, counts as hung at once while the
replica depends on it.

The *receiver* is the replica's thread that fetches the log from its *upstream* server, and the
*applier* is the one that applies it. To *attach* the receiver is to point it at an address and
start it.
"""

import asyncio
from collections.abc import Awaitable, Callable

from primacy.engines.guard.ack_relay import HOST
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import Status
from primacy.engines.mariadb.relay_control import RelayControl
from primacy.engines.mariadb.server import LocalServer
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.errors import PrimacyError, Unavailable
from primacy.model import Address, NodeId
from primacy.runtime.tasks import start_task

PAUSE_S = 2.0
PAUSE_MAX_S = 300.0
"""The pause between logins doubles while they are refused, or while returns to the relay fail."""
SILENT_LOGINS_MAX = 3
SILENT_SHARE = 0.9
"""A login that fails only after this share of its timeout was not answered."""
_BYPASSED = "it cannot reach"

LogIn = Callable[[NodeId, Address | None], Awaitable[None]]
"""Logs in to a node, through the given address if there is one, or raises `PrimacyError`."""


class RelayWatch:
    """Follows the state of the relay from one health check to the next."""

    def __init__(
        self,
        settings: MariaDbSettings,
        relay: RelayControl,
        server: LocalServer,
        notices: Notices,
        log_in: LogIn,
    ) -> None:
        self._settings = settings
        self._relay = relay
        self._server = server
        self._notices = notices
        self._log_in = log_in
        self._probing: asyncio.Task[None] | None = None
        self._pause_s = PAUSE_S
        self._silent_count = 0
        """How many logins through the relay have timed out in a row."""
        self._works = False
        """Whether the last pair of logins gave no reason to avoid the relay."""
        self._backlog_end = 0
        """What had been received one pause before the last login."""
        self._bypass_reason = "the login has failed"
        self._is_missed = False
        """Whether the replica was to acknowledge, but its server has no relay."""
        self.is_return_due = False
        """Whether the receiver is connected directly, and should be attached again."""

    def check(self, status: Status) -> str:
        """Return why the relay counts as hung, or an empty string."""
        upstream, relay = status.upstream, self._relay.address
        if status.is_read_only and self._relay.serves(upstream) and self._relay.is_stopped:
            return "its acknowledgement relay is stopped"
        self._is_missed &= relay is None and status.is_read_only
        if relay is None or upstream is None or upstream.is_io_stopped or not status.is_read_only:
            self._forget()
            return "its acknowledgement relay is not running" if self._is_missed else ""
        if self._server.changing.locked():
            return self._silence()
        is_direct, is_receiving = not self._relay.serves(upstream), upstream.io_running == "Yes"
        if is_receiving and not is_direct:
            self._forget()
            self._end_bypass()
            return ""
        # The receiver will stand still until the backlog is applied, so that must be short.
        keeps_up = not upstream.is_sql_stopped and (
            status.applied_sequence >= self._backlog_end or self._settings.delay_s > 0
        )
        self.is_return_due = self._works and is_direct and is_receiving and keeps_up
        if not self.is_return_due and (self._probing is None or self._probing.done()):
            probe = self._probe(self._relay.destination(upstream), relay, status.received_sequence)
            self._probing = start_task(self._notices.events, probe)
        return self._silence()

    def _silence(self) -> str:
        is_hung = self._silent_count >= SILENT_LOGINS_MAX
        return "its acknowledgement relay does not answer" if is_hung else ""

    def begin_attaching(self) -> bool:
        """Return whether a receiver that is attached must be attached again, through the relay."""
        is_due = self.is_return_due
        self._forget()
        if is_due:
            self._slow_down()
        return is_due

    def demand_relay(self, upstream: NodeId) -> Unavailable:
        """Keep trying a relay without which the replica cannot acknowledge, and return why."""
        self._pause_s, self._is_missed = PAUSE_S, self._relay.address is None
        self.report_bypass(upstream, self._bypass_reason)
        return Unavailable(
            "it cannot acknowledge while it bypasses its acknowledgement relay",
            hint="It returns to the relay once that works.",
        )

    def report_bypass(self, upstream: NodeId, reason: str) -> None:
        self._bypass_reason = reason
        effect = "slowly" if self._settings.dialect.engine == "mysql" else "nothing"
        self._notices.add_event(
            "relay-bypassed",
            f"{_BYPASSED} {upstream} through its acknowledgement relay, and so acknowledges"
            f" {effect}: {reason}",
            remedy=f"It returns to the relay once that works. Certificates must name {HOST}.",
        )

    def _end_bypass(self) -> None:
        """Reset the pause, and withdraw the notice that the relay is bypassed."""
        self._pause_s = PAUSE_S
        for finding in self._notices.current():
            if finding.message.startswith(_BYPASSED):
                self._notices.show(finding, for_s=0)

    def _forget(self) -> None:
        if self._probing is not None:
            self._probing.cancel()
        self._silent_count = 0
        self._works = self.is_return_due = False

    def _slow_down(self) -> None:
        self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)

    async def _probe(self, destination: Address | None, relay: Address, received: int) -> None:
        """After a pause, log in directly and through the relay, and note the outcome."""
        peers, clock = self._settings.peers, self._server.clock
        node = next((node for node, it in peers.items() if it == destination), None)
        await clock.sleep(self._pause_s)
        self._works, self._backlog_end = False, received
        if node is None or not await self._can_log_in(node, None):
            self._silent_count = 0
            return
        began_s = clock.now_s()
        # Only attaching may change the relay's target, and it tries the relay by itself.
        self._works = not self._relay.leads_to(peers[node]) or await self._can_log_in(node, relay)
        is_late = clock.now_s() - began_s >= SILENT_SHARE * self._settings.timing.peer_s
        if self._works:
            self._silent_count = 0
        elif is_late:
            self._silent_count += 1
            self._pause_s = PAUSE_S
        else:
            self._silent_count = 0
            self._slow_down()

    async def _can_log_in(self, node: NodeId, via: Address | None) -> bool:
        try:
            await self._log_in(node, via)
        except PrimacyError:
            return False
        return True
