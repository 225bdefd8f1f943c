"""The file in which a server tells local readers how current its database file is.

It lies beside the database and is overwritten in place. It holds one frame of `primacy.wire`,
padded with zeros, so a reader recognizes a torn write by its checksum.
"""

import msgspec

from primacy.errors import Corrupt
from primacy.wire import FrameDecoder, encode_frame

STATUS_FILE = "read-status"
WAITING_FILE = "read-waiting"
"""Empty. A reader for which the database is not current enough updates its modification time."""
STATUS_BYTES = 384
HEAD_BYTES = 9
"""The frame's length, version and checksum."""


class LocalStatus(msgspec.Struct, frozen=True, array_like=True):
    cluster: str
    boot: bytes
    """The host's boot id. A time on the monotonic clock is valid only within the same boot."""
    generation: int
    """Changes at each start of the server, and before the file is rewound."""
    token: str
    """The file contains at least this transaction."""
    as_of_s: float
    """On the monotonic clock: the file contains everything that was acknowledged before then."""


def encode_status(status: LocalStatus) -> bytes:
    return encode_frame(msgspec.msgpack.encode(status)).ljust(STATUS_BYTES, b"\0")


def decode_status(raw: bytes) -> LocalStatus | None:
    """None if it is torn or of an unknown format."""
    try:
        # The frame begins with the length of its payload, by which the padding is cut off.
        (payload,) = FrameDecoder().feed(raw[: HEAD_BYTES + int.from_bytes(raw[:4], "little")])
        return msgspec.msgpack.decode(payload, type=LocalStatus)
    except Corrupt, ValueError, msgspec.DecodeError:
        return None
