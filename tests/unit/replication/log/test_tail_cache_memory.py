"""The cache of recent log records keeps to its size even if every record is small."""

import tracemalloc

from primacy.replication.log.cache import Chunk, TailCache


def test_small_records_take_about_twice_the_size_of_the_cache():
    size_bytes = 200_000
    cache = TailCache(size_bytes)
    tracemalloc.start()
    try:
        for index in range(1000, 11_000):
            cache.add(Chunk(index, index, "file", index * 80, bytes(80)))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size_bytes < peak_bytes < 2.5 * size_bytes
