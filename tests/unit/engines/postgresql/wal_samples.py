"""Generates WAL with records of random lengths."""

import struct

from primacy.engines.postgresql.backup.records import PAGE_BYTES

SEGMENT_BYTES = 4 * PAGE_BYTES


def random_wal(rng):
    """Return WAL from LSN 0, and the end and body of each record."""
    wal, written = bytearray(), []
    for _ in range(80):
        is_switch, free = rng.random() < 0.05, -len(wal) % PAGE_BYTES
        sizes = [rng.randrange(99), rng.randrange(40_000), max(0, free - rng.choice([24, 32, 40]))]
        body = b"" if is_switch else rng.randbytes(rng.choice(sizes))
        rest = record = struct.pack("=I12xBB6x", 24 + len(body), 0x40 * is_switch, 0) + body
        while rest:
            if len(wal) % PAGE_BYTES == 0:
                header = struct.pack("=HHIQI", 0xD110, 0, 1, len(wal), len(rest) % len(record))
                wal += header.ljust(24 if len(wal) % SEGMENT_BYTES else 40, b"\0")
            free = -len(wal) % PAGE_BYTES
            wal += rest[:free]
            rest = rest[free:]
        wal += bytes(-len(wal) % (SEGMENT_BYTES if is_switch else 8))
        written.append((len(wal), body))
    return bytes(wal), written
