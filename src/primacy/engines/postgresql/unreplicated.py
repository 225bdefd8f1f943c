"""Finds the commits that are visible on the primary although its standbys have fallen behind.

A commit with `synchronous_commit = off` is confirmed at once. A single server can lose the last
0.6 s of those. A primary without standbys would confirm them for hours, and a failover would lose
them all. A session can choose that setting in many ways, so this module looks at their effect.

1. Read how far the WAL is flushed, and how far enough standbys have acknowledged it.
2. If they have all that was flushed at the previous reading, there is nothing more to do.
3. Otherwise list the commit records that they lack.
4. A commit that waits for standbys is still running. One that has ended did not wait.
5. If such a commit has changed rows, ask the router's reply gate for a barrier. It then holds all
   replies until the standbys have caught up.

This takes two readings and the WAL writer's delay, which is about 0.6 s. The WAL does not show
why a commit has not waited, so `synchronous_commit = local` is treated in the same way. So is an
interrupted commit whose warning a superuser has kept out of the log.

Step 5 passes over autovacuum's commits, primacy's markers and writes to unlogged tables. They never
wait, and would otherwise stop all reads in every outage.
"""

import re

import msgspec

from primacy.engines.postgresql.log_checks import request_barrier
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import NODE_PREFIX

LOOK_EVERY_S = 0.2
EXAMINED_MAX = 8
BACKLOG_MAX = 100
"""Each commit takes a run of pg_waldump, so a look examines only `EXAMINED_MAX` of them. If more
than `BACKLOG_MAX` are left, they are assumed to have changed rows."""
RECORDS_MAX = 10_000
"""A transaction with so many records is assumed to have changed rows too."""
OVERLAP_BYTES = 8192
"""A flush can end inside a record, so each listing begins this much before the last one's end."""

# A slot tells what a standby had acknowledged before it disconnected.
_POSITIONS = f"""
pg_current_wal_insert_lsn() - '0/0', pg_current_wal_flush_lsn() - '0/0', ARRAY(
  SELECT greatest(flush_lsn, restart_lsn, '0/0') - '0/0'
  FROM pg_get_replication_slots() FULL JOIN pg_stat_get_wal_senders() ON pid = active_pid
  WHERE sync_priority > 0 OR pid IS NULL AND starts_with(slot_name, '{NODE_PREFIX}'))
"""
# The transactions are read first. One that has ended by then, after waiting for standbys, is thus
# covered by the positions.
_READING = f"""
SELECT json_build_array(ARRAY(
  SELECT backend_xid::text::int8 FROM pg_stat_get_activity(NULL)
  WHERE backend_xid IS NOT NULL AND backend_type <> 'autovacuum worker'
  UNION ALL SELECT transaction::text::int8 FROM pg_prepared_xact()), {_POSITIONS})::text
"""
_COMMIT = re.compile(
    r"tx: +(\d+), lsn: (\w+)/(\w+), prev \S+ desc: COMMIT(?:_PREPARED (\d+):)? .*?(subxacts|$)"
)
# ANALYZE and VACUUM change `pg_class` in place, and otherwise only the catalogs of statistics.
_ROW_CHANGE = re.compile(
    r"rmgr: Heap.* desc: (MULTI_INSERT|INSERT|DELETE|UPDATE|HOT_UPDATE|TRUNCATE)"
    r"(?!.*rel \d+/\d+/(2619|2840|3429|3430) )"
)


class _Reading(msgspec.Struct, frozen=True, array_like=True):
    running: frozenset[int]
    """The IDs of the transactions that have not ended, other than those of autovacuum."""
    inserted: int
    flushed: int
    standbys: tuple[int, ...]
    """The LSN that each synchronous standby has acknowledged."""


class UnreplicatedCommits:
    """The engine calls `look` every `LOOK_EVERY_S`."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._begin(0)

    def _begin(self, epoch: int) -> None:
        self._epoch = epoch
        self._flushed = self._acknowledged = 0
        self._listed = self._last_commit = 0
        """How far the WAL has been searched for commits, and the LSN of the last one found."""
        self._commits: dict[int, int] = {}
        """The LSN of each listed commit that is not acknowledged or examined yet, by its ID."""
        self._running = frozenset[int]()
        self._unexaminable: dict[int, int] = {}
        """The transactions that may have changed rows before `_acknowledged`, or under other IDs.

        Each has an LSN that its commit record cannot exceed, once it has ended.
        """

    async def look(self) -> None:
        server, role = self._server, self._server.role
        is_synchronous = role.is_open and role.acks and not role.holds_commits
        if not (server.settings.has_reply_gate and is_synchronous):
            return
        if role.epoch != self._epoch:
            self._begin(role.epoch)
        flushed_before = self._flushed
        reading = await self._read(role.acks)
        if self._acknowledged >= flushed_before:
            return
        if reading.flushed > self._listed:
            await self._list_commits(reading.flushed)
            reading = await self._read(role.acks)
        ended = [xid for xid in self._commits if xid not in reading.running]
        if len(ended) > BACKLOG_MAX or await self._have_changed_rows(ended[:EXAMINED_MAX]):
            await request_barrier(
                server, f"transactions such as {ended[0]} have not waited for them"
            )
        else:
            del ended[EXAMINED_MAX:]
        for xid in ended:
            del self._commits[xid]

    async def _read(self, acks: int) -> _Reading:
        """Take a reading, and forget the commits that `acks` standbys have."""
        reading = msgspec.json.decode(await self._server.sql.value(_READING), type=_Reading)
        self._flushed = reading.flushed
        acknowledged = sorted([*reading.standbys, *[0] * acks])[-acks]
        for xid in self._running & self._unexaminable.keys():
            self._unexaminable[xid] = reading.inserted
        self._running = reading.running
        if acknowledged > self._acknowledged:
            self._acknowledged = acknowledged
            self._commits = {xid: at for xid, at in self._commits.items() if at >= acknowledged}
            kept = {xid: at for xid, at in self._unexaminable.items() if at > acknowledged}
            self._unexaminable = kept | dict.fromkeys(reading.running, reading.inserted)
        return reading

    async def _list_commits(self, flushed: int) -> None:
        lines = await self._dump(self._listed - OVERLAP_BYTES, "--rmgr=Transaction")
        seen_until, self._listed = self._last_commit, flushed
        for found in filter(None, map(_COMMIT.search, lines)):
            own_xid, high, low, prepared_xid, has_subtransactions = found.groups()
            xid, lsn = int(prepared_xid or own_xid), int(high, 16) << 32 | int(low, 16)
            if lsn <= seen_until:
                continue
            self._commits[xid] = self._last_commit = lsn
            if has_subtransactions:
                self._unexaminable[xid] = lsn + 1

    async def _have_changed_rows(self, xids: list[int]) -> bool:
        for xid in xids:
            if xid in self._unexaminable:
                return True
            filters = (f"--xid={xid}", "--rmgr=Heap", "--rmgr=Heap2", f"--limit={RECORDS_MAX}")
            lines = await self._dump(0, *filters)
            if len(lines) >= RECORDS_MAX or any(map(_ROW_CHANGE.match, lines)):
                return True
        return False

    async def _dump(self, start: int, *filters: str) -> list[str]:
        """Return the lines of pg_waldump for the unacknowledged WAL from `start` onward."""
        wal, lines = self._server.wal, list[str]()
        timeline, timeline_start = wal.history().starts[-1]
        start = max(start, self._acknowledged, timeline_start)
        await wal.dump(timeline, start, wal.segment_bytes, *filters, on_line=lines.append)
        return lines
