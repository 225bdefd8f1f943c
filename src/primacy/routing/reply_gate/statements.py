"""Holds the reply to a statement that replicas execute again, until its result has been checked.

The replicas of MariaDB and MySQL compute the result of a schema change themselves, and may get
another one. The binary log has every such statement, whatever its route, with the ID of the
connection that ran it. The server's greeting has the same ID, even if TLS follows. The router thus
needs to understand nothing else of a connection.

1. Each time a chunk has been read from the primary, read what is new in its binary log.
2. If the chunk's connection has logged a statement, keep the chunk, and ask the agent. It answers
   once enough replicas have the primary's result. Other connections go on.
3. Pass the chunk to the gate for commits (`gate.py`), if there is one.

The server logs a statement before it replies, so step 1 finds it. Even a greeting waits for step
1, so the log can be read from wherever it ends when an epoch begins.

MariaDB does not wait for replicas after a statement that fills a log file, and writes nothing to
its error log. This is therefore a doubt for step 3, until a transaction follows in the next file.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from weakref import WeakKeyDictionary, WeakValueDictionary

from primacy.clock import Clock
from primacy.engines.mariadb.accounts import ADMIN, login
from primacy.engines.mariadb.binlog.files import binary_logs
from primacy.engines.mariadb.binlog.tail import Cursor, LogTail
from primacy.engines.mariadb.connection import Connection, Session, Target, is_mariadb, rows
from primacy.engines.mariadb.settings import Layout
from primacy.errors import PrimacyError
from primacy.model import Epoch
from primacy.routing.moving.mysql.packets import ERROR, HEADER_BYTES, decode_greeting
from primacy.routing.pipe import PauseReason, Side
from primacy.routing.reply_gate.gate import FOLLOW_EVERY_S, RETRY_MAX_S, ReplyGate
from primacy.routing.reply_gate.mariadb_barrier import KILLED, UNLIMITED_S, MariaDbBarrier
from primacy.routing.reply_gate.witness import Witness
from primacy.runtime.features import FeatureGate, Level

INLINE_BYTES_MAX = 64 << 10
"""If the log has grown by more, a thread reads it."""
LOG_END_S = 1.0
"""How long the server gets to say where its log ends. Waiting commits can block the answer."""
RECHECK_EVERY_S = 5.0
"""How often a barrier makes sure that the server still logs kills."""

_Statements = dict[int, str]
"""The connections that have logged a statement, each with the name of the log file."""


class StatementGate:
    """The gate of one router process. It works while `run` is running."""

    exempts_readers = False
    """A read-only port can lead to the primary, where nothing keeps its clients from writing."""

    def __init__(
        self,
        layout: Layout,
        find_end: Callable[[], Awaitable[Cursor]],
        commits: ReplyGate | None,
        clock: Clock,
    ) -> None:
        self._layout = layout
        self._find_end = find_end
        self._commits = commits
        self._clock = clock
        self._features = FeatureGate(layout.root)
        self._epoch: Epoch | None = None
        self._tail = LogTail(layout.data, Cursor())
        self._must_reopen = True
        self._may_look = False
        """False while a thread has the log, or is about to get it."""
        self._servers: WeakValueDictionary[int, Side] = WeakValueDictionary()
        self._unchecked: WeakKeyDictionary[Side, int] = WeakKeyDictionary()
        """The connections whose next chunk waits for the agent, with their IDs."""
        self._files: WeakKeyDictionary[Side, str] = WeakKeyDictionary()
        """The log file that has a connection's last statement."""
        self._unsearched: list[tuple[Side, bytes]] = []
        """The chunks for which step 1 has to be done in a thread."""
        self._checks: dict[Side, asyncio.Task[None]] = {}
        self._search_wanted = asyncio.Event()
        self._tasks = asyncio.TaskGroup()
        self._read_error = ""

    @property
    def held_count(self) -> int:
        commits_count = self._commits.held_count if self._commits else 0
        return len(self._unsearched) + len(self._checks) + commits_count

    def problem(self) -> str:
        """Say why all replies are held, if that has lasted."""
        return self._read_error or (self._commits.problem() if self._commits else "")

    def set_epoch(self, epoch: Epoch | None) -> None:
        """Note the epoch in which this node is the primary. Earlier connections are over."""
        if self._commits is not None:
            self._commits.set_epoch(epoch)
        if epoch != self._epoch:
            self._epoch, self._must_reopen, self._may_look = epoch, True, False
            self._search_wanted.set()

    def admits(self, server: Side, data: bytes) -> bool:
        """Return whether a chunk that has just been read may pass. If not, deliver it later."""
        if not server.byte_count and data[HEADER_BYTES] != ERROR:
            self._servers[decode_greeting(data[HEADER_BYTES:]).connection_id] = server
        if self._look():
            return self._admits_searched(server, data)
        self._unsearched.append((server, data))
        self._search_wanted.set()
        server.hold(PauseReason.REPLY_GATE)
        return False

    async def after_barrier(self) -> None:
        if self._commits is not None:
            await self._commits.after_barrier()

    async def run(self) -> None:
        async with self._tasks:
            self._tasks.create_task(self._follow_log())
            if self._commits is not None:
                self._tasks.create_task(self._commits.run())
                self._tasks.create_task(self._recheck())

    def _look(self) -> bool:
        """Do step 1, unless it would take long."""
        unread_bytes = self._tail.unread_bytes() if self._may_look else None
        if unread_bytes is None or unread_bytes > INLINE_BYTES_MAX:
            return False
        if unread_bytes:
            found: _Statements = {}
            try:
                self._read(found)
            except OSError:
                return False
            finally:
                self._note(found)
        return True

    def _read(self, found: _Statements) -> None:
        for statement in self._tail.read():
            if statement.is_own:
                found[statement.connection_id] = self._tail.cursor.file

    def _note(self, found: _Statements) -> None:
        for connection_id, file in found.items():
            if (server := self._servers.get(connection_id)) is not None:
                self._files[server] = file
                if self._features.allows(Level.V10):
                    self._unchecked[server] = connection_id

    def _admits_searched(self, server: Side, data: bytes) -> bool:
        """Do steps 2 and 3."""
        file, cursor = self._files.get(server), self._tail.cursor
        if file is not None and server in self._unchecked:
            check = self._await_check(server, data, self._unchecked.pop(server))
            self._checks[server] = self._tasks.create_task(check)
            server.hold(PauseReason.REPLY_GATE)
            return False
        if self._commits is None:
            return True
        if file not in (None, cursor.file):
            self._commits.add_doubt()
            if cursor.gtid_event:
                del self._files[server]
        return self._commits.admits(server, data)

    def _continue(self, server: Side, data: bytes) -> None:
        """Deliver in a callback, so that an error in one session cannot stop the gate."""
        if server.is_open and self._admits_searched(server, data):
            asyncio.get_running_loop().call_soon(server.resume_with, data)

    async def _await_check(self, server: Side, data: bytes, connection_id: int) -> None:
        """Ask the agent until it answers. It may be restarting, and the check may take hours."""
        while not await self._is_checked(connection_id):
            await self._clock.sleep(RETRY_MAX_S)
        del self._checks[server]
        self._continue(server, data)

    async def _is_checked(self, connection_id: int) -> bool:
        with suppress(OSError):
            reader, writer = await asyncio.open_unix_connection(self._layout.checks_socket)
            with closing(writer):
                writer.write(connection_id.to_bytes(4, "little"))
                return bool(await reader.read(1))
        return False

    async def _follow_log(self) -> None:
        """Read the log for the chunks in `_unsearched`, and at intervals so as to keep up."""
        loop = asyncio.get_running_loop()
        while True:
            timer = loop.call_later(FOLLOW_EVERY_S, self._search_wanted.set)
            if self._epoch is None and not (self._checks or self._unsearched):
                timer.cancel()
            await self._search_wanted.wait()
            self._search_wanted.clear()
            timer.cancel()
            chunks = [each for each in self._unsearched if each[0].is_open]
            self._unsearched = []  # Later ones need a later search.
            if self._epoch is None and not chunks:
                self._tail.close()  # An open file would keep its space when it is purged.
            elif self._look() or await self._catch_up():
                for server, data in chunks:
                    self._continue(server, data)
            else:
                self._unsearched += chunks
            for server in [each for each in self._checks if not each.is_open]:
                self._checks.pop(server).cancel()

    async def _catch_up(self) -> bool:
        """Do step 1 in a thread. Return False if the log cannot be read."""
        must_reopen, self._must_reopen, self._may_look = self._must_reopen, False, False
        found: _Statements = {}
        try:
            if must_reopen:
                self._tail.close()
                self._tail = LogTail(self._layout.data, Cursor())
                self._tail.cursor = await self._find_end()
            await asyncio.to_thread(self._read, found)
        except OSError as error:
            self._read_error = f"it cannot read the binary log: {error}"
            return False
        finally:
            self._note(found)
        self._read_error, self._may_look = "", not self._must_reopen
        return True

    async def _recheck(self) -> None:
        while True:
            await self._clock.sleep(RECHECK_EVERY_S)
            if self._epoch is not None:
                await self.after_barrier()


def gate_of_node(
    layout: Layout, secret: bytes, clock: Clock, *, holds_commits: bool
) -> StatementGate:
    """Return the gate for this node's server. It connects only after the router has forked."""
    account = login(secret, ADMIN)
    target = Target(login=account, where=layout.socket, connect_s=LOG_END_S, read_s=UNLIMITED_S)

    async def find_end() -> Cursor:
        """Return the end of the log, or failing that the beginning of its last file."""
        session = Session("router", target)
        try:
            return await session.run(_read_log_end, within_s=LOG_END_S)
        except PrimacyError:
            files = await asyncio.to_thread(binary_logs, layout.data)
            return Cursor(files[-1].name if files else "")
        finally:
            session.reset()

    commits = None
    if holds_commits:
        barrier = MariaDbBarrier(target, layout.server_log)
        commits = ReplyGate(Witness(layout.server_log, [KILLED]), barrier.commit, clock)
    return StatementGate(layout, find_end, commits, clock)


def _read_log_end(connection: Connection) -> Cursor:
    statement = "SHOW MASTER STATUS" if is_mariadb(connection) else "SHOW BINARY LOG STATUS"
    (status,) = rows(connection, statement)
    return Cursor(str(status["File"]), offset=int(str(status["Position"])))
