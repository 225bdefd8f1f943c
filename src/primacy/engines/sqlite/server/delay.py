"""Finds how much of its log a delayed replica may apply, from the records' commit times."""

from primacy.replication.log import record
from primacy.replication.log.log import Log

READ_BYTES = 256 << 10


def last_committed_by(log: Log, wall_s: float, *, after: int) -> int:
    """Return the index before the first durable record after `after` that is newer than `wall_s`.

    This reads the log and blocks.
    """
    until = log.durable.index
    while after < until:
        for header, _ in record.decode(log.read(after, bytes_max=READ_BYTES, until=until)):
            if header.commit_time_us > wall_s * 1e6:
                return after
            after = header.index
    return after
