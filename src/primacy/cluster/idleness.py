"""Decides when an agent may observe its database less often, to save CPU time.

A node is idle when, for a while, its decision and its database's health have not changed and its
log has grown only by heartbeats. An idle primary is observed after each heartbeat, and an idle
replica when its upstream's status arrives, so published positions stay current.

Two things do not slow down. A replica returns to the normal interval as soon as a heartbeat or its
upstream's status is overdue. And the settings that protect commits are read as often as before, on
the engines whose administrators can change them at any moment (`engines/safeguards.py`).
"""

from primacy.engines.api import Observation, PositionUnit

IDLE_AFTER_S = 3.0
HEARTBEATS_MAX = 2
"""If the log grows by more than this between two observations, clients are writing."""
HEARTBEAT_BYTES = 256
"""The size of a heartbeat in PostgreSQL's WAL, with room for the server's own periodic records."""

PRIMARY_EVERY_S = 0.55
REPLICA_EVERY_S = 1.2
"""The longest intervals between two observations of an idle primary and an idle replica."""
LEASE_MIN_S = 3.0
"""With a shorter lease, a node is never idle, since a hung database must be noticed quickly."""


class Idleness:
    def __init__(self, now_s: float) -> None:
        self.is_idle = False
        self.upstream_reported_at_s = now_s
        self._busy_at_s = now_s

    def interrupt(self, now_s: float) -> None:
        """End the idle state, for example because the planner has made a new decision."""
        self.is_idle = False
        self._busy_at_s = now_s

    def observe(
        self,
        before: Observation,
        after: Observation,
        now_s: float,
        unit: PositionUnit = "transactions",
    ) -> None:
        """Update `is_idle` from two consecutive observations of the database."""
        # At the normal interval, an observation can meet a heartbeat that is just committing.
        is_blocked = after.sending.waiting_commits and (
            self.is_idle or before.sending.waiting_commits
        )
        if _has_writes(before, after, unit) or is_blocked or _health(after) != _health(before):
            self._busy_at_s = now_s
        self.is_idle = now_s - self._busy_at_s >= IDLE_AFTER_S

    def interval_s(self, latest: Observation, now_s: float) -> float:
        """Return how long the next observation of an idle database may wait. It can be negative.

        A heartbeat's age is counted from the observation that first shows it. A replica that saw it
        late would therefore appear more current than it is.
        """
        if not latest.is_read_only:
            return PRIMARY_EVERY_S
        return REPLICA_EVERY_S - max(latest.heartbeat_age_s, now_s - self.upstream_reported_at_s)


def _has_writes(before: Observation, after: Observation, unit: PositionUnit) -> bool:
    """Whether the log has grown by more than heartbeats. A single small write may go unnoticed."""
    log_growth = after.received.sequence - before.applied.sequence
    if unit == "bytes":
        return log_growth > HEARTBEATS_MAX * HEARTBEAT_BYTES
    applied_count = after.applied.sequence - before.applied.sequence
    # This says nothing on a replica, which is often observed while it commits a heartbeat.
    has_other_record = applied_count > after.heartbeat - before.heartbeat
    return log_growth > HEARTBEATS_MAX or (has_other_record and not after.is_read_only)


def _health(after: Observation) -> tuple[object, ...]:
    """Return the fields whose change ends the idle state."""
    replication, sending = after.replication, after.sending
    as_replica = replication.is_receiving, replication.is_applying, replication.error
    as_source = sending.receivers, sending.unknown_replicas, sending.acknowledging_count
    return after.state, after.is_read_only, as_replica, as_source
