"""Relays a client's login to its first server, and repeats it on later ones.

The server decides every login. A proof of `mysql_native_password` and the stored hash reveal a key
that logs in again. `caching_sha2_password` needs the password itself on a server that has not seen
it, so the router asks for it. Other methods are relayed, and cannot be repeated.

The *scramble* is the server's random challenge, and the *proof* is the client's answer to it.

A login is repeated when the session *moves* to another server, and `Unmovable` says why it cannot.
The *response* is the client's first packet, with its user name, method (`plugin`) and proof.
"""

import base64
import hashlib
import hmac
import re
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from itertools import cycle

from primacy.routing.moving.mysql import encryption, packets
from primacy.routing.moving.mysql.channel import Channel, ServerError
from primacy.routing.moving.mysql.packets import CACHING_SHA2, EOF, NATIVE, OK, Greeting, Response
from primacy.routing.moving.reasons import Ended, Unmovable

ROUNDS_MAX = 20
_CACHED, _SEND_PASSWORD, _SEND_KEY = b"\x01\x03", b"\x01\x04", b"\x02"
"""In `caching_sha2_password`, the server says that its cache confirms the proof, or asks for the
password. A client without TLS then asks for the server's public key."""
_ENCRYPTED_BYTES_MIN = 256
"""The length of a password that is encrypted with a 2048-bit RSA key."""
# These two find an account's public key in the result of SHOW CREATE USER.
_ED25519 = re.compile(rb"ed25519 USING '([\w+/]{43})'")
_PARSEC = re.compile(rb"parsec USING 'P(\d):([\w+/]+):([\w+/]+)'")
_DENIED = b"\xff\x15\x04#28000Access denied"


class Login:
    """One client's login. Its keys stay in this object, and are never logged.

    `listening` limits the time for which the client's answers are awaited.
    """

    def __init__(
        self,
        client: Channel,
        response: Response,
        listening: Callable[[], AbstractAsyncContextManager[None]],
    ) -> None:
        self._client = client
        self._listening = listening
        self.response = response
        self._plugin, self._proof = response.plugin, response.proof
        self._scramble = b""
        self._secret: bytes | None = None
        """The password or, for the native method, its SHA-1."""

    @property
    def user(self) -> bytes:
        return self.response.user

    @property
    def has_public_key(self) -> bool:
        return self._plugin in (b"client_ed25519", b"parsec")

    @property
    def needs_stored_hash(self) -> bool:
        return self._secret is None and self._plugin == NATIVE

    def learn(self, hashes: Iterable[bytes]) -> None:
        """Recover the native method's key from the proof, if one of `hashes` is the account's."""
        for stored in hashes:
            key = _xor(self._proof, _sha1(self._scramble + stored))
            if hmac.compare_digest(_sha1(key), stored):
                self._secret = key

    def check_repeatable(self) -> None:
        """Raise `Unmovable` unless the router has learnt a secret with which to log in again."""
        if self._secret is None and self._plugin == CACHING_SHA2:
            raise Unmovable(Ended.LOGIN, "it has encrypted its password with the server's own key")
        if self.needs_stored_hash:
            raise Unmovable(Ended.LOGIN, "its password had expired, or was changed as it logged in")
        if self._secret is None:
            method = self._plugin.decode(errors="replace")
            raise Unmovable(Ended.LOGIN, f"a login with {method} cannot be repeated")

    def certificate_proof(
        self, account: bytes, scramble: bytes, fingerprint: bytes
    ) -> bytes | None:
        """Return the hash by which MariaDB 11.4 and later vouch for a self-signed certificate.

        `account` is the result of SHOW CREATE USER, which only the methods with public keys need.
        """
        stored = _sha1(self._secret) if self._plugin == NATIVE and self._secret else None
        if self._plugin == b"client_ed25519" and (key := _ED25519.search(account)):
            stored = base64.b64decode(key[1] + b"=")
        elif self._plugin == b"parsec" and (key := _PARSEC.search(account)):
            parts = (base64.b64decode(each + b"==") for each in key.group(2, 3))
            stored = b"P" + bytes([int(key[1])]) + b"".join(parts)
        return (
            stored and hashlib.sha256(stored + scramble + fingerprint).hexdigest().upper().encode()
        )

    async def relay(self, server: Channel, scramble: bytes, earlier: Login | None) -> bytes:
        """Continue after the first packet to the server. `earlier` is a login of the same user.

        Return the server's OK packet, or raise `ServerError`. The caller passes either on.
        """
        self._scramble = scramble
        for _ in range(ROUNDS_MAX):
            answer = await server.read_answer()
            if answer[0] == OK:
                # An empty proof means that the account has no password.
                self._secret = self._secret if self._proof else b""
                return answer
            if self._plugin == CACHING_SHA2 and answer in (_CACHED, _SEND_PASSWORD):
                known = earlier._secret if earlier else None  # noqa: SLF001 - of the same class.
                await self._get_password(server, known, is_needed=answer == _SEND_PASSWORD)
                continue
            reply = await self._ask(answer)
            # In a login, this marker asks the client to switch to another method.
            if answer[0] == EOF:
                self._plugin, self._scramble = _decode_switch(answer)
                self._proof = reply
            server.write(reply)
        raise packets.violation("the login does not end")

    async def _get_password(self, server: Channel, known: bytes | None, *, is_needed: bool) -> None:
        """Obtain the password for `caching_sha2_password`, and send it on if `is_needed`.

        The client is not asked if its proof fits `known`, the password of an earlier login. Without
        TLS, it encrypts the password with the router's public key. If it uses the server's key
        instead, the router learns nothing, and the session cannot move.
        """
        password = known
        if password is not None and self._is_proved(password):
            self._client.write(_CACHED)
        elif (reply := await self._ask(_SEND_PASSWORD)) == _SEND_KEY:
            reply = await self._ask(b"\x01" + encryption.public_key())
            password = _xor(encryption.decrypt(reply), self._scramble)[:-1]
        elif self._client.link.tls is None and len(reply) >= _ENCRYPTED_BYTES_MIN:
            return server.write(reply) if is_needed else None  # It has the server's key in a file.
        else:
            password = reply[:-1]
        if is_needed:
            await _send_password(server, password, self._scramble)
        elif not self._is_proved(password):
            raise ServerError(_DENIED)
        self._secret = password
        return None

    def _is_proved(self, password: bytes) -> bool:
        return hmac.compare_digest(_sha2_proof(password, self._scramble), self._proof)

    async def repeat(self, server: Channel, greeting: Greeting, database: bytes) -> None:
        """Log in to another server without the client. Raises `ServerError` or `Unmovable`."""
        secret, scramble = self._secret or b"", greeting.scramble
        prove: Callable[[bytes, bytes], bytes] = (
            _native_proof if self._plugin == NATIVE else _sha2_proof
        )
        proof = prove(secret, scramble)
        server.write(
            bytes(replace(self.response, plugin=self._plugin, proof=proof, database=database))
        )
        for _ in range(ROUNDS_MAX):
            answer = await server.read_answer()
            if answer[0] == OK:
                return
            if answer[0] == EOF and _decode_switch(answer)[0] == self._plugin:
                scramble = _decode_switch(answer)[1]
                server.write(prove(secret, scramble))
            elif answer == _SEND_PASSWORD and self._plugin == CACHING_SHA2:
                await _send_password(server, secret, scramble)
            elif answer != _CACHED:
                break
        raise Unmovable(Ended.LOGIN, "that server asks for another login method")

    async def _ask(self, question: bytes) -> bytes:
        """Send the client a packet, and return its reply."""
        self._client.write(question)
        async with self._listening():
            return await self._client.read()


async def _send_password(server: Channel, password: bytes, scramble: bytes) -> None:
    if server.link.tls is not None:
        server.write(password + b"\0")
        return
    server.write(_SEND_KEY)
    key = (await server.read_answer())[1:]
    server.write(encryption.encrypt(key, _xor(password + b"\0", scramble)))


def _decode_switch(request: bytes) -> tuple[bytes, bytes]:
    """Return the method and the new scramble from a request to switch methods."""
    plugin, _, data = request[1:].partition(b"\0")
    return plugin, data[:20]


def _native_proof(key: bytes, scramble: bytes) -> bytes:
    return _xor(key, _sha1(scramble + _sha1(key)))


def _sha2_proof(password: bytes, scramble: bytes) -> bytes:
    hashed = hashlib.sha256(password).digest()
    mask = hashlib.sha256(hashlib.sha256(hashed).digest() + scramble).digest()
    return _xor(hashed, mask) if password else b""


def _sha1(data: bytes) -> bytes:
    return hashlib.sha1(data).digest()


def _xor(data: bytes, mask: bytes) -> bytes:
    return bytes(one ^ other for one, other in zip(data, cycle(mask), strict=False))
