"""The processes of one router, and the memory that they share.

Each process runs a whole `Router` with its own view of the store, so none relies on another for
safety. The first one accepts all connections, and speaks for the node in the store.

The processes communicate in two ways. Each publishes its counters in a `Slot` of shared memory.
Each also has an *inbox*, a Unix socket on which it receives *parcels*: file descriptors with a
short message. The first process *deals* accepted connections to the others in this way, and any
process can send a question together with a socket for the answer.
"""

import asyncio
import ctypes
import gc
import mmap
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from enum import IntEnum
from typing import cast

from primacy.clock import SystemClock
from primacy.net.network import Factory
from primacy.runtime.freezes import ClientInput, dropping_stale_input
from primacy.telemetry import Event, Sink

QUESTION_BYTES_MAX = 4096
ANSWER_BYTES_MAX = 4096
HEARTBEAT_S = 0.25
LATE_AFTER_S = 0.5
"""A process whose heartbeat is this old may be frozen, and gets no new connections."""
_PR_SET_PDEATHSIG = 1
_CLOCK = SystemClock()


class Parcel(IntEnum):
    """The kind of a descriptor in an inbox: a port's client, or a socket for an answer.

    RW, RO and PEER are the ports for writes, for reads and for other routers. FIND asks about a
    session that another process may have, and SURVEY for a report of all its sessions.
    """

    RW = 0
    RO = 1
    PEER = 2
    FIND = 3
    SURVEY = 4


Handler = Callable[[bytes], Awaitable[bytes]]
_PerPort = ctypes.c_int64 * (Parcel.PEER + 1)


class Slot(ctypes.Structure):
    """What one process publishes. Each field has one writer, so no lock is needed.

    `dealt` and `closed` count its connections by port. A *movable* session can continue on another
    server, and a *drain* waits for such sessions to leave before a planned stop.
    """

    _fields_ = (
        ("dealt", _PerPort),  # The first process writes this one.
        ("closed", _PerPort),
        ("sessions", ctypes.c_int64),
        ("announced", ctypes.c_int64),  # The switchover for which `movable` was counted.
        ("movable", ctypes.c_int64),
        ("emptied", ctypes.c_int64),  # The drain for which it has no movable session just now.
        ("drained", ctypes.c_int64),  # The drain for which it will admit none again.
        ("heartbeat_s", ctypes.c_double),
        ("is_cut_off", ctypes.c_bool),  # Its last probe of the primary's router has failed.
    )


class Siblings:
    """All processes of a router, as one of them sees them."""

    def __init__(self, count: int = 1) -> None:
        self.count = count
        self.index = 0
        self.children: dict[int, int] = {}
        """In the first process, the IDs of the others by their index."""
        self.handlers: dict[Parcel, Handler] = {}
        memory = mmap.mmap(-1, count * ctypes.sizeof(Slot))
        self.slots: Sequence[Slot] = list((Slot * count).from_buffer(memory))
        self._inboxes: list[tuple[socket.socket, socket.socket]] = []
        """For each process, the end from which it reads and the end to which the others send."""
        self._ports: dict[Parcel, Factory] = {}

    @property
    def is_first(self) -> bool:
        return self.index == 0

    @property
    def own(self) -> Slot:
        return self.slots[self.index]

    def count_sessions(self) -> int:
        return sum(each.sessions for each in self.slots)

    def fork(self) -> None:
        """Start the other processes, and return in each. No thread or event loop may exist yet."""
        kind = socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK
        self._inboxes = [socket.socketpair(type=kind) for _ in range(self.count)]
        first = os.getpid()
        gc.freeze()  # A collection would write to every object, and so copy the shared pages.
        for index in range(1, self.count):
            if pid := os.fork():
                self.children[index] = pid
            else:
                self.index, self.children = index, {}
                _end_with(first)
                return

    def end_children(self) -> None:
        """Kill the other processes. Only this reaps them, so their IDs cannot have been reused."""
        for pid in self.children.values():
            os.kill(pid, signal.SIGKILL)
        for pid in self.children.values():
            os.waitpid(pid, 0)

    # ---- connections

    def serving(self, port: Parcel, factory: Factory, events: Sink) -> Factory:
        """Serve this process's share of a port. Return the factory for the listening socket."""

        def count_end() -> None:
            self.own.closed[port] += 1

        own = self._ports[port] = dropping_stale_input(factory, events, on_end=count_end)
        return own if self.count == 1 else lambda: _Accepted(self, port, own, events)

    def deal(self, port: Parcel, descriptor: int) -> bool:
        """Assign a connection to the process with the fewest from its port.

        Return True if it was sent to another process, and False if this one has to serve it. A
        process whose heartbeat is late, or whose inbox is full, is passed over.
        """
        loads = [(each.dealt[port] - each.closed[port], each.sessions) for each in self.slots]
        index = 0
        # Index 0 is this process, which has the most other work and so loses a tie.
        for index in sorted(range(self.count), key=lambda each: (loads[each], -each)):
            if index and _CLOCK.now_s() - self.slots[index].heartbeat_s > LATE_AFTER_S:
                continue
            with suppress(OSError):
                if index:
                    self._post(index, port, descriptor)
                break
        self.slots[index].dealt[port] += 1
        return index > 0

    def _post(self, index: int, parcel: Parcel, descriptor: int, text: bytes = b"") -> None:
        socket.send_fds(self._inboxes[index][1], [bytes([parcel]) + text], [descriptor])

    async def receive(self, events: Sink) -> None:
        """Serve what arrives in this process's inbox, until cancelled."""
        inbox = self._inboxes[self.index][0]
        async with asyncio.TaskGroup() as tasks:
            if not self.is_first:
                tasks.create_task(self._beat())
            while True:
                await readable(inbox.fileno())
                with suppress(BlockingIOError):
                    while True:
                        message, descriptors, *_ = socket.recv_fds(inbox, QUESTION_BYTES_MAX, 1)
                        tasks.create_task(self._open(message, descriptors, events))

    async def _beat(self) -> None:
        while True:
            self.own.heartbeat_s = _CLOCK.now_s()
            await _CLOCK.sleep(HEARTBEAT_S)

    async def _open(self, message: bytes, descriptors: list[int], events: Sink) -> None:
        parcel, loop = Parcel(message[0]), asyncio.get_running_loop()
        if not descriptors:  # The kernel has closed it, because this process has too many files.
            if parcel in self._ports:
                self.own.closed[parcel] += 1
            return
        sock = socket.socket(fileno=descriptors[0])
        try:
            with suppress(OSError):
                if parcel in self._ports:
                    await loop.connect_accepted_socket(self._ports[parcel], sock)
                else:
                    with closing(sock):
                        sock.send(await self.handlers[parcel](message[1:]))
        except Exception as error:  # noqa: BLE001 - one parcel must not stop the router.
            events(Event("router-session-failed", {"error": repr(error)}))

    # ---- questions

    async def ask(self, index: int, parcel: Parcel, question: bytes) -> bytes:
        """Return what the handler in another process returns. Raises `OSError`."""
        near, far = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        with closing(near):
            with closing(far):
                self._post(index, parcel, far.fileno(), question)
            await readable(near.fileno())
            return near.recv(ANSWER_BYTES_MAX)

    async def find(self, question: bytes, *, within_s: float) -> bytes:
        """Return the first answer of another process that is not empty."""
        found = b""

        async def ask(index: int) -> None:
            nonlocal found
            with suppress(OSError):
                answer = await self.ask(index, Parcel.FIND, question)
                if answer and not found and not limit.expired():
                    found = answer
                    limit.reschedule(0)  # A frozen process need not be waited for.

        with suppress(TimeoutError):
            async with asyncio.timeout(within_s) as limit, asyncio.TaskGroup() as tasks:
                for index in {*range(self.count)} - {self.index}:
                    tasks.create_task(ask(index))
        return found


class _Accepted(asyncio.Protocol):
    """A new connection in the first process, from which nothing has been read."""

    def __init__(self, siblings: Siblings, port: Parcel, own: Factory, events: Sink) -> None:
        self._siblings = siblings
        self._port = port
        self._own = own
        self._events = events

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        sock = transport.get_extra_info("socket")
        with closing(ClientInput(sock, self._events)) as waiting:
            # Input that arrived while this process was frozen may have been given up by its
            # client. It is dropped here, because the others cannot know of the freeze.
            is_stale = not waiting.admits(0)
        if is_stale or self._siblings.deal(self._port, sock.fileno()):
            cast(asyncio.Transport, transport).abort()  # This closes only its own descriptor.
        else:
            transport.set_protocol(protocol := self._own())
            protocol.connection_made(transport)


class SharedSemaphore:
    """A semaphore for all processes that are forked after its creation.

    It is a pipe with one byte for each free place.
    """

    def __init__(self, count: int) -> None:
        self._taken_from, self._returned_to = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        os.write(self._returned_to, bytes(count))
        self._queue = asyncio.Lock()

    async def __aenter__(self) -> None:
        async with self._queue:
            while True:
                await readable(self._taken_from)
                with suppress(BlockingIOError):  # Another process was quicker.
                    os.read(self._taken_from, 1)
                    return

    async def __aexit__(self, *_error: object) -> None:
        os.write(self._returned_to, bytes(1))


async def readable(descriptor: int) -> None:
    loop, is_ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(descriptor, is_ready.set)
    try:
        await is_ready.wait()
    finally:
        loop.remove_reader(descriptor)


def _end_with(parent: int) -> None:
    """Have the kernel kill this process when `parent` ends, or exit if it already has."""
    os.setsid()  # The kernel may give each session one share of the processors.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
