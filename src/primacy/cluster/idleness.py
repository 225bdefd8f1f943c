"""Decides when an agent may observe its database less often, to save CPU time.

A node is idle when, for a while, its decision and its database's health have not changed and its
log has grown only by heartbeats. An idle primary is observed after each heartbeat, and an idle
replica when the primary's status arrives, so published positions stay current.
"""

from primacy.engines.api import Observation

IDLE_AFTER_S = 3.0
HEARTBEATS_MAX = 2
"""If the log grows by more than this between two observations, clients are writing."""

PRIMARY_EVERY_S = 0.55
REPLICA_EVERY_S = 1.2
"""The longest intervals between two observations of an idle primary and an idle replica."""
LEASE_MIN_S = 3.0
"""With a shorter lease, a node is never idle, since a hung database must be noticed quickly."""


class Idleness:
    def __init__(self, now_s: float) -> None:
        self.is_idle = False
        self._busy_at_s = now_s

    def interrupt(self, now_s: float) -> None:
        """End the idle state, for example because the planner has made a new decision."""
        self.is_idle = False
        self._busy_at_s = now_s

    def observe(self, before: Observation, after: Observation, now_s: float) -> None:
        """Update `is_idle` from two consecutive observations of the database."""
        log_growth = after.received.sequence - before.applied.sequence
        is_blocked = after.sending.waiting_commits and before.sending.waiting_commits
        if log_growth > HEARTBEATS_MAX or is_blocked or _health(after) != _health(before):
            self._busy_at_s = now_s
        self.is_idle = now_s - self._busy_at_s >= IDLE_AFTER_S


def _health(after: Observation) -> tuple[object, ...]:
    """Return the fields whose change ends the idle state."""
    return after.state, after.is_read_only, after.replication.is_receiving, after.replication.error
