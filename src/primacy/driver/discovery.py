"""Chooses the next host to try while the driver is looking for a server."""

from collections import deque
from dataclasses import dataclass, field

from primacy.model import Address

PAUSE_FIRST_S = 0.02
PAUSE_MAX_S = 0.5
"""The longest pause after all hosts have failed. It is short because failovers are quick."""

PROBLEMS_SHOWN_MAX = 8

SILENCE = "no answer came in time"
"""The reason that is recorded for a host that has timed out."""


@dataclass(frozen=True, slots=True)
class Next:
    """The next host to try, and how long to wait first."""

    host: Address
    pause_s: float


@dataclass
class HostSelector:
    """Tries the hosts in turn, starting with the last good one.

    A *round* tries each host once, and the pause between rounds doubles. A primary that a replica
    names goes first, once per round.
    """

    hosts: tuple[Address, ...]
    last_good: Address | None = None
    problems: dict[str, str] = field(default_factory=dict)
    _round: deque[Address] = field(default_factory=deque)
    _hinted: set[Address] = field(default_factory=set)
    _pause_s: float = 0.0

    def next(self) -> Next:
        pause_s = 0.0
        if not self._round:
            pause_s = self._pause_s
            self._pause_s = min(max(2 * pause_s, PAUSE_FIRST_S), PAUSE_MAX_S)
            self._begin_round()
        return Next(self._round.popleft(), pause_s)

    def failed(self, host: Address, reason: str) -> None:
        """Record why a host failed. A timeout does not replace an earlier, more useful reason."""
        if reason != SILENCE or str(host) not in self.problems:
            self.problems[str(host)] = reason

    def hint(self, leader: Address) -> None:
        """Try the primary that a replica has named next, at most once per round."""
        if leader not in self._hinted:
            self._hinted.add(leader)
            if leader in self._round:
                self._round.remove(leader)
            self._round.appendleft(leader)

    def why(self) -> str:
        """Describe why each host failed, for an error message."""
        shown = list(self.problems.items())[:PROBLEMS_SHOWN_MAX]
        return "; ".join(f"{host}: {why}" for host, why in shown) or "no host was reached"

    def _begin_round(self) -> None:
        self._hinted.clear()
        hosts = list(self.hosts)
        if self.last_good is not None:
            hosts = [self.last_good, *(each for each in hosts if each != self.last_good)]
        self._round.extend(hosts)
