"""The gate of a shard, which holds back commits that decide a transaction across shards.

A client that reads several shards needs snapshots that agree on every such transaction. It locks
the gates of all shards, opens its snapshots, and unlocks them.

The gate admits either any number of such *holders* (`lock`, `unlock`) or any number of commits
(`enter`, `leave`), but never both kinds. When both are waiting they take turns. A holder waits for
at most `GATE_WAIT_S`, and loses the gate after `GATE_HOLD_S`.

Call everything from the event loop.
"""

import asyncio
import secrets
from collections.abc import Callable

from primacy.sqlwire.gate import GATE_HOLD_S, GATE_WAIT_S


class Gate:
    """Belongs to one epoch of a primary."""

    def __init__(self) -> None:
        self._holders: dict[object, asyncio.TimerHandle] = {}
        """Each with the timer that takes the gate away from it."""
        self._waiting_holders: dict[object, tuple[Callable[[bool], None], asyncio.TimerHandle]] = {}
        """Each with its `answer` callback, and the timer that ends its wait."""
        self.stamp = secrets.randbits(62)
        """A number that changes with each commit, and differs from that of any other gate."""
        self._commits = 0
        """The number of commits that have entered and not yet left."""
        self._waiting_commits: list[Callable[[], None]] = []

    def lock(self, owner: object, answer: Callable[[bool], None]) -> None:
        """Call `answer` with whether `owner` has got the gate within `GATE_WAIT_S`."""
        self.unlock(owner)
        if self._commits or self._waiting_commits:
            timer = asyncio.get_running_loop().call_later(GATE_WAIT_S, self.unlock, owner)
            self._waiting_holders[owner] = answer, timer
        else:
            self._grant(owner, answer)

    def _grant(self, owner: object, answer: Callable[[bool], None]) -> None:
        loop = asyncio.get_running_loop()
        self._holders[owner] = loop.call_later(GATE_HOLD_S, self.unlock, owner)
        answer(True)  # noqa: FBT003 - a callback has no keywords.

    def unlock(self, owner: object) -> bool:
        """Give up the gate or the wait for it. Returns whether `owner` still held it."""
        if waiting := self._waiting_holders.pop(owner, None):
            waiting[1].cancel()
            waiting[0](False)  # noqa: FBT003 - as above.
        if timer := self._holders.pop(owner, None):
            timer.cancel()
        # Commits go next, unless holders are already waiting for the running ones to leave.
        is_free = not self._holders and not (self._commits and self._waiting_holders)
        if is_free and not self._admit_commits():
            self._admit_holders()
        return timer is not None

    def enter(self, start: Callable[[], None]) -> None:
        """Start a commit now or later. `leave` must follow when it is visible or has failed."""
        self._waiting_commits.append(start)
        if not (self._holders or self._waiting_holders):
            self._admit_commits()

    def leave(self) -> None:
        self._commits -= 1
        if not self._commits and not self._admit_holders():
            self._admit_commits()

    def _admit_commits(self) -> bool:
        """Start all waiting commits, and return whether there were any."""
        waiting, self._waiting_commits = self._waiting_commits, []
        self._commits += len(waiting)
        self.stamp += len(waiting)
        for start in waiting:
            start()
        return bool(waiting)

    def _admit_holders(self) -> bool:
        """Grant the gate to all waiting holders, and return whether there were any."""
        waiting, self._waiting_holders = self._waiting_holders, {}
        for owner, (answer, timer) in waiting.items():
            timer.cancel()
            self._grant(owner, answer)
        return bool(waiting)
