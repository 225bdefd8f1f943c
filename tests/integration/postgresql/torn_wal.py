"""Kills a PostgreSQL primary at the moment when its WAL ends at a chosen byte."""

import os
import signal
import time
from contextlib import suppress
from typing import NamedTuple

from primacy.runtime.activity import children

PAGE = 8192
SEGMENT = 1 << 20
ATTEMPTS_MAX = 60
FLUSHED_WITHIN_S = 1.0
MESSAGE_BYTES = 55
"""What a logical message of over 255 bytes with a prefix of one letter adds to its content."""


class Ending(NamedTuple):
    """Where the last complete record and the flushed WAL end, counted from a segment's end.

    A server flushes whole pages, or else up to a commit.
    """

    fork: int
    flushed: int


ENDINGS = {
    "commit-before-page-end": Ending(-PAGE - 8, -PAGE - 8),
    "commit-at-page-end": Ending(-PAGE, -PAGE),
    "commit-after-page-end": Ending(-PAGE + 32, -PAGE + 32),
    "commit-before-segment-end": Ending(-8, -8),
    "commit-at-segment-end": Ending(0, 0),
    "commit-after-segment-end": Ending(48, 48),
    "header-torn-at-page-end": Ending(-PAGE - 8, -PAGE),
    "small-torn-at-page-end": Ending(-PAGE - 200, -PAGE),
    "header-torn-at-segment-end": Ending(-8, 0),
    "small-torn-at-segment-end": Ending(-200, 0),
    "small-torn-after-segment-end": Ending(-200, PAGE),
    "last-page-torn": Ending(-PAGE, 0),
    "large-torn-before-segment-end": Ending(-200_000, -PAGE),
    "large-torn-at-segment-end": Ending(-200_000, 0),
    "whole-segment-torn": Ending(0, SEGMENT),
    "segments-torn-before-segment-end": Ending(-200_000, 3 * SEGMENT - PAGE),
    "segments-torn-at-segment-end": Ending(-200_000, 3 * SEGMENT),
    "segments-torn-after-segment-end": Ending(-200_000, 3 * SEGMENT + PAGE),
}


def lsn(connection, function):
    return int(connection.execute(f"SELECT {function}() - '0/0'").fetchone()[0])


def record_bytes(position):
    """Count the bytes before an LSN that are not page headers."""
    return position - 24 * -(-position // PAGE) - 16 * -(-position // SEGMENT)


def inserted(primary):
    return record_bytes(lsn(primary, "pg_current_wal_insert_lsn"))


def write_until(primary, end):
    """Write one record that ends after `end` bytes of records."""
    size = max(0, end - inserted(primary) - MESSAGE_BYTES)
    primary.execute("SELECT pg_logical_emit_message(true, 'p', repeat('x', %s))", [size])


def write_ending(primary, ending):
    """Return the segment's end, or None if another session's record has got in between."""
    with primary.transaction():
        write_until(primary, 0)
        before = inserted(primary)
    commit_bytes = inserted(primary) - before
    boundary = lsn(primary, "pg_current_wal_insert_lsn") - ending.fork + 2 * PAGE
    boundary += -boundary % SEGMENT
    write_until(primary, record_bytes(boundary + ending.fork) - commit_bytes)
    is_placed = inserted(primary) == record_bytes(boundary + ending.fork)
    primary.execute("BEGIN")
    if is_placed and ending.flushed > ending.fork:
        write_until(primary, record_bytes(boundary + ending.flushed) + 400)
    return boundary if is_placed else None


def signal_server(postmaster, number):
    for pid in (*children(postmaster), postmaster):
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def crash_at(ending, primary, standbys):
    """Kill the server once the standbys have exactly this ending, and return the fork's LSN.

    The arguments are superusers' connections in autocommit mode. The server also writes by itself,
    so it can take several segments to arrive there.
    """
    pid_file = primary.execute("SELECT pg_read_file('postmaster.pid')").fetchone()[0]
    postmaster = int(pid_file.split()[0])

    def received():
        return {lsn(each, "pg_last_wal_receive_lsn") for each in standbys}

    for _ in range(ATTEMPTS_MAX):
        if boundary := write_ending(primary, ending):
            deadline_s = time.monotonic() + FLUSHED_WITHIN_S
            while min(received()) < boundary + ending.flushed and time.monotonic() < deadline_s:
                time.sleep(0.005)
            signal_server(postmaster, signal.SIGSTOP)
            time.sleep(0.05)  # More WAL may be on its way.
            if received() == {boundary + ending.flushed}:
                signal_server(postmaster, signal.SIGKILL)
                primary.close()
                return boundary + ending.fork
            signal_server(postmaster, signal.SIGCONT)
        primary.execute("COMMIT")
    raise TimeoutError(f"the WAL never rested at {ending}")
