"""Simulate a power loss by discarding some unsynced data of a killed process.

Data that was synced is never removed.
"""

import random
import struct
from pathlib import Path

from primacy.replication.log import inspection

WAL_HEAD_BYTES, FRAME_HEAD_BYTES = 32, 24
_CHECKPOINTED_OFFSETS = (96, 128)
"""Offsets in the WAL index of the counts of frames that are, or may be, checkpointed."""


def lose_log_tail(directory: Path, durable: int, rng: random.Random) -> None:
    """Discard a random part of the log after the last sync."""
    last = inspection.verify(directory).files[-1]
    path = directory / last.file
    found = inspection.find_index(directory, durable)
    begin = last.durable_offset  # The log's marks may show a sync that was never reported.
    if found.file == last.file:
        begin = max(begin, found.offset + found.header.length)
    data = bytearray(path.read_bytes())
    lost = rng.randrange(begin, max(last.end_offset, begin) + 1)
    match rng.randrange(3):
        case 0:
            del data[lost:]
        case 1:
            data[lost:] = bytes(len(data) - lost)
        case _:
            data[lost : lost + 500] = bytes(len(data[lost : lost + 500]))
    path.write_bytes(data)


def lose_wal_tail(database: Path, rng: random.Random) -> int:
    """Truncate the WAL at a random byte after the checkpoint. Return the bytes removed."""
    wal = database.with_name(database.name + "-wal")
    size_bytes = wal.stat().st_size if wal.exists() else 0
    if size_bytes <= WAL_HEAD_BYTES:
        return 0
    shared = database.with_name(database.name + "-shm")
    if not shared.exists():  # The last connection removes it after a complete checkpoint.
        return 0
    index = shared.read_bytes()
    frames = max(struct.unpack_from("=I", index, at)[0] for at in _CHECKPOINTED_OFFSETS)
    with wal.open("r+b") as file:
        (page_bytes,) = struct.unpack(">I", file.read(12)[8:12])
        durable = WAL_HEAD_BYTES + frames * (FRAME_HEAD_BYTES + page_bytes) if frames else 0
        kept = rng.randrange(min(durable, size_bytes), size_bytes + 1)
        file.truncate(kept)
    return size_bytes - kept
