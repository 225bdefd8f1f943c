"""The PROXY header between two routers.

Besides the client's address, it says whether the client wants the primary or a replica, and proves
that the sender knows the cluster secret. A connection with such a header is never forwarded again.

The header is that of version 2 of HAProxy's PROXY protocol, with fields of primacy's own. `Ends`
are the addresses of the client and of the port to which it connected.
"""

import struct
from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum

from primacy.model import Epoch
from primacy.net.proofs import is_proof, proof_of
from primacy.net.proxy import Ends, bad_header, decode_header, encode_header
from primacy.routing.route import Intent

FORWARDED_TYPE, PROOF_TYPE, PURPOSE_TYPE, NAME_TYPE, READER_TYPE = range(0xE0, 0xE5)
"""From the range that the protocol leaves to applications. Unknown fields are skipped."""

_FORWARDED = struct.Struct("!BQ")
"""The value of the field `FORWARDED_TYPE`: the intent's number and the epoch."""
_INTENTS = {Intent.RW: 1, Intent.RO: 2}


class Purpose(IntEnum):
    """What a connection carries."""

    CLIENT = 0
    MOVABLE = 1
    """A session that the sending router takes away itself before a planned stop."""
    AUXILIARY = 2
    """A brief request of the sending router to the database."""
    QUESTION = 3
    """A request in the session mode's own protocol, such as one to cancel a statement."""
    CONTROL = 4
    """A request of an application host's router to the receiving router."""


@dataclass(frozen=True, slots=True)
class Forwarded:
    """What the sending router asks for."""

    intent: Intent
    epoch: Epoch
    """0 if the connection is not for the primary."""
    purpose: Purpose = Purpose.CLIENT
    app_name: str = ""
    """Set by a router on an application's host, which proves its own key instead of the secret."""
    is_reader: bool = False
    """Whether the client has used a read-only port."""


@dataclass(frozen=True, slots=True)
class Header:
    ends: Ends
    forwarded: Forwarded | None
    byte_count: int
    proof: str = ""

    def proves(self, secret: bytes) -> bool:
        return bool(secret) and is_proof(self.proof, _proof(secret, self.ends, self.forwarded))


def encode(ends: Ends, forwarded: Forwarded | None = None, secret: bytes = b"") -> bytes:
    fields = {}
    if forwarded is not None:
        fields[FORWARDED_TYPE] = _FORWARDED.pack(_INTENTS[forwarded.intent], forwarded.epoch)
        if forwarded.purpose:
            fields[PURPOSE_TYPE] = bytes([forwarded.purpose])
        if forwarded.app_name:
            fields[NAME_TYPE] = forwarded.app_name.encode()
        if forwarded.is_reader:
            fields[READER_TYPE] = b""
    if secret:
        fields[PROOF_TYPE] = bytes.fromhex(_proof(secret, ends, forwarded))
    return encode_header(ends, fields)


def decode(data: bytes) -> Header | None:
    """Return the header, or None if it is incomplete. Raises `Corrupt` if it is invalid."""
    header = decode_header(data)
    if header is None:
        return None
    if header.ends is None:
        raise bad_header("the connection is not TCP over IP")
    value = header.fields.get(FORWARDED_TYPE)
    forwarded = None if value is None else _forwarded(value, header.fields)
    proof = header.fields.get(PROOF_TYPE, b"").hex()
    return Header(header.ends, forwarded, header.byte_count, proof)


def _forwarded(value: bytes, fields: Mapping[int, bytes]) -> Forwarded:
    if len(value) != _FORWARDED.size:
        raise bad_header("the router's own field has the wrong length")
    intent, epoch = _FORWARDED.unpack(value)
    for each, number in _INTENTS.items():
        if number == intent:
            known = (kind for kind in Purpose if bytes([kind]) == fields.get(PURPOSE_TYPE))
            name = fields.get(NAME_TYPE, b"").decode(errors="replace")
            purpose = next(known, Purpose.CLIENT)
            return Forwarded(each, Epoch(epoch), purpose, name, READER_TYPE in fields)
    raise bad_header(f"intent {intent} is unknown")


def _proof(secret: bytes, ends: Ends, forwarded: Forwarded | None) -> str:
    """Compute the HMAC of a header. It omits the newer fields, as in release 0.8.0."""
    plain = forwarded and Forwarded(forwarded.intent, forwarded.epoch)
    return proof_of(secret, "router", encode(ends, plain))
