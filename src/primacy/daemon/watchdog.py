"""Kills a router or a side process whose event loop has stopped, so that it is started again.

The process answers each connection to a Unix socket. While an answer is outstanding, `judge` looks
at the process, and returns a reason to kill it once it has been blocked or busy beyond the limits.
"""

import asyncio
import socket
from contextlib import closing
from pathlib import Path

from primacy.runtime import unixsockets
from primacy.runtime.hangs import CHECK_EVERY_S, HangLimits, Reply, Unanswered, judge
from primacy.runtime.processes import Watched
from primacy.telemetry import Event, Sink


async def until_exit(
    process: Watched, name: str, path: Path, limits: HangLimits, events: Sink
) -> None:
    """Wait for a process to exit, and kill it if it stops answering at `path`."""
    pid = process.name.pid
    exited = process.exit_future(asyncio.get_running_loop())
    unanswered = Unanswered(limits)
    with closing(_Question(path)) as question:
        while True:
            reply = await asyncio.to_thread(question.poll)
            if reply is Reply.ANSWERED:
                unanswered = Unanswered(limits)
            elif reason := await asyncio.to_thread(judge, unanswered, reply, pid):
                process.kill()
                events(Event("process-hung", {"process": name, "pid": pid, "reason": reason}))
                return await process.exited()
            await asyncio.wait([exited], timeout=CHECK_EVERY_S)
            if exited.done():
                return None


class _Question:
    """One connection at a time, which stays open for however long its answer takes."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._socket: socket.socket | None = None

    def poll(self) -> Reply:
        """Return the reply to the last question, and ask the next. A hung disk blocks this."""
        reply = Reply.NO_SOCKET
        try:
            if (connection := self._socket) is not None:
                reply = Reply.ANSWERED if connection.recv(1 << 16) else Reply.DROPPED
        except BlockingIOError:
            return Reply.PENDING
        except OSError:  # The process has closed its listener.
            pass
        self.close()
        try:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            unixsockets.connect(self._socket, self._path)
        except OSError as error:
            self.close()
            if isinstance(error, BlockingIOError) and reply is Reply.NO_SOCKET:
                return Reply.PENDING  # Its listen queue is full.
        return reply

    def close(self) -> None:
        connection, self._socket = self._socket, None
        if connection is not None:
            connection.close()
