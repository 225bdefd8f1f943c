"""What the router knows about PostgreSQL's protocol: refusals and cancel requests."""

import struct

from primacy.routing.refusals import Refusal

_SQLSTATE = {Refusal.NO_DATABASE: "57P03", Refusal.TOO_MANY: "53300"}


def error_response(refusal: Refusal, message: str) -> bytes:
    """Encode a fatal ErrorResponse message."""
    fields = ("SFATAL", "VFATAL", f"C{_SQLSTATE[refusal]}", "M" + message.replace("\0", ""))
    body = "\0".join(fields).encode() + b"\0\0"
    return b"E" + struct.pack("!I", len(body) + 4) + body
