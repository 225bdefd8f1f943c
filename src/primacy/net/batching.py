"""Combines the small writes of one event loop iteration into one system call."""

import asyncio

BATCH_BYTES_MAX = 64 << 10


class BatchWriter:
    """Writes to a transport in order, and drops what is written after it has begun to close.

    The first write of an iteration is sent at once, so that a lone message is never delayed.
    """

    def __init__(self, transport: asyncio.WriteTransport) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._batch: bytearray | None = None
        """None until the first write of an iteration."""

    def write(self, data: bytes) -> None:
        if self._batch is None:
            self._batch = bytearray()
            self._loop.call_soon(self._end_batch)
            self._send(data)
            return
        self._batch += data
        if len(self._batch) >= BATCH_BYTES_MAX:
            batch, self._batch = self._batch, bytearray()
            self._send(batch)

    def _end_batch(self) -> None:
        batch, self._batch = self._batch, None
        if batch:
            self._send(batch)

    def _send(self, data: bytes | bytearray) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)
