"""The frames and handshake messages of the clone protocol.

A frame is a 4-byte big-endian length and that many bytes; control frames hold JSON. This differs
from `primacy.wire` because release 0.8.0 expects it. A stream without a `Trailer` is
incomplete. See `docs/contributors/formats/clone.md`.
"""

import asyncio
import struct

import msgspec

from primacy.errors import Rejected, Unavailable
from primacy.net.proofs import proof_of
from primacy.net.versions import Versions

VERSIONS = Versions("clone", 1, 1)

CONTROL_BYTES_MAX = 16 * 1024
PIECE_BYTES = 256 * 1024
_LENGTH = struct.Struct(">I")


class Hello(msgspec.Struct, frozen=True, kw_only=True):
    """The receiver's first message.

    `nonce` is hexadecimal. Engines add request fields, which the proofs also cover.
    """

    format: int = VERSIONS.oldest
    newest: int | msgspec.UnsetType = VERSIONS.newest if VERSIONS.newest > 1 else msgspec.UNSET
    """The newest version offered. Version 1 leaves it out, since the proofs cover every field."""
    cluster: str
    node: str
    nonce: str


class Challenge(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The donor's own nonce, and the version that it chose."""

    nonce: str
    version: int = 1


class Proof(msgspec.Struct, frozen=True, kw_only=True):
    """The receiver's proof that it knows the secret."""

    mac: str


class Header(msgspec.Struct, frozen=True, kw_only=True):
    """The donor's proof, which precedes the data. `total_bytes` is an estimate for display."""

    mac: str
    total_bytes: int


class Trailer(msgspec.Struct, frozen=True, kw_only=True):
    """The donor's report of whether the stream succeeded."""

    is_ok: bool
    error_message: str = msgspec.field(default="", name="words")  # Its name on the wire.


def mac(secret: bytes, who: str, hello: Hello, challenge: Challenge) -> str:
    """Compute a proof. `who` is `receiver` or `donor`, so that a proof cannot be reflected."""
    transcript = msgspec.json.encode([who, hello, challenge])
    return proof_of(secret, "clone", transcript)


async def send(writer: asyncio.StreamWriter, message: msgspec.Struct) -> None:
    await send_piece(writer, msgspec.json.encode(message))


async def send_piece(writer: asyncio.StreamWriter, piece: bytes) -> None:
    """Send one frame, waiting if the peer is slow to read."""
    writer.write(_LENGTH.pack(len(piece)))
    writer.write(piece)
    await writer.drain()


async def receive[S: msgspec.Struct](
    reader: asyncio.StreamReader, kind: type[S], *, within_s: float, limit: int = CONTROL_BYTES_MAX
) -> S:
    """Read a message. Raises `Unavailable` on a timeout and `Rejected` if it is not a `kind`."""
    content = await receive_piece(reader, limit=limit, within_s=within_s)
    try:
        return msgspec.json.decode(content, type=kind)
    except (msgspec.DecodeError, msgspec.ValidationError) as error:
        raise Rejected(
            f"invalid message on the clone port: {error}", hint="Check the node's clone_port."
        ) from error


async def receive_piece(
    reader: asyncio.StreamReader, *, within_s: float, limit: int = PIECE_BYTES
) -> bytes:
    """Read one frame. An empty frame ends the stream."""
    try:
        async with asyncio.timeout(within_s):
            (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
            if length > limit:
                raise Rejected(
                    f"a frame of {length} bytes, at most {limit} are allowed",
                    hint="Check the node's clone_port.",
                )
            return await reader.readexactly(length)
    except TimeoutError as error:
        raise Unavailable(
            f"the clone received no data for {within_s:.0f} s", hint="Try again."
        ) from error
    except (asyncio.IncompleteReadError, OSError) as error:
        raise Unavailable("the clone's connection was lost", hint="Try again.") from error
