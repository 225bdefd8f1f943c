"""Prints its port, echoes lines, and prints the size of what it reads. Some lines stall it."""

import asyncio
import ctypes
import os
import time

from primacy.runtime import loops
from primacy.runtime.freezes import FREEZE_S, dropping_stale_input
from primacy.telemetry import ignore

STALL_S = 2 * FREEZE_S


class Echo(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        os.write(1, b"%d\n" % len(data))
        self.transport.write(data)
        if data == b"wait for a disk\n":
            time.sleep(STALL_S)
        elif data == b"hold the GIL\n":
            ctypes.PyDLL(None).usleep(int(1e6 * STALL_S))


async def main():
    loop = asyncio.get_running_loop()
    server = await loop.create_server(dropping_stale_input(Echo, ignore), "127.0.0.1", 0)
    os.write(1, b"%d\n" % server.sockets[0].getsockname()[1])
    await asyncio.Event().wait()


if __name__ == "__main__":
    loops.run(main())
