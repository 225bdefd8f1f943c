"""The timeouts and size limits of a Raft member."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Timing:
    """Raft's timeouts. They affect liveness only, never safety."""

    heartbeat_s: float
    election_timeout_min_s: float
    """Also how long a follower refuses to vote after a message from its leader."""
    election_timeout_max_s: float
    """Also how long a leader waits for a majority to respond before it steps down."""
    founding_s: float | None = None
    """If set, new members greet each other this often, and then elect a leader about as soon."""

    @property
    def disk_silence_max_s(self) -> float:
        """How long a leader waits for its own disk before it steps down.

        It can serve no writes meanwhile. If renewals are logged, this wait and the next election
        must fit in a lease.
        """
        return self.election_timeout_min_s + self.election_timeout_max_s

    @property
    def disk_lag_max_s(self) -> float:
        """How long committed entries may wait for one sync of the leader's own disk.

        A request can wait for two syncs, and its client for a second or a quarter of the lease.
        """
        return min(0.4, self.election_timeout_min_s / 2)

    @property
    def quick_commit_s(self) -> float:
        """A quorum that commits this quickly can also finish an election, which syncs twice."""
        return self.election_timeout_min_s / 4

    @classmethod
    def for_lease(cls, ttl_s: float) -> Timing:
        """Derive timeouts with which an election takes much less than `ttl_s`."""
        return cls(
            heartbeat_s=ttl_s / 20,
            election_timeout_min_s=ttl_s / 5,
            election_timeout_max_s=ttl_s / 3,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits on one member's message sizes and memory use."""

    append_bytes_max: int = 256 * 1024
    """The maximum data in one append. A larger entry is sent by itself."""
    append_entries_max: int = 1024
    inflight_messages_max: int = 64
    """The maximum number of unacknowledged appends per follower."""
    inflight_bytes_max: int = 4 * 1024 * 1024
    uncommitted_bytes_max: int = 16 * 1024 * 1024
    """A leader refuses proposals beyond this, unless nothing else is uncommitted."""
    reads_waiting_max: int = 10_000
    trailing_entries: int = 5_000
    """Entries kept after compaction, so that a slow follower does not need a snapshot."""
    trailing_bytes: int = 64 * 1024 * 1024
    """The memory limit for those entries. It is several snapshot intervals' worth of writes."""
