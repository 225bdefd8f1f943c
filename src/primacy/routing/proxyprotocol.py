"""The PROXY header between two routers.

Besides the client's address, it says whether the client wants the primary or a replica, and proves
that the sender knows the cluster secret. A connection with such a header is never forwarded again.
"""

import struct
from dataclasses import dataclass

from primacy.model import Epoch
from primacy.net.proofs import is_proof, proof_of
from primacy.net.proxy import Ends, bad_header, decode_header, encode_header
from primacy.routing.route import Intent

FORWARDED_TYPE, PROOF_TYPE = 0xE0, 0xE1
"""From the range that the protocol leaves to applications. Unknown fields are skipped."""

_FORWARDED = struct.Struct("!BQ")
_INTENTS = {Intent.RW: 1, Intent.RO: 2}


@dataclass(frozen=True, slots=True)
class Forwarded:
    """What the sending router asks for."""

    intent: Intent
    epoch: Epoch
    """0 if the connection is not for the primary."""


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
    forwarded = None if value is None else _forwarded(value)
    proof = header.fields.get(PROOF_TYPE, b"").hex()
    return Header(header.ends, forwarded, header.byte_count, proof)


def _forwarded(value: bytes) -> Forwarded:
    if len(value) != _FORWARDED.size:
        raise bad_header("the router's own field has the wrong length")
    intent, epoch = _FORWARDED.unpack(value)
    for each, number in _INTENTS.items():
        if number == intent:
            return Forwarded(each, Epoch(epoch))
    raise bad_header(f"intent {intent} is unknown")


def _proof(secret: bytes, ends: Ends, forwarded: Forwarded | None) -> str:
    return proof_of(secret, "router", encode(ends, forwarded))
