"""Puts a server's authentication request to the client once, and answers later ones itself.

The server decides every login: with a wrong password, the router sends a wrong proof. The keys stay
in this object, and are never logged.

`Backend.log_in` calls the method for whichever login the server asks for. With SCRAM or MD5, the
client's answer is valid only once. The router therefore reads the role's stored password, or
*verifier* (`verifiers.py`), checks the answer against it, and derives keys that work on any server.
"""

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from primacy.routing.link import Link
from primacy.routing.pgwire import backend, messages, sasl
from primacy.routing.pgwire.frontend import Frontend
from primacy.routing.pgwire.messages import Auth, Message
from primacy.sqlwire.scram import parse_verifier

FindVerifier = Callable[[Callable[[bytes], object]], Awaitable[bytes | None]]
"""Returns the role's verifier if the given test accepts it, and otherwise None."""

_ANY_ITERATIONS = 1 << 31
"""The router never hashes a password, so the number of iterations costs it nothing."""


class ClientLogin:
    """The `Credentials` of one client. Another server can be tried in the middle of the login.

    `listening` limits the time for which the client's answers are awaited.
    """

    def __init__(
        self,
        client: Link,
        frontend: Frontend,
        find_verifier: FindVerifier,
        listening: Callable[[], AbstractAsyncContextManager[None]],
    ) -> None:
        self._client = client
        self._frontend = frontend
        self._find_verifier = find_verifier
        self._listening = listening
        self._may_ask = True
        """False once the client has been asked its one question, or has been accepted."""
        self._exchange: sasl.ServerExchange | None = None
        self._keys: sasl.Keys | None = None
        self._password: bytes | None = None
        self._md5_reply: tuple[bytes, bytes] | None = None
        """The first server's salt, and the client's answer to it without the final NUL."""
        self._md5_hash: bytes | None = None
        self.greeting: list[Message] = []
        """The messages from the server that is being logged in to."""

    async def scram_keys(self, salt: sasl.Salt) -> sasl.Keys:
        """Return the keys for a SCRAM login, after asking the client for its proof once."""
        if self._exchange is None:
            async with self._asking():
                self._exchange = await self._frontend.ask_for_proof(salt)
        if self._keys is None and (stored := await self._find_verifier(self._keys_for)):
            self._keys = self._keys_for(stored)
        # After a wrong proof, random keys make the server refuse the login with its own error.
        return self._keys or sasl.Keys(secrets.token_bytes(sasl.KEY_BYTES), b"")

    def _keys_for(self, stored: bytes) -> sasl.Keys | None:
        """Return the client's keys, or None unless its proof matches the verifier `stored`."""
        verifier = parse_verifier(stored.decode(errors="replace"), iterations_max=_ANY_ITERATIONS)
        return self._exchange.keys(verifier) if verifier and self._exchange else None

    async def md5_response(self, salt: bytes) -> bytes:
        """Answer a server's MD5 challenge.

        Without a matching verifier, repeat the client's answer.
        """
        if self._md5_reply is None:
            async with self._asking():
                self._md5_reply = (salt, (await self._frontend.ask(Auth.MD5, salt))[:-1])
        first_salt, reply = self._md5_reply
        self._md5_hash = self._md5_hash or await self._find_verifier(
            lambda stored: secrets.compare_digest(backend.md5_response(stored, first_salt), reply)
        )
        return backend.md5_response(self._md5_hash, salt) if self._md5_hash else reply

    async def password(self) -> bytes:
        if self._password is None:
            async with self._asking():
                self._password = (await self._frontend.ask(Auth.PASSWORD))[:-1]
        return self._password

    @property
    def is_repeatable_at_will(self) -> bool:
        """Whether a further login sends no password, which a directory might count or refuse."""
        return self._password is None

    def confirm(self) -> None:
        """Tell the client that the server has accepted it."""
        before_ok = self._negotiation() if self._may_ask else b""
        self._may_ask = False
        if self._exchange is not None and self._keys is not None:
            before_ok += messages.authentication(Auth.SASL_FINAL, self._exchange.final(self._keys))
        after_ok = b"".join(bytes(each) for each in self.greeting if each.kind != b"v")
        self._client.write(before_ok + messages.authentication(Auth.OK) + after_ok + messages.READY)
        self.greeting = []

    @asynccontextmanager
    async def _asking(self) -> AsyncIterator[None]:
        """Surround the one question that the client can be asked. A second raises `ServerError`."""
        if not self._may_ask:
            raise backend.refusal("28000", "the server now asks for another login method")
        self._may_ask = False
        self._client.write(self._negotiation())
        async with self._listening():
            yield

    def _negotiation(self) -> bytes:
        """Return the server's NegotiateProtocolVersion, if any, which has to be sent first."""
        return b"".join(bytes(each) for each in self.greeting if each.kind == b"v")
