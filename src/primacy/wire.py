"""Split a TCP stream into checksummed frames. See `docs/contributors/formats/wire.md`.

A payload is returned unchanged or `Corrupt` is raised. An oversized frame is refused from its
header, before the payload is received.
"""

import struct
import zlib

from primacy.errors import Corrupt, Rejected

VERSION = 1

FRAME_BYTES_MAX = 20 << 20
"""Larger than the largest message between members: an append of a maximum-size transaction."""

_HEADER = struct.Struct("<IBI")
"""The payload's length, the version, and a CRC-32 of those two fields and the payload."""
_CHECKED = struct.Struct("<IB")
"""The part of the header that the checksum covers."""


def encode_frame(*parts: bytes, size_max: int = FRAME_BYTES_MAX) -> bytes:
    """Frame a payload, which can be given in parts to avoid an extra copy.

    Raises `Rejected` above `size_max`, since the receiver would close the connection.
    """
    length = len(parts[0]) if len(parts) == 1 else sum(map(len, parts))
    if length > size_max:
        raise Rejected(
            f"a message of {length} bytes exceeds the limit of {size_max}",
            hint="Send it in smaller parts.",
        )
    checked = _CHECKED.pack(length, VERSION)
    checksum = zlib.crc32(checked)
    for part in parts:
        checksum = zlib.crc32(part, checksum)
    return b"".join((checked, checksum.to_bytes(4, "little"), *parts))


class FrameDecoder:
    """An incremental frame decoder. After an error, the connection must be closed."""

    def __init__(self, *, size_max: int = FRAME_BYTES_MAX) -> None:
        self._size_max = size_max
        self._buffer = bytearray()

    @property
    def buffered_bytes(self) -> int:
        return len(self._buffer)

    def allow(self, size_max: int) -> None:
        """Change the frame size limit, once the peer has authenticated."""
        self._size_max = size_max

    def feed(self, data: bytes) -> list[bytes]:
        """Add data and return the completed payloads. Raises `Corrupt` for an invalid frame."""
        buffer = self._buffer
        if not buffer and len(data) >= _HEADER.size:
            length, version, checksum = _HEADER.unpack_from(data)
            if len(data) == _HEADER.size + length:  # The common case: exactly one frame.
                self._check_header(length, version)
                return [_checked(data[: _CHECKED.size], data[_HEADER.size :], checksum)]
        buffer += data
        payloads: list[bytes] = []
        start = 0
        while len(buffer) - start >= _HEADER.size:
            length, version, checksum = _HEADER.unpack_from(buffer, start)
            self._check_header(length, version)
            end = start + _HEADER.size + length
            if len(buffer) < end:
                break
            payload = bytes(memoryview(buffer)[start + _HEADER.size : end])
            payloads.append(_checked(_CHECKED.pack(length, version), payload, checksum))
            start = end
        if start:
            del buffer[:start]
        return payloads

    def _check_header(self, length: int, version: int) -> None:
        if version != VERSION:
            raise Corrupt(
                f"a frame has version {version}, this primacy speaks version {VERSION}",
                hint="Run the same release on both ends, and check that the port is primacy's.",
            )
        if length > self._size_max:
            raise Corrupt(
                f"a frame announces {length} bytes, the limit is {self._size_max}",
                hint="Close the connection, and check that the other end is primacy.",
            )


def _checked(head: bytes, payload: bytes, checksum: int) -> bytes:
    if zlib.crc32(payload, zlib.crc32(head)) != checksum:
        raise Corrupt(
            f"a frame of {len(payload)} bytes has a wrong checksum",
            hint="Close the connection and open a new one; if it happens again, check "
            "the network hardware and any proxy between the two ends.",
        )
    return payload
