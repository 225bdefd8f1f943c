"""The query that reads a server's replication state, and its result.

It calls only functions, so that no lock on a table or view can block it.

Subtracting '0/0' turns an LSN into a number. The setting `primacy.role` holds the `Role` that the
server has loaded from its configuration file.
"""

import msgspec

from primacy.engines.postgresql.config_file import Role

QUERY = """
WITH activity AS MATERIALIZED (SELECT * FROM pg_stat_get_activity(NULL))
SELECT json_strip_nulls(json_build_object(
  'role', current_setting('primacy.role')::json,
  'version', current_setting('server_version'),
  'in_recovery', pg_is_in_recovery(),
  'delay_s', extract(epoch FROM current_setting('recovery_min_apply_delay')::interval)::int,
  'replayed', pg_last_wal_replay_lsn() - '0/0',
  'flushed', CASE WHEN pg_is_in_recovery() THEN pg_last_wal_receive_lsn()
             ELSE pg_current_wal_flush_lsn() END - '0/0',
  'is_privileged', pg_has_role(3375::oid, 'USAGE'),  -- pg_read_all_stats
  'startup', (SELECT json_build_object('pid', pid, 'wait', wait_event, 'is_blocked',
                wait_event_type = 'Lock' OR wait_event ^@ 'RecoveryConflict'
                OR wait_event IN ('BufferPin', 'BufferCleanup'))  -- Version 19 has the second.
              FROM activity WHERE backend_type = 'startup'),
  'receiver', (SELECT json_build_object('pid', pid, 'status', status, 'conninfo', conninfo,
                 'upstream_end', latest_end_lsn - '0/0') FROM pg_stat_get_wal_receiver()
               WHERE pid IS NOT NULL),
  'senders', (SELECT json_agg(json_build_object(
                'pid', pid, 'user', pg_get_userbyid(usesysid), 'name', application_name,
                'is_caught_up', s.state = 'streaming'))
              FROM activity JOIN pg_stat_get_wal_senders() s USING (pid)
              WHERE s.state IN ('catchup', 'streaming')),
  'waiting', (SELECT json_agg(concat(pid, ' ', backend_xid, ' ', query_start) ORDER BY query_start)
              FROM activity WHERE wait_event = 'SyncRep'),
  'is_syncing', EXISTS (SELECT FROM activity WHERE lower(wait_event) IN ('walsync', 'walwrite'))
))::text
"""


class Startup(msgspec.Struct, frozen=True):
    """The process that replays WAL."""

    pid: int = 0
    wait: str = ""
    """Its wait event, if any."""
    is_blocked: bool = False
    """Replay waits for a query to finish."""

    @property
    def is_out_of_wal(self) -> bool:
        """Whether it has found no more WAL, and sleeps before it looks at the files again."""
        return self.wait == "RecoveryRetrieveRetryInterval"


class Receiver(msgspec.Struct, frozen=True):
    """A standby's WAL receiver, as in `pg_stat_wal_receiver`."""

    pid: int
    status: str = ""
    conninfo: str = ""
    upstream_end: int = 0


class Sender(msgspec.Struct, frozen=True):
    """A WAL sender, with the role and the application name of its standby."""

    pid: int
    user: str = ""
    name: str = ""
    is_caught_up: bool = False


class Stream(msgspec.Struct, frozen=True):
    """A standby's application name and positions, as it has reported them to its upstream."""

    name: str
    flushed: int
    replayed: int


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """A server's state at one moment. LSNs are 0 where the server reports none."""

    role: Role
    version: str = ""
    in_recovery: bool = True
    delay_s: int = 0
    replayed: int = 0
    flushed: int = 0
    """The end of durable WAL, which may be in the middle of a record."""
    is_privileged: bool = True
    """False if the session's role has lost its rights, and with them its view of other sessions."""
    startup: Startup = Startup()
    receiver: Receiver | None = None
    senders: tuple[Sender, ...] = ()
    waiting: tuple[str, ...] = ()
    """An identifier for each commit that waits for standbys, oldest first."""
    is_syncing: bool = False
    """Some process is waiting for WAL to reach the disk."""

    @property
    def is_streaming(self) -> bool:
        return self.receiver is not None and self.receiver.status == "streaming"

    @property
    def is_acknowledging(self) -> bool:
        """Whether the receiver's application name is `NODE:ack:EPOCH`, for which commits wait."""
        return self.receiver is not None and ":ack:" in self.receiver.conninfo
