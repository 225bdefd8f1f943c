"""Perform the driver's I/O effects on a blocking socket, with optional TLS.

`BlockingRunner.run` drives a generator of `Session`: it performs each effect that the generator
yields, and sends back the result or throws in the error. `effects.py` lists the effects.

Requests use the *active* socket. A session with a direct connection (see `direct.py`) also has a
*spare* one, which is only watched for the end of the session.
"""

import contextlib
import math
import os
import select
import socket
import threading
import time
from collections.abc import Collection
from inspect import GEN_CLOSED, getgeneratorstate

from primacy.driver.effects import (
    Close,
    Connect,
    Effect,
    Exchange,
    Pause,
    Receive,
    Send,
    StartTls,
    Steps,
    Swap,
    Unsolicited,
)
from primacy.model import Address
from primacy.net.keepalive import SILENT_S, keepalive_within, set_keepalive
from primacy.net.names import create_connection
from primacy.net.resets import reset_on_close
from primacy.net.tls import Tls, TlsSession
from primacy.net.tunnels import routed

LAST_MESSAGE_S = 1.0
"""How long the active socket gets to deliver the message that ends a session."""

READ_BYTES = 64 << 10
URGENT_WITHIN_S = 5.0


class _SignalTimeout(BaseException):
    """Wraps a `TimeoutError` that the application's signal handler raised to end the call.

    The core would otherwise take it for a server timeout and retry on another server.
    """

    def __init__(self, error: TimeoutError) -> None:
        super().__init__()
        self.error = error


class _NothingYet(TimeoutError):
    """A poll timed out.

    With a timeout of 0, elapsed time cannot distinguish this from a signal handler's error.
    """


class BlockingRunner:
    """One thread at a time runs steps; `send_urgent` may be called from another."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._process = 0
        """The process that opened the socket.

        A forked child must not use its copy, or it would read the parent's responses.
        """
        self._send_lock = threading.Lock()
        """Keeps two threads from sending at once, and also guards the TLS session."""
        self._tls: TlsSession | None = None
        self._unread = b""
        """Plaintext that arrived with the end of the TLS handshake."""
        self._spare: tuple[socket.socket | None, TlsSession | None] = None, None
        """The spare socket and its TLS session."""
        self._poll: select.poll | None = None
        """Watches both sockets. It is made again after either has changed."""

    def run[T](self, steps: Steps[T]) -> T:
        """Run `steps` to completion.

        An interrupting exception is thrown into them first, so that they close the connection.
        """
        try:
            return self._run(steps)
        except _SignalTimeout as raised:
            raise raised.error from None
        except BaseException as error:
            if getgeneratorstate(steps) == GEN_CLOSED:
                raise
            # A signal handler raised it between two effects, so the steps have not seen it.
            return self._run(steps, thrown=error)

    def _run[T](self, steps: Steps[T], *, thrown: BaseException | None = None) -> T:
        try:
            effect = next(steps) if thrown is None else steps.throw(thrown)
            while True:
                begun_s = time.monotonic()  # noqa: TID251 - measures real elapsed time.
                try:
                    outcome = self._carry_out(effect)
                except TimeoutError as error:
                    took_s = time.monotonic() - begun_s  # noqa: TID251 - as above.
                    # A timeout that has no errno and comes too early is a signal handler's.
                    is_socket_timeout = (
                        error.errno is not None
                        or isinstance(error, _NothingYet)
                        or 0 < 0.9 * _within_s(effect) <= took_s
                    )
                    effect = steps.throw(error if is_socket_timeout else _SignalTimeout(error))
                except BaseException as error:  # noqa: BLE001 - the core raises it again.
                    effect = steps.throw(error)
                else:
                    effect = steps.send(outcome)
        except StopIteration as stop:
            result: T = stop.value
            return result

    def send_urgent(self, data: bytes) -> None:
        """Send a cancellation while a call is running. Does nothing if disconnected."""
        with self._send_lock:
            self._send_if_open(data)

    def send_nowait(self, data: bytes) -> None:
        """Like `send_urgent`, but skipped during another send, in which a finalizer may run."""
        if self._send_lock.acquire(blocking=False):
            try:
                self._send_if_open(data)
            finally:
                self._send_lock.release()

    def _send_if_open(self, data: bytes) -> None:
        with contextlib.suppress(OSError):
            tls, sock = self._tls, self._socket
            if sock is not None and self._process == os.getpid():
                _send_all(sock, tls.encrypt(data) if tls else data, URGENT_WITHIN_S)

    def close(self, *, resets: bool = False) -> None:
        """Close both sockets. With `resets`, the active one ends with a TCP reset."""
        if resets:
            reset_on_close(self._socket)
        self._swap(discard=True)
        self._close_active()

    def _swap(self, *, discard: bool) -> None:
        """Exchange the active and the spare socket. With `discard`, close the active one first."""
        if discard:
            self._close_active()
        active = self._socket, self._tls
        self._socket, self._tls = self._spare
        self._spare = active
        self._poll = None

    def _close_active(self) -> None:
        sock, self._socket = self._socket, None
        self._tls = self._poll = None
        if sock is not None:
            sock.close()

    def _carry_out(self, effect: Effect) -> bytes:
        """Perform one effect, and return the received bytes. Other effects return no bytes."""
        if isinstance(effect, Exchange):
            return self._exchange(effect)
        match effect:
            case Swap(discard):
                with self._send_lock:
                    self._swap(discard=discard)
            case Connect(host, within_s):
                self._close_active()
                if self._spare[0] is not None and self._process != os.getpid():
                    raise ConnectionError("the session belongs to the parent process")
                target = routed(Address(host.host, host.port))
                self._socket = create_connection(target.host, target.port, within_s)
                self._process = os.getpid()
                _set_options(self._socket)
            case StartTls(tls, within_s):
                self._start_tls(tls, within_s)
            case Send(data, within_s):
                self._send(data, within_s)
            case Receive(within_s):
                return self._receive(within_s)
            case Close(resets):
                self.close(resets=resets)
            case Pause(seconds):
                time.sleep(seconds)  # noqa: TID251 - the I/O layer uses real time.
        return b""

    def _exchange(self, exchange: Exchange) -> bytes:
        """Send and receive, or raise `Unsolicited` if the idle connection had data or had ended."""
        try:
            if self._unread or self._readable(0):
                raise Unsolicited(self._receive(0))
        except _NothingYet:
            pass  # It was a TLS record without data.
        except OSError as error:
            if isinstance(error, TimeoutError) and error.errno is None:
                raise
            raise Unsolicited(b"") from error
        self._send(exchange.data, exchange.within_s)
        return self._receive(exchange.within_s)

    def _send(self, data: bytes, within_s: float) -> None:
        with self._send_lock:
            _send_all(self._connected(), self._tls.encrypt(data) if self._tls else data, within_s)

    def _readable(self, within_s: float) -> Collection[int]:
        """Return the descriptors, of the active and the spare socket, that can be read in time."""
        active = self._connected()
        if self._poll is None:
            sockets = [each.fileno() for each in (active, self._spare[0]) if each]
            if not hasattr(select, "poll"):
                return select.select(sockets, [], [], within_s)[0]
            poll = select.poll()
            for each in sockets:
                poll.register(each, select.POLLIN)
            self._poll = poll
        return dict(self._poll.poll(within_s * 1000))

    def _start_tls(self, tls: Tls, within_s: float) -> None:
        with self._send_lock:
            self._tls = session = TlsSession(tls, is_server=False)
            data = b""
            while True:
                self._unread = session.decrypt(data)
                _send_all(self._connected(), session.output(), within_s)
                if session.is_established:
                    return
                if not (data := self._read(within_s)):
                    raise ConnectionResetError("closed during the TLS handshake")

    def _receive(self, within_s: float) -> bytes:
        if (session := self._tls) is None:
            return self._read(within_s)
        plain, self._unread = self._unread, b""
        while not plain and not session.is_closed and (data := self._read(within_s)):
            with self._send_lock:
                plain = session.decrypt(data)
        return plain

    def _read(self, within_s: float) -> bytes:
        """Read from the active socket. No bytes mean that the session has ended on either one."""
        while ready := self._readable(within_s):
            sock = self._connected()
            try:
                if sock.fileno() in ready:
                    return sock.recv(READ_BYTES)
                return self._read_last_message(within_s)
            except BlockingIOError:
                continue  # The kernel may report a socket as readable and then discard the data.
        raise _NothingYet("timed out")

    def _read_last_message(self, within_s: float) -> bytes:
        """Wait briefly for the server's last message after the spare socket became readable.

        A server that ends a session says so on both sockets, and the spare one was faster.
        """
        sock, spare = self._connected(), self._spare[0]
        if not within_s or spare is None or not spare.recv(1, socket.MSG_PEEK):
            return b""
        sock.settimeout(min(within_s, LAST_MESSAGE_S))
        try:
            return sock.recv(READ_BYTES)
        except TimeoutError:
            return b""
        finally:
            sock.settimeout(0)

    def _connected(self) -> socket.socket:
        if self._socket is None:
            raise ConnectionError("not connected")
        if self._process != os.getpid():
            self.close()  # Closes only this process's copy.
            raise ConnectionError("it belongs to the process that this one was forked from")
        return self._socket


def _within_s(effect: Effect) -> float:
    """The effect's time limit, before which its socket cannot time out."""
    match effect:
        case Connect(_, within_s) | StartTls(_, within_s) | Send(_, within_s) | Receive(within_s):
            return within_s
        case Exchange():
            return effect.within_s
        case Close() | Pause() | Swap():
            return math.inf


def _send_all(sock: socket.socket, data: bytes, within_s: float) -> None:
    """Send all of `data`. The socket gets a timeout only if that has to wait.

    A socket with a timeout would poll before every call.
    """
    try:
        sent = sock.send(data)
    except BlockingIOError:
        sent = 0
    if sent < len(data):
        sock.settimeout(within_s)
        try:
            sock.sendall(memoryview(data)[sent:])
        finally:
            sock.settimeout(0)


def _set_options(sock: socket.socket) -> None:
    sock.settimeout(0)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    set_keepalive(sock, keepalive_within(SILENT_S, limits_sending=True))
