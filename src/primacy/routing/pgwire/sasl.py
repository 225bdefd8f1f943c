"""Both ends of SCRAM-SHA-256 in the text form of RFC 5802, as PostgreSQL uses it. No I/O.

A client's proof and its verifier together reveal the client key. That key logs in to any server
with the same verifier, so a proxy needs no password.
"""

import base64
import binascii
import hashlib
import hmac
import re
from dataclasses import dataclass, field

from primacy.errors import Corrupt
from primacy.routing.pgwire.messages import violation
from primacy.sqlwire.scram import Verifier, salted_password

MECHANISM = b"SCRAM-SHA-256"
MECHANISM_PLUS = b"SCRAM-SHA-256-PLUS"
KEY_BYTES = 32
ITERATIONS_MAX = 10_000_000
"""Limits the work that a server can demand for one login to a few seconds."""

_BINDING_FLAG = b"p=tls-server-end-point"
_CLIENT_FIRST = re.compile(rb"([ny]|p=[\w.-]+),,(n=[^,]*,r=([!-+\--~]+)(?:,.*)?)", re.DOTALL)
"""As in `n,,n=,r=NONCE`. The groups are the flag for channel binding, the rest, and the nonce."""
_CLIENT_FINAL = re.compile(rb"(c=([^,]*),r=([^,]*)(?:,[^p][^,]*)*),p=([^,]*)")
"""As in `c=BINDING,r=NONCE,p=PROOF`. The first group is all that precedes the proof."""
_SERVER_FIRST = re.compile(rb"r=([^,]+),s=([^,]+),i=(\d{1,10})")
"""As in `r=NONCE,s=SALT,i=4096`."""


@dataclass(frozen=True, slots=True)
class Keys:
    """What a login needs in place of the password."""

    client: bytes = field(repr=False)
    server: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Salt:
    value: bytes
    iterations: int


def keys_of(password: bytes, salt: Salt) -> Keys:
    if not 1 <= salt.iterations <= ITERATIONS_MAX:
        raise Corrupt(
            f"the role's password has {salt.iterations} SCRAM iterations, and the limit is"
            f" {ITERATIONS_MAX}",
            hint="Set the password again with a lower value of scram_iterations.",
        )
    salted = salted_password(password, salt.value, salt.iterations)
    return Keys(_mac(salted, b"Client Key"), _mac(salted, b"Server Key"))


class ServerExchange:
    """The server's end. Call `challenge`, `receive_proof`, `keys` and `final` in this order."""

    def __init__(self, salt: Salt, nonce: bytes, binding: bytes | None) -> None:
        """`binding` is the hash of the server's certificate, or None without channel binding."""
        self._salt = salt
        self._nonce = nonce
        self._binding = binding
        self._bound = self._transcript = self._proof = b""

    @property
    def mechanisms(self) -> bytes:
        return (MECHANISM_PLUS + b"\0" if self._binding else b"") + MECHANISM + b"\0\0"

    def challenge(self, initial_response: bytes) -> bytes:
        mechanism, _, rest = initial_response.partition(b"\0")
        found = _CLIENT_FIRST.fullmatch(rest[4:])
        if found is None or int.from_bytes(rest[:4]) != len(rest) - 4:
            raise violation("malformed SCRAM message")
        flag, bare, nonce = found.groups()
        if self._binding and (mechanism, flag) == (MECHANISM_PLUS, _BINDING_FLAG):
            self._bound = flag + b",," + self._binding
        elif mechanism == MECHANISM and (flag == b"n" or (flag == b"y" and not self._binding)):
            self._bound = flag + b",,"
        else:  # "y" despite the offer means that someone removed the offer.
            raise violation("SCRAM channel binding negotiation error")
        self._nonce = nonce + self._nonce
        salt = base64.b64encode(self._salt.value)
        reply = b"r=%b,s=%b,i=%d" % (self._nonce, salt, self._salt.iterations)
        self._transcript = bare + b"," + reply
        return reply

    def receive_proof(self, response: bytes) -> None:
        found = _CLIENT_FINAL.fullmatch(response)
        if found is None or found[3] != self._nonce or len(_decoded(found[4])) != KEY_BYTES:
            raise violation("malformed SCRAM message")
        if _decoded(found[2]) != self._bound:
            raise violation("SCRAM channel binding check failed")
        self._transcript += b"," + found[1]
        self._proof = _decoded(found[4])

    def keys(self, verifier: Verifier) -> Keys | None:
        """Return the client's keys if its proof matches `verifier`."""
        client_key = _xor(self._proof, _mac(verifier.stored_key, self._transcript))
        if not hmac.compare_digest(hashlib.sha256(client_key).digest(), verifier.stored_key):
            return None
        return Keys(client_key, verifier.server_key)

    def final(self, keys: Keys) -> bytes:
        return b"v=" + base64.b64encode(_mac(keys.server, self._transcript))


class ClientExchange:
    """The client's end, without channel binding."""

    def __init__(self, nonce: bytes) -> None:
        self._nonce = nonce
        self._transcript = self._bare = b"n=,r=" + nonce
        """The user's name is empty, because PostgreSQL takes it from the startup packet."""
        self._signature = b""

    @property
    def initial_response(self) -> bytes:
        return MECHANISM + b"\0" + (len(self._bare) + 3).to_bytes(4) + b"n,," + self._bare

    def receive_challenge(self, challenge: bytes) -> Salt:
        found = _SERVER_FIRST.fullmatch(challenge)
        if found is None or not found[1].startswith(self._nonce):
            raise violation("malformed SCRAM challenge")
        self._nonce = found[1]
        self._transcript += b"," + challenge
        return Salt(_decoded(found[2]), int(found[3]))

    def proof(self, keys: Keys) -> bytes:
        # `biws` is the Base64 form of `n,,`, which declines channel binding.
        head = b"c=biws,r=" + self._nonce
        transcript = self._transcript + b"," + head
        self._signature = b"v=" + base64.b64encode(_mac(keys.server, transcript))
        signature = _mac(hashlib.sha256(keys.client).digest(), transcript)
        return head + b",p=" + base64.b64encode(_xor(keys.client, signature))

    def check_final(self, final: bytes) -> None:
        if not self._signature or not hmac.compare_digest(final, self._signature):
            raise violation("the server does not know the password")


def _decoded(text: bytes) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error:
        raise violation("malformed SCRAM message") from None


def _mac(key: bytes, text: bytes) -> bytes:
    return hmac.digest(key, text, "sha256")


def _xor(one: bytes, other: bytes) -> bytes:
    return (int.from_bytes(one) ^ int.from_bytes(other)).to_bytes(KEY_BYTES)
