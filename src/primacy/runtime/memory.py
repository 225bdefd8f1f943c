"""Keeps the memory of a process that moves large buffers between threads close to what it uses."""

import ctypes
import gc

# Parameters of mallopt(3).
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
REUSED_BYTES = 32 << 20
HEAP_BUFFER_BYTES_MAX = 10 << 20
"""Larger buffers are mapped separately, and are returned to the system when they are freed.

A segment of a base backup fits. The larger chunks of log would leave holes in the heap.
"""


def use_one_heap() -> None:
    """Call this before starting threads. It does nothing unless the C library is glibc.

    glibc gives threads heaps of their own, and each heap keeps the memory that it has once needed.
    The one heap keeps up to `REUSED_BYTES` that are free, because a fresh page costs more than
    filling it does.
    """
    libc = ctypes.CDLL(None)
    if hasattr(libc, "gnu_get_libc_version"):
        libc.mallopt(_M_ARENA_MAX, 1)
        libc.mallopt(_M_MMAP_THRESHOLD, HEAP_BUFFER_BYTES_MAX)
        libc.mallopt(_M_TRIM_THRESHOLD, REUSED_BYTES)


def return_free_memory() -> None:
    """Collect garbage and trim the heap, once the work that reused its free pages is over."""
    gc.collect()
    trim_heap()


def trim_heap() -> None:
    """Give the heap's free pages back to the system."""
    libc = ctypes.CDLL(None)
    if hasattr(libc, "gnu_get_libc_version"):
        libc.malloc_trim(0)
