"""Renewals that a Raft group confirms in memory, so that a lease does not wait for any disk.

The leader's heartbeats name the leases whose renewals it is confirming, and every receiver notes
the time. Votes carry the ages of those notes to the next leader. The majority that confirmed a
renewal shares a member with the majority that elects, so no new leader ends the lease early.
See docs/contributors/protocols/lease.md.
"""

import math
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from primacy.consensus.raft.messages import Heartbeat, VoteReply
from primacy.coordination.api import LeaseId

NOTES_MAX = 20_000
"""Twice the limit on leases. Only a member that has stopped applying its log can reach it, or one
that gets such a member's vote."""


class NotedRenewals:
    """When this member last learned of each lease's renewal, on its own monotonic clock."""

    def __init__(self, now_s: float) -> None:
        self._noted_s: dict[LeaseId, float] = {}
        self._overflowed_s = -math.inf
        """The latest of the notes that were dropped for lack of room. It stands for all of them."""
        self.unknown_until_s = now_s
        """Any lease may have been renewed until then without a note, as before a restart."""

    def __len__(self) -> int:
        return len(self._noted_s)

    def noted_s(self, lease: LeaseId) -> float:
        return max(self._noted_s.get(lease, -math.inf), self._overflowed_s)

    def note(self, at_s: float, leases: Iterable[int]) -> None:
        """Record that the leases were renewed at `at_s`.

        They need not be known here, since this member's log may be behind.
        """
        for lease in map(LeaseId, leases):
            self._noted_s[lease] = max(at_s, self.noted_s(lease))
        if len(self._noted_s) > NOTES_MAX:
            self._overflowed_s = max(self._noted_s.values())
            self.unknown_until_s = max(self.unknown_until_s, self._overflowed_s)
            self._noted_s.clear()

    def forget(self, has_ended: Callable[[LeaseId], bool]) -> None:
        self._noted_s = {each: at_s for each, at_s in self._noted_s.items() if not has_ended(each)}

    def learn(self, now_s: float, message: object) -> None:
        """Take the notes from a peer's message. Any of them can only prolong a lease."""
        if isinstance(message, Heartbeat):
            self.note(now_s, message.renewed)
        elif isinstance(message, VoteReply):
            self.unknown_until_s = max(self.unknown_until_s, now_s - message.noted_for_s)
            for lease, age_s in message.renewal_ages_s:
                self.note(now_s - age_s, (lease,))

    def added_to(self, vote: VoteReply, now_s: float) -> VoteReply:
        """Return the vote with this member's notes, as ages, since the members' clocks differ."""
        ages_s = tuple((lease, now_s - at_s) for lease, at_s in self._noted_s.items())
        return replace(vote, noted_for_s=now_s - self.unknown_until_s, renewal_ages_s=ages_s)
