"""Password authentication with SCRAM-SHA-256 (RFC 5802 and 7677), in primacy's own messages.

Both ends prove that they know the password without sending it. Neither the users file nor a
recorded login is enough to log in. Protecting later traffic needs TLS.

The *transcript* consists of the login's messages so far. Both ends sign it.
"""

import base64
import binascii
import hashlib
import hmac
import re
import stringprep
import unicodedata
from dataclasses import dataclass

from primacy.errors import Rejected

ITERATIONS = 4096
"""The minimum in RFC 7677. A guess costs only this many hashes, so passwords must be strong."""
ITERATIONS_MAX = 100_000
"""Limits the work that an unauthenticated server can demand of a client to about 50 ms."""

SALT_BYTES = 16
_SCHEME = "SCRAM-SHA-256"
_PROHIBITED = (
    *(stringprep.in_table_a1, stringprep.in_table_c21_c22, stringprep.in_table_c3),
    *(stringprep.in_table_c4, stringprep.in_table_c5, stringprep.in_table_c6),
    *(stringprep.in_table_c7, stringprep.in_table_c8, stringprep.in_table_c9),
)
"""Tests for the characters that RFC 4013 prohibits, by the tables of RFC 3454."""


@dataclass(frozen=True, slots=True)
class Verifier:
    """The values that the server stores in place of a user's password."""

    salt: bytes
    iterations: int
    stored_key: bytes
    server_key: bytes

    def __str__(self) -> str:
        """`SCRAM-SHA-256$4096:salt$stored:server`, as PostgreSQL writes it."""
        salt, stored, server = (
            base64.b64encode(each).decode()
            for each in (self.salt, self.stored_key, self.server_key)
        )
        return f"{_SCHEME}${self.iterations}:{salt}${stored}:{server}"


def saslprep(password: str) -> str:
    """Map and normalise a password as in RFC 4013, so that equal text gives equal bytes.

    Characters that the RFC prohibits do not make a password invalid.
    """
    return unicodedata.ucd_3_2_0.normalize("NFKC", _mapped(password)) or password


def postgresql_saslprep(password: str) -> str:
    """Prepare a password as PostgreSQL does, which leaves one that the RFC prohibits unchanged.

    Unlike the RFC, it looks for prohibited characters before it normalises the text.
    """
    mapped = _mapped(password)
    if not mapped or any(is_in(each) for each in mapped for is_in in _PROHIBITED):
        return password
    is_right_to_left = stringprep.in_table_d1
    if any(map(is_right_to_left, mapped)):
        is_enclosed = is_right_to_left(mapped[0]) and is_right_to_left(mapped[-1])
        if not is_enclosed or any(map(stringprep.in_table_d2, mapped)):
            return password
    return unicodedata.normalize("NFKC", mapped)


def _mapped(password: str) -> str:
    """Replace non-ASCII spaces with a space, and drop the characters that map to nothing."""
    return "".join(
        " " if stringprep.in_table_c12(each) else "" if stringprep.in_table_b1(each) else each
        for each in password
    )


def verifier_of(password: str, *, salt: bytes, iterations: int = ITERATIONS) -> Verifier:
    salted = salted_password(saslprep(password).encode(), salt, iterations)
    stored_key = hashlib.sha256(_mac(salted, b"Client Key")).digest()
    return Verifier(salt, iterations, stored_key, _mac(salted, b"Server Key"))


def verifiers_in(text: str, *, source: str) -> dict[str, Verifier]:
    """Parse a users file, which has `name verifier` lines and `#` comments.

    Raises `Rejected` with the number of a malformed line.
    """
    users: dict[str, Verifier] = {}
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split("#", 1)[0].split()
        if not words:
            continue
        verifier = parse_verifier(words[1]) if len(words) == 2 else None
        if verifier is None:
            raise Rejected(
                f"{source}, line {number}: not a name and a {_SCHEME} verifier",
                hint="Make lines for it with `primacy sql --new-user NAME`.",
            )
        users[words[0]] = verifier
    return users


def unknown_user(user: str, *, secret: bytes) -> Verifier:
    """A decoy verifier that hides which users exist.

    It has a stable salt and matches no password.
    """
    key = _mac(secret, user.encode())
    return Verifier(key[:SALT_BYTES], ITERATIONS, key, key)


def proof_of(
    password: str, *, salt: bytes, iterations: int, transcript: bytes
) -> tuple[bytes, bytes]:
    """Return the client's proof and the signature expected from the server."""
    if not ITERATIONS <= iterations <= ITERATIONS_MAX:
        raise Rejected(
            f"the server asks for {iterations} iterations, not {ITERATIONS} to {ITERATIONS_MAX}",
            hint="Check the server's address, or set the user's password again.",
        )
    salted = salted_password(password.encode(), salt, iterations)
    client_key = _mac(salted, b"Client Key")
    signature = _mac(hashlib.sha256(client_key).digest(), transcript)
    proof = bytes(a ^ b for a, b in zip(client_key, signature, strict=True))
    return proof, _mac(_mac(salted, b"Server Key"), transcript)


def signature_for(verifier: Verifier, proof: bytes, *, transcript: bytes) -> bytes | None:
    """Check a client's proof. Returns the server's signature, or None for a wrong password."""
    signature = _mac(verifier.stored_key, transcript)
    if len(proof) != len(signature):
        return None
    client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
    if not hmac.compare_digest(hashlib.sha256(client_key).digest(), verifier.stored_key):
        return None
    return _mac(verifier.server_key, transcript)


def salted_password(password: bytes, salt: bytes, iterations: int) -> bytes:
    """Compute PBKDF2. In FIPS mode, OpenSSL 4 refuses a single iteration, which is one HMAC."""
    if iterations == 1:
        return _mac(password, salt + (1).to_bytes(4))
    return hashlib.pbkdf2_hmac("sha256", password, salt, iterations)


def _mac(key: bytes, text: bytes) -> bytes:
    return hmac.digest(key, text, "sha256")


def parse_verifier(text: str, *, iterations_max: int = ITERATIONS_MAX) -> Verifier | None:
    """Return None if `text` is malformed, or has more iterations than its clients would accept."""
    match = re.fullmatch(rf"{_SCHEME}\$(\d{{1,10}}):([^$:]+)\$([^$:]+):([^$:]+)", text)
    if match is None:
        return None
    try:
        salt, stored, server = (
            base64.b64decode(each, validate=True) for each in match.groups()[1:]
        )
    except binascii.Error:
        return None
    iterations = int(match.group(1))
    is_sound = 1 <= iterations <= iterations_max and len(stored) == len(server) == 32
    return Verifier(salt, iterations, stored, server) if is_sound else None
