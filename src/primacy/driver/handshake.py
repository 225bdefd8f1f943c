"""Find a server with the wanted role, start TLS if configured, and log in. No I/O.

A server greets first, with its role and the primary's address, and again after TLS has begun. If it
asks for a password, both sides prove that they know it, as in SCRAM.

A function that returns `Steps` is a generator. It yields effects such as `Connect`, which the
blocking or the asyncio connection carries out.
"""

from collections.abc import Callable

from primacy.driver.channel import Channel, Clock, Lost
from primacy.driver.discovery import HostSelector
from primacy.driver.effects import Close, Connect, Pause, StartTls, Steps
from primacy.driver.exceptions import InterfaceError, ProgrammingError, Unavailable, raised_by
from primacy.driver.target import Target, Wanted, address_of
from primacy.errors import Rejected, Untrusted
from primacy.model import Address
from primacy.net.tls import Tls, certificate_refusal
from primacy.net.versions import Versions
from primacy.sqlwire.protocol import (
    PROTOCOL_VERSION,
    Branch,
    Challenge,
    Failure,
    Greeting,
    Login,
    Proof,
    ServerRole,
    Welcome,
    login_transcript,
)
from primacy.sqlwire.scram import proof_of, saslprep

VERSIONS = Versions("SQL", PROTOCOL_VERSION, PROTOCOL_VERSION)

ATTEMPT_S = 2.0
"""The time limit for one of several hosts, or for a primary that a replica named.

If there is only one host, which may be a router, its login can take all the remaining time.
"""


class Connector:
    """Finds a server and logs in, initially and after each lost connection."""

    def __init__(self, target: Target, *, now_s: Clock, nonce: Callable[[], bytes]) -> None:
        self._target = target
        self._now_s = now_s
        self._nonce = nonce
        self._password = saslprep(target.password)
        self._last_good: Address | None = None
        self._untrusted: Untrusted | None = None
        """The last refusal of a certificate, which explains the error if no server is found."""
        self._finder = HostSelector(target.hosts)

    def join(self, *, deadline_s: float, leader: str = "") -> Steps[Channel]:
        """Try hosts until one accepts the login.

        `leader` is the primary's address as a server has named it, which is tried first if the
        primary is wanted. Raises `Unavailable` at the deadline. A permanent refusal is raised
        immediately.
        """
        self._finder = HostSelector(self._target.hosts, last_good=self._last_good)
        self._untrusted = None
        self._hint(leader)
        requires_replica = True  # In the first round, the primary is no substitute for a replica.
        attempts = 0
        while True:
            step = self._finder.next()
            if self._now_s() + step.pause_s >= deadline_s:
                raise Unavailable(
                    f"no {self._wanted_server} was found in time: {self._finder.why()}",
                    hint=self._advice,
                )
            if step.pause_s:
                yield Pause(step.pause_s)
            result = yield from self._try(step.host, deadline_s, requires_replica=requires_replica)
            if isinstance(result, Channel):
                self._last_good = step.host
                return result
            self._finder.failed(step.host, result)
            attempts += 1
            requires_replica = attempts < len(self._target.hosts)

    @property
    def _advice(self) -> str:
        if self._untrusted is not None:
            return f"TLS failed: {self._untrusted}"
        return "Is the cluster healthy (`primacy status`), and are the hosts right?"

    @property
    def _wanted_server(self) -> str:
        return "server" if self._target.wanted is Wanted.ANY else self._target.wanted.value

    def _hint(self, leader: str) -> None:
        address = address_of(leader) if leader else None
        if address is not None and self._target.wanted is Wanted.PRIMARY:
            self._finder.hint(address)

    def _try(
        self, host: Address, deadline_s: float, *, requires_replica: bool
    ) -> Steps[Channel | str]:
        """Return a logged-in channel, or the reason why this host cannot be used."""
        left_s = max(0.001, deadline_s - self._now_s())  # The pause may have overrun the deadline.
        within_s = left_s if self._target.hosts == (host,) else min(ATTEMPT_S, left_s)
        until_s = self._now_s() + within_s
        channel = Channel(self._now_s)
        reason = ""
        try:
            yield Connect(host, min(ATTEMPT_S, within_s))
            greeting = yield from channel.expect(Greeting, deadline_s=until_s)
            if self._target.tls is not None and isinstance(greeting, Greeting):
                yield from _start_tls(greeting, self._target.tls, within_s)
                channel = Channel(self._now_s)  # Nothing received before the handshake is trusted.
                greeting = yield from channel.expect(Greeting, deadline_s=until_s)
            reason = self._not_wanted(greeting, requires_replica=requires_replica)
            if not reason and isinstance(greeting, Greeting):
                reason = yield from self._log_in(channel, greeting, deadline_s=until_s)
        except (OSError, Lost) as error:
            reason = str(error) or type(error).__name__
            cause = error.__cause__ if isinstance(error, Lost) else error
            self._untrusted = certificate_refusal(cause, host) or self._untrusted
        except BaseException:
            yield Close()
            raise
        if reason:
            yield Close()
            return reason
        return channel

    def _not_wanted(self, greeting: Greeting | Failure, *, requires_replica: bool) -> str:
        """Return why this server is unsuitable, or "" if it is suitable."""
        if isinstance(greeting, Failure) and greeting.branch is Branch.REJECTED:
            raise raised_by(greeting)
        if isinstance(greeting, Failure):
            return greeting.what
        try:
            VERSIONS.agree(greeting.version, greeting.newest)
        except Rejected as error:
            return error.what
        if not greeting.can_settle:
            return f"{greeting.node} runs a release of primacy before 0.8.0, and must be upgraded"
        is_primary = greeting.role is ServerRole.PRIMARY
        match self._target.wanted:
            case Wanted.PRIMARY if not is_primary:
                self._hint(greeting.leader)
                leads = f", {greeting.leader} leads" if greeting.leader else ""
                return f"{greeting.node} is not the primary{leads}"
            case Wanted.REPLICA if is_primary and requires_replica:
                return f"{greeting.node} is the primary"
            case _:
                return ""

    def _log_in(self, channel: Channel, greeting: Greeting, *, deadline_s: float) -> Steps[str]:
        """Return "" on success, or the reason for a failure that another attempt may cure."""
        target = self._target
        login = Login(
            VERSIONS.agree(greeting.version, greeting.newest),
            target.database,
            target.user,
            self._nonce(),
        )
        yield from channel.send(login, deadline_s=deadline_s)
        signature = b""
        welcome = yield from channel.receive(deadline_s=deadline_s)
        if isinstance(challenge := welcome, Challenge):
            transcript = login_transcript(greeting, login, challenge)
            proof, signature = proof_of(
                self._password,
                salt=challenge.salt,
                iterations=challenge.iterations,
                transcript=transcript,
            )
            yield from channel.send(Proof(proof), deadline_s=deadline_s)
            welcome = yield from channel.receive(deadline_s=deadline_s)
        if isinstance(welcome, Failure):
            return self._refused(welcome)
        is_proof_missing = greeting.needs_login and not signature and not target.tls_cert
        if is_proof_missing or not isinstance(welcome, Welcome):
            raise Lost(f"the server sent an unexpected {type(welcome).__name__}")
        # The signature is the server's proof. Without a challenge, both are empty.
        if welcome.signature != signature:
            raise ProgrammingError(
                f"{greeting.node} does not know the password that it asks for",
                hint="Something else may be listening there. Check the hosts.",
            )
        channel.greeting = greeting
        channel.welcome = welcome
        return ""

    def _refused(self, failure: Failure) -> str:
        """Return the reason for a refused login, or raise it if no further attempt can help."""
        if failure.branch is Branch.REJECTED:
            if self._password == self._target.password:
                raise raised_by(failure)
            # Try again without normalising the password, as release 0.1 stored it.
            self._password = self._target.password
        return failure.what


def _start_tls(greeting: Greeting, tls: Tls, within_s: float) -> Steps[None]:
    if not greeting.offers_tls:
        raise Lost("the server does not offer TLS")
    try:
        yield StartTls(tls, within_s)
    except Rejected as error:
        raise InterfaceError(error.what, hint=error.hint) from error
