"""Stands between the suite's client and the router, and shows each statement to a listener first.

The files log in as root, so the tap answers each login itself and opens a session of its own.
"""

import socket
import struct
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import pymysql
from pymysql.constants import CLIENT, COMMAND
from pymysql.protocol import MysqlPacket

FLAGS = (
    CLIENT.LONG_PASSWORD
    | CLIENT.LONG_FLAG
    | CLIENT.CONNECT_WITH_DB
    | CLIENT.LOCAL_FILES
    | CLIENT.PROTOCOL_41
    | CLIENT.TRANSACTIONS
    | CLIENT.SECURE_CONNECTION
    | CLIENT.MULTI_STATEMENTS
    | CLIENT.MULTI_RESULTS
    | CLIENT.PLUGIN_AUTH
)
_GREETING = b"\x0a5.5.5-10.11.0-MariaDB\0%bmysql_native_password\0" % struct.pack(
    "<I8sxHBHHB10x13s", 1, b"s" * 8, FLAGS & 0xFFFF, 8, 2, FLAGS >> 16, 21, b"s" * 12
)
_OK = b"\0\0\0\2\0\0\0"
_LEFT_OUT = b"\xff" + struct.pack("<H", 1227) + b"#42000The runner has left this statement out"
_ERROR, _FILE_REQUEST = 0xFF, 0xFB
PACKET_BYTES_MAX = 0xFFFFFF
ENDS_WITHIN_S = 120.0


class Listener(Protocol):
    def log_in(self, user: str, database: str) -> pymysql.Connection: ...

    def before(self, sql: bytes) -> bytes | None:
        """Return the statement to send, or None to answer it with an error."""

    def failed(self, sql: bytes, code: int, message: str) -> None: ...

    def changed(self, row_count: int) -> None: ...


def _packet(payload: bytes, number: int) -> bytes:
    return len(payload).to_bytes(3, "little") + bytes([number]) + payload


def _read(file) -> tuple[bytes, int]:
    if len(head := file.read(4)) < 4:
        raise ConnectionError("the client has left")
    return file.read(int.from_bytes(head[:3], "little")), head[3]


class Session:
    def __init__(self, client: socket.socket, listener: Listener) -> None:
        self._client, self._listener = client, listener
        self._server: socket.socket | None = None
        self._sql = b""
        self._is_uploading = False
        self.asked_s: float | None = None
        """When the statement was sent whose answer has not begun."""
        self.crash: Exception | None = None

    def serve(self) -> None:
        try:
            with (
                suppress(OSError, pymysql.Error),
                self._client,
                self._client.makefile("rb") as file,
            ):
                connection = self._log_in(file)
                self._server = connection._sock  # noqa: SLF001 - the driver only logs in.
                self._server.settimeout(None)
                threading.Thread(target=self._pass_answers, daemon=True).start()
                try:
                    self._pass_requests(file)
                finally:
                    self.cut()
        except Exception as error:  # noqa: BLE001 - the main thread raises it.
            self.crash = error
        self.asked_s = None

    def _log_in(self, file) -> pymysql.Connection:
        self._client.sendall(_packet(_GREETING, 0))
        login, number = _read(file)
        user, rest = login[32:].split(b"\0", 1)
        has_database = login[0] & CLIENT.CONNECT_WITH_DB
        database = rest[1 + rest[0] :].split(b"\0")[0] if has_database else b""
        connection = self._listener.log_in(user.decode("latin1"), database.decode("latin1"))
        self._client.sendall(_packet(_OK, number + 1))
        return connection

    def _pass_requests(self, file) -> None:
        while True:
            payload, number = _read(file)
            if self._is_uploading:
                self._is_uploading = bool(payload)
            elif len(payload) == PACKET_BYTES_MAX:
                return
            elif payload[0] in (COMMAND.COM_QUERY, COMMAND.COM_STMT_PREPARE):
                sql = self._listener.before(payload[1:])
                if sql is None:
                    self._client.sendall(_packet(_LEFT_OUT, 1))
                    continue
                payload, self._sql, self.asked_s = payload[:1] + sql, sql, time.monotonic()
            self._server.sendall(_packet(payload, number))

    def _pass_answers(self) -> None:
        with suppress(OSError):
            while head := self._server.recv(1 << 16):
                while self.asked_s is not None and len(head) < 5 and (more := self._server.recv(9)):
                    head += more
                if self.asked_s is not None and len(head) >= 5:
                    self._note_answer(head[4 : 4 + int.from_bytes(head[:3], "little")])
                self._client.sendall(head)
        self.cut()

    def _note_answer(self, payload: bytes) -> None:
        self.asked_s = None
        self._is_uploading = payload[0] == _FILE_REQUEST
        if payload[0] == _ERROR:
            code = int.from_bytes(payload[1:3], "little")
            self._listener.failed(self._sql, code, payload[9:].decode(errors="replace"))
        elif payload[0] == 0 and len(payload) >= len(_OK):
            count = MysqlPacket(payload[1:], "utf8").read_length_encoded_integer()
            self._listener.changed(count or 0)

    def cut(self) -> None:
        for each in filter(None, (self._client, self._server)):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


class Tap:
    def __init__(self, path: Path, listener: Listener) -> None:
        self._listener = listener
        self._socket = socket.create_server(str(path), family=socket.AF_UNIX)
        self._sessions: list[tuple[Session, threading.Thread]] = []
        self._accepting = threading.Thread(target=self._accept, daemon=True)
        self._accepting.start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                session = Session(self._socket.accept()[0], self._listener)
                thread = threading.Thread(target=session.serve, daemon=True)
                thread.start()
                self._sessions.append((session, thread))

    def longest_wait_s(self) -> float:
        now_s = time.monotonic()
        return max((now_s - (each.asked_s or now_s) for each, _ in self._sessions), default=0.0)

    def close(self) -> None:
        self._socket.shutdown(socket.SHUT_RDWR)
        self._accepting.join()
        self._socket.close()
        for session, _ in self._sessions:
            session.cut()
        for session, thread in self._sessions:
            thread.join(ENDS_WITHIN_S)
            if session.crash is not None:
                raise session.crash
