"""The primary role: promotion, opening and closing for writes, and synchronous replication.

PostgreSQL has no read-only switch that clients cannot override. A closed primary instead refuses
client logins, has no client sessions, and has no standby that could acknowledge a commit. Only a
new one that keeps waiting for a replica admits readers, since it may be the last node that is left.

Backends learn from the checkpointer whether commits must wait, and it may process a reload late.
Standbys therefore always have a non-empty `synchronous_standby_names`. When an open primary goes
from `acks = 0` to more, the agent holds all commits until it has seen one wait, and only then names
the real standbys.

`server.role` is the server's stored configuration, which `server.configure` changes. A `Sample` is
one reading of the server, in which `waiting` lists the commits that wait for standbys. A *marker*
is a small commit of the agent's own, whose LSN standbys can then be asked to reach.
"""

import asyncio
import signal
from collections.abc import Collection
from contextlib import suppress

import psycopg

from primacy.engines.postgresql import catalog, sequences, slots, unlogged
from primacy.engines.postgresql.config_file import write_owned
from primacy.engines.postgresql.connection import QUERY_S, peer_pool
from primacy.engines.postgresql.failover_slots import read_awaited_slots
from primacy.engines.postgresql.sample import Sample
from primacy.engines.postgresql.server import (
    POLL_FIRST_S,
    PROMOTING_NAME,
    SET_ASIDE_SHOWN_S,
    Server,
)
from primacy.engines.postgresql.settings import AGENT_ROLE, DATABASES, node_role
from primacy.engines.postgresql.single_user import restore_access
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.model import Epoch, NodeId
from primacy.runtime.tasks import background
from primacy.runtime.threads import to_its_end

PROMOTE_S = 120.0
CLOSE_S = 2.0
"""How long waiting commits may delay a switchover before it is refused."""
DATABASES_AT_ONCE = 4
"""The number of databases in which a promotion advances sequences at the same time."""

_SESSIONS = f"{catalog.CLIENTS} AND backend_type IN ('client backend', 'walsender')"
_WRITERS = (
    f"{catalog.CLIENTS} AND (backend_xid IS NOT NULL OR backend_type ~"
    " '^(client backend|autovacuum worker|walsender|logical replication .*worker)$')"
)
"""A condition for the processes that could write.

An extension's idle worker is left alone, because it might not be started again.
"""
_REOPENED = "primacy.opened_for_sequences"
_DATABASES = f"""
SELECT json_agg(json_build_array(oid::int8, datname, quote_ident(datname),
  NOT datallowconn OR EXISTS (SELECT FROM pg_db_role_setting
  WHERE setdatabase = pg_database.oid AND setrole = 0 AND '{_REOPENED}=on' = ANY(setconfig))))
{sequences.DATABASES} AND oid = ANY(%s::oid[])
"""
"""Selects the databases with the given OIDs, each with whether it is to allow no connections."""
_ALLOW = f"ALTER DATABASE {{0}} ALLOW_CONNECTIONS true; ALTER DATABASE {{0}} SET {_REOPENED} = 'on'"
_FORBID = f"ALTER DATABASE {{0}} ALLOW_CONNECTIONS false; ALTER DATABASE {{0}} RESET {_REOPENED}"
_TRANSIENT_STATES = ("08", "40", "53", "55006", "55P03", "57", "58")
"""SQLSTATEs of lost connections, conflicts, lack of resources, locks, timeouts and I/O errors."""


def _is_transient(error: psycopg.Error) -> bool:
    """Whether the statement may succeed later, without a change to the objects that it uses."""
    return error.sqlstate is None or error.sqlstate.startswith(_TRANSIENT_STATES)


class Primary:
    """The operations of a node that holds the lease."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._sql = server.sql
        self._settings = server.settings
        self._is_closing = False
        self._heartbeat_lock = asyncio.Lock()
        self._pacing_lock = asyncio.Lock()
        """Without it, an older choice of slots or clients could replace a newer one."""
        self._unopened_epoch = 0
        """The epoch that `admit_readers` has last found waiting to open."""
        self.heartbeat = 0
        """The LSN of the last heartbeat."""

    async def promote(self, epoch: Epoch) -> None:
        """Promote a detached, fully replayed standby to the epoch's timeline, closed for writes."""
        server = self._server
        await server.configure(is_primary=True, epoch=epoch)
        # If the standby accepts connections, end its sessions and create the other nodes' slots.
        if not server.lacks_sql:
            # A replayed lock on a catalog can block these, and only the promotion releases it.
            with suppress(Unavailable):
                await self._disconnect(_SESSIONS)
                await slots.create_slots(self._sql, sorted(self._settings.slots_for("")))
        await to_its_end(server.wal.prepare_timeline, epoch)
        (server.layout.run / PROMOTING_NAME).touch()
        await self.until_promoted()

    @property
    def is_promoting(self) -> bool:
        """Whether this server has been asked to promote, possibly by a previous agent."""
        return (self._server.layout.run / PROMOTING_NAME).exists()

    async def until_promoted(self) -> None:
        """Trigger the promotion and wait for it. It is safe to repeat.

        If the promoted server refuses all of the agent's logins, it is stopped and repaired, and
        `Conflict` is raised.
        """
        server = self._server
        write_owned(server.layout.pgdata / "promote", "", self._settings.owner)
        server.signal(signal.SIGUSR1)

        def is_promoted(sample: Sample) -> bool:
            return not sample.in_recovery or (server.is_locked_out and server.wal.is_in_production)

        if (await server.until(is_promoted, "finish promotion", PROMOTE_S)).in_recovery:
            await server.stop()
            await restore_access(self._settings, server.layout.pgdata, is_new=False)
            server.notices.add(
                "the server refused the agent's logins, and was repaired in single-user mode",
                f"Nothing is needed. Leave the role {AGENT_ROLE} and the database postgres alone.",
            )
            raise Conflict("the server was stopped for a repair", hint="An election follows.")
        await self._disconnect(_SESSIONS)

    async def reset_blank_sequences(self) -> None:
        """Repair the unlogged sequences that the promotion has left unusable, before it opens."""
        server = self._server
        if server.role.is_open:
            return
        if paths := await asyncio.to_thread(unlogged.blank_sequences, server.layout.pgdata):
            await self._sql.value("CHECKPOINT", within_s=None)
            for path in paths:
                with suppress(FileNotFoundError):  # A checkpoint removes dropped relations.
                    await to_its_end(unlogged.reset_again, path)

    async def advance_sequences(self) -> None:
        """Skip the values that an earlier primary may have given out without logging them.

        Call this before the primary opens. What a user has locked or closed does not delay that.
        """
        server = self._server
        if server.role.is_open:
            return
        found = await asyncio.to_thread(sequences.find, server.layout.pgdata, *server.primary_pages)
        if not found:
            return
        unchecked: set[str] = set()
        try:
            pending = await self._sql.value(_DATABASES, list(found)) or []
        except Unavailable:
            pending, unchecked = [], {f"(OID {oid})" for oid in found}

        async def visit_pending() -> None:
            while pending:
                oid, name, quoted, is_closed = pending.pop()
                if not await self._advance_in(name, found[oid], quoted if is_closed else ""):
                    unchecked.add(name)

        async with asyncio.TaskGroup() as tasks:
            for _ in range(DATABASES_AT_ONCE):
                tasks.create_task(visit_pending())
        if unchecked:
            await server.sample()  # If the server itself has failed, so has the promotion.
            server.notices.add(
                sequences.warning(unchecked), sequences.REMEDY, for_s=SET_ASIDE_SHOWN_S
            )

    async def _advance_in(self, database: str, files: list[int], closed: str) -> bool:
        """Return whether the sequences among `files` could be advanced.

        `closed` is the quoted name if the database allows no connections. It is closed again before
        its sequences change, since the next promotion visits it only while they are behind.
        """
        with suppress(Unavailable), peer_pool(self._settings, self._settings.node, database) as sql:
            if closed:
                try:
                    await self._sql.value(_ALLOW.format(closed))
                    await sql.value("SELECT 1")  # The pool keeps this connection.
                finally:
                    await self._sql.value(_FORBID.format(closed))
            for each in sequences.statements(files):
                await sql.value(each)
            return True
        return False

    async def set_acks(self, acks: int, *, may_release: bool) -> None:
        """Set the number of standbys that a commit waits for.

        Raises `Conflict` if lowering it would release waiting commits, unless `may_release` is set.
        """
        server = self._server
        most = len(self._settings.others)
        if not 0 <= acks <= most:
            raise Rejected(f"acks = {acks} is out of range", hint=f"Use 0 to {most}.")
        sample = await server.sample()
        if acks < sample.role.acks and sample.waiting and not may_release:
            raise Conflict(
                "lowering acks would release waiting commits", hint="Record the change first."
            )
        try:
            if sample.role.is_open and acks and not sample.role.acks:
                await self._hold_commits()
        except BaseException:
            await server.configure(holds_commits=False)
            raise
        await server.configure(acks=acks, holds_commits=False)
        if sample.role.is_open:
            await self.pace_consumers()
            await self.write_marker()  # Waiting commits are reconsidered at the next reply.

    async def _hold_commits(self) -> None:
        """Return once a commit has been seen to wait.

        Backends learn that replication is synchronous from the checkpointer, which may process a
        reload much later than they do.
        """
        server = self._server
        await server.configure(holds_commits=True)
        statement = f"{catalog.MARKER}, set_config('synchronous_commit', 'on', true)"

        async def commit_repeatedly() -> None:
            while True:
                with suppress(Unavailable):
                    await self._sql.value(statement)
                await server.clock.sleep(POLL_FIRST_S)

        async with background(server.events, commit_repeatedly()):
            await server.until(lambda sample: sample.waiting, "enable synchronous replication")
        await self._disconnect("query = %s AND wait_event = 'SyncRep'", statement)

    async def open(self) -> None:
        """Admit clients, and name the standbys whose acknowledgements count."""
        if (await self._server.sample()).in_recovery:
            raise Conflict("the server is a standby", hint="Begin an epoch first.")
        async with self._pacing_lock:
            awaited = await read_awaited_slots(self._server)
            await self._server.configure(
                is_open=True, has_opened=True, admits_readers=False, slots=awaited
            )

    async def admit_readers(self) -> None:
        """Admit read-only sessions if two calls in a row find a promoted server still closed.

        An ordinary failover opens before that, and so is not delayed by a further reload.
        """
        server = self._server
        async with self._pacing_lock:
            role, notes = server.role, server.seals.notes
            is_promoted = role.is_primary and notes.led_epoch == role.epoch and notes.led_from
            if not is_promoted or role.has_opened or role.is_open or role.admits_readers:
                return
            if self._unopened_epoch == role.epoch:
                await server.configure(admits_readers=True)
            self._unopened_epoch = role.epoch

    async def pace_consumers(self) -> None:
        """Update the list of standbys that must have a change before logical consumers get it."""
        server = self._server
        if not server.role.is_open:
            return
        async with self._pacing_lock:
            if (awaited := await read_awaited_slots(server)) != server.role.slots:
                await server.configure(slots=awaited)

    async def close(self) -> int:
        """End all client sessions and return the LSN that covers every acknowledged commit."""
        server = self._server
        self._is_closing = True
        try:
            sample = await server.sample()
            if sample.role.is_open:
                waiting = set(sample.waiting)
                await server.until(
                    lambda now: (
                        waiting.isdisjoint(now.waiting) and not self._heartbeat_lock.locked()
                    ),
                    "finish the commits that wait for standbys",
                    CLOSE_S,
                )
            await server.configure(is_open=False, has_opened=True, admits_readers=False)
            await self._disconnect(_WRITERS)
            # Commits with synchronous_commit = off may not have been flushed yet.
            await self._sql.value(
                f"{catalog.MARKER} WHERE pg_current_wal_insert_lsn() > pg_current_wal_flush_lsn()"
            )
            return (await server.sample()).flushed
        finally:
            self._is_closing = False

    async def write_marker(self) -> int:
        """Commit a marker, and return its LSN."""
        self._server.require_running()
        return int(await self._sql.value(catalog.MARKER))

    async def beat(self) -> None:
        """Commit a heartbeat, which waits for standbys.

        If the heartbeat table is unusable, the commit is made without it.
        """
        async with self._heartbeat_lock:
            role = self._server.role
            if self._is_closing or not role.is_open:
                raise Conflict("the server is closed for writes", hint="Wait until it opens.")
            level = "remote_apply" if role.ack_on == "applied" else "on"
            has_table = self._server.has_heartbeat_table and self._sql.database == DATABASES[0]
            try:
                lsn = await self._beat(level, has_table=has_table)
                self._server.heartbeat_error = "" if has_table else self._server.heartbeat_error
            except Unavailable as error:
                if not has_table or self._is_closing:
                    raise
                self._server.has_heartbeat_table = False  # Until upkeep has looked at it.
                lsn = await self._beat(level, has_table=False)
                # The table is to blame only now that a commit without it has succeeded.
                cause = error.__cause__
                if isinstance(cause, psycopg.Error) and not _is_transient(cause):
                    self._server.heartbeat_error = cause.diag.message_primary or error.what
            self.heartbeat = lsn

    async def _beat(self, level: str, *, has_table: bool) -> int:
        statement = catalog.heartbeat(level, has_table=has_table)
        return int(await self._sql.value(statement, within_s=None))

    async def exclude(self, node: NodeId) -> None:
        """Refuse a node's logins and end its WAL senders, so that it cannot acknowledge."""
        await self._server.configure(excluded=self._server.role.excluded | {node})
        await self._disconnect(
            "backend_type = 'walsender' AND (usesysid = to_regrole(%s)"
            " OR split_part(application_name, ':', 1) = %s)",
            node_role(node),
            node,
        )
        await self.pace_consumers()  # It may return as a standby outside the sync set.

    async def lock_out(self, roles: Collection[str]) -> frozenset[str]:
        """Refuse these roles' logins and end their WAL senders. Returns the same roles."""
        await self._server.configure(locked_roles=self._server.role.locked_roles | set(roles))
        await self._disconnect(
            "backend_type = 'walsender' AND pg_get_userbyid(usesysid) = ANY(%s)", list(roles)
        )
        return frozenset(roles)

    async def _disconnect(self, condition: str, *values: object) -> None:
        """Terminate the sessions that match an SQL condition, and wait until they are gone."""
        clock = self._server.clock
        deadline_s = clock.now_s() + QUERY_S
        while count := await catalog.disconnect(self._sql, condition, *values):
            if clock.now_s() > deadline_s:
                raise Unavailable(f"{count} session(s) did not end", hint="Check pg_stat_activity.")
            await clock.sleep(POLL_FIRST_S)
