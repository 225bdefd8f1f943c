"""The stored form of the shard map: JSON, which is compressed once it outgrows a key. No I/O."""

import zlib
from functools import lru_cache

import msgspec

from primacy.errors import Corrupt, Rejected
from primacy.runtime.decoding import from_json
from primacy.sharding import MAP_KEY
from primacy.sharding.map.model import ShardMap

COMPRESSED_FORMAT = 2
MAP_BYTES_MAX = 500_000
JSON_BYTES_MAX = 16_000_000
SCHEMA_SHARE = 0.9
"""A schema change may fill this much of each limit. The rest is kept for shards and ranges."""


class _Envelope(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that both stored forms share, and in the compressed form the map itself.

    A reader needs `id` and `engine` to report that it does not know the format.
    """

    format: int = 1
    id: str
    engine: str
    compressed: bytes = b""


def check_room(before: ShardMap, after: ShardMap) -> None:
    """Raise `Rejected` if a schema change enlarges the map beyond the schema's share."""
    if len(msgspec.json.encode(after)) > len(msgspec.json.encode(before)):
        encode_map(after, SCHEMA_SHARE)


def encode_map(shard_map: ShardMap, share: float = 1.0) -> bytes:
    """Raises `Rejected` if the map exceeds `share` of a limit even when it is compressed."""
    if len(text := msgspec.json.encode(shard_map)) <= MAP_BYTES_MAX:
        return text
    if len(text) > share * JSON_BYTES_MAX:
        raise _too_large(f"{share * JSON_BYTES_MAX:,.0f} bytes")
    envelope = _Envelope(
        format=COMPRESSED_FORMAT,
        id=shard_map.id,
        engine=shard_map.engine,
        compressed=zlib.compress(text),
    )
    if len(value := msgspec.json.encode(envelope)) > share * MAP_BYTES_MAX:
        raise _too_large(f"{share * MAP_BYTES_MAX:,.0f} bytes after compression")
    return value


@lru_cache(maxsize=1)
def decode_map(value: bytes) -> ShardMap:
    """Decode either form of a map. The result is cached, so the caller must not change it."""
    try:
        envelope = from_json(value, _Envelope)
        if envelope.format > COMPRESSED_FORMAT:
            raise Rejected(f"the shard map has format {envelope.format}", hint="Upgrade primacy.")
        if envelope.format == COMPRESSED_FORMAT:
            value = _decompressed(envelope.compressed)
        return from_json(value, ShardMap)
    except (msgspec.DecodeError, UnicodeDecodeError, zlib.error) as error:
        hint = f"Check the store's key {MAP_KEY}, or upgrade primacy."
        raise Corrupt(f"the shard map cannot be read: {error}", hint=hint) from error


def _decompressed(compressed: bytes) -> bytes:
    stream = zlib.decompressobj()
    text = stream.decompress(compressed, JSON_BYTES_MAX + 1)
    if not stream.eof:  # The checksum comes last.
        raise zlib.error("its compressed data is incomplete or too long")
    return text


def _too_large(limit: str) -> Rejected:
    return Rejected(f"the shard map would exceed {limit}", hint="Drop tables or columns first.")
