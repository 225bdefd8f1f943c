"""A model database whose backups can share blocks."""

import random
import time

import pytest
from tests.unit.backup.given import Primary, upload_shared

from primacy.backup import pins, retention
from primacy.backup.splitting import BLOCK_BYTES

SEGMENT_BYTES = 16 * BLOCK_BYTES
SIZE_BYTES = 4 * SEGMENT_BYTES


class Database:
    def __init__(self, archive):
        self.archive, self.primary, self.rng = archive, Primary(archive), random.Random(1)
        self.data = bytearray(self.rng.randbytes(SIZE_BYTES))

    def change(self, *blocks):
        for each in blocks:
            self.data[each * BLOCK_BYTES + 600] ^= self.rng.randrange(1, 256)

    def backup(self, **options):
        self.primary.write(1)
        base = upload_shared(self.archive, self.primary, self.data, **options)
        pins.publish(self.archive, base)
        return base

    def prune(self, cutoff_s=1e9, now_s=None):
        return retention.prune(self.archive, self.archive.catalog(), cutoff_s, now_s or time.time())


@pytest.fixture
def database(archive, monkeypatch):
    monkeypatch.setattr("primacy.backup.splitting.SEGMENT_BYTES", SEGMENT_BYTES)
    return Database(archive)
