"""Sessions of the SQLite engine's protocol, and the encoding of a router's refusal.

A refusal replaces the server's greeting. The driver then tries its next host.
"""

import asyncio
from typing import assert_never

from primacy.net import allowed
from primacy.net.unix_users import UNIX_USERS_HINT
from primacy.routing.pacing import LoginWatcher, is_tls_handshake
from primacy.routing.refusals import Refusal
from primacy.routing.route import SWITCHOVER_HOLD_S, Destination
from primacy.routing.session import Outcome, Session
from primacy.sqlwire.protocol import Branch, Failure, frame_of

MESSAGE_CHARACTERS_MAX = 1000

LAST_MESSAGE_S = 2.0
"""How long a connection to the former primary stays open after a switchover."""


class SqliteSession(Session):
    """A connection to the SQLite server, which the router does not pause for a switchover.

    The server itself lets the open transaction finish and refuses new ones, which the driver then
    retries. Pausing the client would abort that transaction instead.

    The former primary's last message tells the driver which requests did not run, so the router
    lets it through. That is safe because this server checks the deadline page before each answer.
    """

    pauses_for_switchover = False
    _cut_timer: asyncio.TimerHandle | None = None

    async def run(self) -> Outcome:
        try:
            return await super().run()
        finally:
            if self._cut_timer is not None:
                self._cut_timer.cancel()

    def _server_side(self, _found: Destination) -> LoginWatcher:
        """Return a socket that counts as unanswered until the TLS handshake is over.

        The router limits unanswered connections, and the server's one event loop does all
        handshakes.
        """
        return LoginWatcher(self, is_tls_handshake)

    def may_pass(self) -> bool:
        return super().may_pass() or self._cut_timer is not None or self._is_handing_over()

    def _leave_server(self, reason: str) -> None:
        """End the session, after a delay for the last message if its server is handing over."""
        if self._cut_timer is None and self._is_handing_over():
            loop = asyncio.get_running_loop()
            self._cut_timer = loop.call_later(LAST_MESSAGE_S, self._cut_now, reason)
        elif self._cut_timer is None:
            self._cut_now(reason)

    def _is_handing_over(self) -> bool:
        """Whether this session's server is giving up the primary role in a switchover."""
        epoch = self._destination.epoch if self._destination and self.is_passing else None
        view = self._context.view()
        is_offered = view.handover is not None and view.handover.epoch == epoch
        is_requested = self._now_s() - view.switchover_seen_at_s < SWITCHOVER_HOLD_S
        return epoch is not None and (is_offered or is_requested)


def failure_frame(refusal: Refusal, message: str) -> bytes:
    what = message[:MESSAGE_CHARACTERS_MAX]
    is_final = refusal in (Refusal.NOT_ALLOWED, Refusal.UNIX_USER)
    branch = Branch.REJECTED if is_final else Branch.UNAVAILABLE
    # The error answers no request, so its number is 0. The branch selects the driver's exception.
    return frame_of(Failure(0, branch, what, _hint(refusal)))


def _hint(refusal: Refusal) -> str:
    match refusal:
        case Refusal.NO_DATABASE:
            return "Reconnect. `primacy status` shows what the cluster is waiting for."
        case Refusal.TOO_MANY:
            return "Close some connections, or raise router.max_connections."
        case Refusal.NOT_ALLOWED:
            return allowed.HINT
        case Refusal.UNIX_USER:
            return UNIX_USERS_HINT
        case _:
            assert_never(refusal)
