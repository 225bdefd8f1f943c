"""Compresses, checksums and optionally encrypts an object.

A stored object begins with a *head* of `MAGIC` and a random salt. Its data follows in *frames* of
up to 1 MiB, each compressed by itself and stored after its length in four bytes. An empty last
frame marks the end.

Each frame is checked before its data is returned. The check covers the object's name and the
frame's number, which is the 12-byte nonce, so frames and objects cannot be swapped. See
docs/contributors/formats/archive.md.
"""

import hashlib
import hmac
import itertools
import secrets
from collections.abc import Iterable, Iterator
from compression import zstd
from functools import lru_cache
from typing import IO

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from primacy.errors import Corrupt

MAGIC = b"PRMYARC1"
SALT_BYTES = 16
TAG_BYTES = 16
FRAME_BYTES = 1 << 20


class _Checksum:
    """Takes the cipher's place in an archive without encryption."""

    def encrypt(self, nonce: bytes, data: bytes, context: bytes) -> bytes:
        return data + self._tag(nonce, data, context)

    def decrypt(self, nonce: bytes, data: bytes, context: bytes) -> bytes:
        body = data[:-TAG_BYTES]
        if data[-TAG_BYTES:] != self._tag(nonce, body, context):
            raise InvalidTag
        return body

    def _tag(self, nonce: bytes, data: bytes, context: bytes) -> bytes:
        digest = hashlib.sha256(context + nonce)
        digest.update(data)
        return digest.digest()[:TAG_BYTES]


@lru_cache(maxsize=4)
def _master_key(passphrase: str, salt: bytes) -> bytes:
    return hashlib.scrypt(passphrase.encode(), salt=salt, n=1 << 14, r=8, p=5)


class Envelope:
    """The encoding of one archive's objects."""

    def __init__(self, archive_id: str, passphrase: str) -> None:
        self._id = archive_id.encode()
        self._key = _master_key(passphrase, self._id) if passphrase else b""

    @property
    def key_check(self) -> str:
        """A value for the label that tells a wrong key from damage. Empty without a key."""
        return hmac.digest(self._key, b"check", "sha256").hex() if self._key else ""

    def encode(
        self, name: str, pieces: Iterable[bytes | bytearray | memoryview]
    ) -> Iterator[bytes]:
        """Yield the stored form of an object. Each of `pieces` begins a new frame."""
        head = MAGIC + secrets.token_bytes(SALT_BYTES)
        cipher = self._cipher(head)
        context = head + self._id + name.encode()
        compressor = zstd.ZstdCompressor(level=1)
        frames = (
            compressor.compress(
                memoryview(piece)[start : start + FRAME_BYTES], compressor.FLUSH_FRAME
            )
            for piece in pieces
            for start in range(0, len(piece), FRAME_BYTES)
        )
        yield head
        for number, frame in enumerate(itertools.chain(frames, [b""])):
            body = cipher.encrypt(number.to_bytes(12), frame, context)
            yield len(body).to_bytes(4)
            yield body

    def decode(self, name: str, file: IO[bytes]) -> Iterator[bytes]:
        """Yield the data of a stored object, frame by frame. Raises `Corrupt` if it is damaged."""
        for frame in self.frames(name, file):
            try:
                yield zstd.ZstdDecompressor().decompress(frame, FRAME_BYTES)
            except zstd.ZstdError as error:
                raise damaged(name, "a frame cannot be decompressed") from error

    def frames(self, name: str, file: IO[bytes]) -> Iterator[bytes]:
        """Yield the checked frames, which are still compressed."""
        head = file.read(len(MAGIC) + SALT_BYTES)
        cipher = self._cipher(head)
        context = head + self._id + name.encode()
        for number in itertools.count():
            offset = file.tell()
            length = int.from_bytes(file.read(4))
            body = file.read(min(length, 2 * FRAME_BYTES))  # The length may be damaged.
            try:
                frame = cipher.decrypt(number.to_bytes(12), body, context)
            except InvalidTag as error:
                raise damaged(name, f"the frame at byte {offset} is altered or cut off") from error
            if len(body) != length or (not frame and file.read(1)):
                raise damaged(name, "its length is wrong")
            if not frame:
                return
            yield frame

    def _cipher(self, head: bytes) -> AESGCM | _Checksum:
        """Return the cipher for one object, whose key is derived from the salt in its `head`."""
        return AESGCM(hmac.digest(self._key, head, "sha256")) if self._key else _Checksum()


def damaged(name: str, reason: str) -> Corrupt:
    return Corrupt(
        f"{name} in the archive is damaged: {reason}",
        hint="Replace it from a copy, or restore another point or another --backup.",
    )
