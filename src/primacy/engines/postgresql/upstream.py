"""What a standby's agent reads from the server that the standby streams from."""

import msgspec

from primacy.engines.postgresql.connection import Pool
from primacy.engines.postgresql.sample import Stream
from primacy.engines.postgresql.timelines import History, segment_name
from primacy.model import NodeId

SOURCE_SILENT_S = 20.0
"""How long a copy or a rewind waits for a source that has stopped serving it."""

# A standby's application name is its node's name, or `NODE:ack:EPOCH`.
_STREAM = """
SELECT json_build_object('name', application_name, 'flushed', flush_lsn - '0/0',
  'replayed', replay_lsn - '0/0')::text
FROM pg_stat_get_activity(NULL) JOIN pg_stat_get_wal_senders() s USING (pid)
WHERE pg_get_userbyid(usesysid) = %s AND split_part(application_name, ':', 1) = %s
  AND s.state <> 'startup' AND flush_lsn IS NOT NULL AND replay_lsn IS NOT NULL
ORDER BY backend_start DESC LIMIT 1
"""
# Builds an `UpstreamState`. Empty history files only stand for skipped timelines. A segment's name
# begins with eight digits for its timeline, which `oldest` leaves out.
_UPSTREAM = """
WITH newest AS (
  SELECT coalesce(max(name COLLATE "C"), '00000001.history') AS name FROM pg_ls_waldir()
  WHERE name ~ '^[0-9A-F]{8}.history$' AND size > 0)
SELECT json_build_object(
  'system', (SELECT system_identifier::text FROM pg_control_system()),
  'segment_bytes', (SELECT bytes_per_wal_segment FROM pg_control_init()),
  'in_recovery', pg_is_in_recovery(),
  'history_name', newest.name,
  'history_text', coalesce(pg_read_file('pg_wal/' || newest.name, 0, 16777216, true), ''),
  'oldest', (SELECT min(substr(name, 9) COLLATE "C") FROM pg_ls_dir('pg_wal') name
             WHERE name ~ '^[0-9A-F]{24}$'))::text
FROM newest
"""


class UpstreamState(msgspec.Struct, frozen=True):
    """An upstream's system identifier, its newest timeline's history file and its oldest WAL."""

    system: str
    segment_bytes: int
    in_recovery: bool
    history_name: str
    history_text: str
    oldest: str
    """The name of its oldest segment, without the timeline."""

    @property
    def history(self) -> History:
        return History.parse(int(self.history_name[:8], 16), self.history_text)

    def has_removed(self, lsn: int) -> bool:
        """Whether the segment of `lsn` is older than the upstream's oldest, on any timeline."""
        return segment_name(0, lsn, self.segment_bytes)[8:] < self.oldest


async def read_upstream(sql: Pool) -> UpstreamState:
    text = await sql.value(_UPSTREAM)
    return msgspec.json.decode(text, type=UpstreamState)


async def read_stream(sql: Pool, node: NodeId, role: str) -> Stream | None:
    """Return what `node` has last reported on its connection as `role`, if it is streaming."""
    text = await sql.value(_STREAM, role, node)
    return msgspec.json.decode(text, type=Stream) if text else None
