"""Gives a busy session a direct connection to its server, which saves the routers' work.

The connection through the router stays open. When the router closes it, because of a failover or
a lagging replica, the session ends exactly as it would without the shortcut.

At login, the server sends its own address and a ticket. After `REQUESTS_FIRST` requests, the driver
connects to that address and presents the ticket, which attaches the new socket to the same session.
`Swap` then chooses between the two sockets. If the attempt fails, the session stays on the router.
"""

import math

from primacy.driver.channel import Channel, Clock, Lost
from primacy.driver.effects import Connect, StartTls, Steps, Swap
from primacy.driver.target import Target, address_of
from primacy.errors import Rejected
from primacy.model import Address
from primacy.sqlwire.protocol import Attach, Greeting, Welcome

REQUESTS_FIRST = 20
"""A session that sends fewer requests is not worth a second connection."""

ATTEMPT_S = 0.5
RETRY_S = 300.0
KEEPALIVE_S = 5.0
"""One request takes the first connection this often, so that no proxy closes it as idle."""

_unreachable_until_s: dict[Address, float] = {}
"""By address, until when no direct connection is tried after a timeout.

All connections share it, so that a firewall that drops packets delays only one of them.
"""


class Shortcut:
    """Chooses the socket for the requests of one session."""

    def __init__(self, channel: Channel, target: Target, now_s: Clock) -> None:
        self._channel = channel
        self._target = target
        self._now_s = now_s
        self._address = address_of(channel.welcome.address) if target.direct else None
        self.due_s = math.inf if self._address is None else -math.inf
        """From this time on, call `step` before each request outside a transaction."""
        self._request_count = 0
        # `_is_direct` says that the direct socket is the active one at the moment.
        self._has_direct_socket = self._is_direct = False

    def step(self) -> Steps[None]:
        """Open the direct socket when it is time, or change sockets around a keepalive request."""
        self._request_count += 1
        if self._has_direct_socket:
            yield Swap()
            self._is_direct = not self._is_direct
        elif self._address is not None and self._request_count > REQUESTS_FIRST:
            self.due_s = math.inf
            if self._now_s() >= _unreachable_until_s.get(self._address, -math.inf):
                self._has_direct_socket = self._is_direct = yield from self._open(self._address)
        if self._is_direct:
            self.due_s = self._now_s() + KEEPALIVE_S

    def _open(self, address: Address) -> Steps[bool]:
        """Make the router's socket the spare one, and connect directly. A failure undoes that."""
        yield Swap()
        try:
            if (yield from self._attach(address)):
                return True
        except TimeoutError:
            _unreachable_until_s[address] = self._now_s() + RETRY_S
        except OSError, Lost, Rejected:
            pass  # The router still serves the session.
        yield Swap(discard=True)
        return False

    def _attach(self, address: Address) -> Steps[bool]:
        """Connect and present the ticket. Returns False if another node answers, or it refuses."""
        within_s = min(ATTEMPT_S, self._target.timeout_s / 4)
        channel = Channel(self._now_s)
        routed_greeting = self._channel.greeting
        until_s = self._now_s() + within_s
        yield Connect(address, within_s)
        greeting = yield from channel.expect(Greeting, deadline_s=until_s)
        if (tls := self._target.tls) is not None:
            yield StartTls(tls, within_s)
            channel = Channel(self._now_s)
            greeting = yield from channel.expect(Greeting, deadline_s=until_s)
        if routed_greeting is None or not isinstance(greeting, Greeting):
            return False
        if (greeting.cluster, greeting.node) != (routed_greeting.cluster, routed_greeting.node):
            return False
        yield from channel.send(Attach(self._channel.welcome.ticket), deadline_s=until_s)
        return isinstance((yield from channel.expect(Welcome, deadline_s=until_s)), Welcome)
