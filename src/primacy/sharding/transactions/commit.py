"""Commits a transaction on all of its shards or on none.

All writing shards but the decider prepare. The decider then commits its own changes together with
the commit row, which is the point of no return, and the others follow.
See docs/contributors/protocols/two-phase-commit.md.

The *decider* is one of the transaction's own shards. The *commit row* is a row of its table of
decisions, with the transaction's id as its key. Whoever doubts the outcome inserts an *abort row*
with the same key and obeys the row that then exists. Only one of the two can ever be stored, so the
client and the resolver cannot disagree, however long either is paused.

This holds across failovers only if prepared transactions and decisions survive them, which is why
`check_durability` refuses asynchronous shards.
"""

from collections.abc import Collection
from contextlib import suppress
from functools import partial

from primacy.clock import SystemClock
from primacy.driver.core import FROM_THE_BEGINNING
from primacy.driver.exceptions import (
    Error,
    NotSupportedError,
    OutcomeUnknown,
    StatementRefused,
    Unavailable,
)
from primacy.errors import MAY_STILL_APPLY, Rejected
from primacy.sharding.sessions import Branch
from primacy.sharding.sessions.base import RETRY_PAUSE_S, pause
from primacy.sharding.sessions.errors import needs_decisions, resolver_came_first
from primacy.sharding.sessions.group import SessionGroup
from primacy.sqlwire.shards import DECISIONS_TABLE

COMMIT_ROWS_KEPT_S = 600.0
DURABILITY_CHECK_S = 2.0
"""For how long a shard that was found to be synchronous is not asked again."""

_clock = SystemClock()


class InDoubt(OutcomeUnknown):
    """The decision could not be read. The resolver completes the transaction either way."""

    def __init__(self, branch: Branch, sent_s: float) -> None:
        super().__init__(
            f"shard {branch.decider} did not report the outcome of transaction {branch.id}",
            hint=f"It takes effect on all shards or on none. {MAY_STILL_APPLY}",
        )
        self.branch = branch
        self.sent_s = sent_s
        """The time of day at which COMMIT was sent to the decider."""


class Committer:
    def __init__(self, sessions: SessionGroup) -> None:
        self._sessions = sessions
        self._synchronous_until_s: dict[str, float] = {}

    def check_durability(self, shards: Collection[str]) -> None:
        """Refuse shards that could lose a prepared transaction or a decision in a failover."""
        now_s = _clock.now_s()
        sessions = self._sessions
        for name in shards:
            if sessions.map.shard(name).is_single_node:
                continue
            if now_s < self._synchronous_until_s.get(name, 0):
                continue
            if not sessions[name].is_synchronous():
                raise NotSupportedError(
                    f"the transaction was rolled back: it writes to several shards, but {name}"
                    " replicates asynchronously, so a failover could undo a part of it",
                    hint="Set durability.acks to 1 or more, or write to one shard at a time.",
                )
            self._synchronous_until_s[name] = now_s + DURABILITY_CHECK_S

    def commit(self, branch: Branch, others: list[str], *, is_slow: bool = False) -> None:
        """Commit on the decider and `others`. Any error but `InDoubt` means a rollback.

        If preparing `is_slow`, the commit row is inserted first, which makes the resolver wait.
        """
        sessions = self._sessions
        try:
            try:
                if is_slow:
                    sessions[branch.decider].insert_commit_row(branch.id)
                sessions.in_parallel(partial(self._prepare, branch), others)
                self._decide(branch, has_row=is_slow)
            except InDoubt:
                raise
            except Error:
                sessions[branch.decider].rollback()
                self._finish(branch, others, commit=False)
                raise
            self._finish(branch, others, commit=True)
        except BaseException:
            for name in others:  # On MariaDB, a prepared transaction occupies its connection.
                sessions[name].close()
            raise

    def _prepare(self, branch: Branch, name: str) -> None:
        try:
            self._sessions[name].prepare(branch)
        except NotSupportedError as error:
            if "NOTIFY" not in error.what:
                raise
            raise NotSupportedError(
                "the transaction was rolled back: its triggers or routines have sent notifications"
                " on more than one shard",
                hint="Write to one shard at a time, or send NOTIFY as a statement of its own.",
            ) from error
        except OutcomeUnknown as error:  # Without a commit row it can only be rolled back.
            raise _rolled_back(name) from error

    def _decide(self, branch: Branch, *, has_row: bool) -> None:
        """Commit on the decider, and return only if the transaction has committed.

        - `TransactionConflict`: the resolver's abort row came first.
        - `StatementRefused`: the commit row could not be inserted, for example without the
          privilege.
        - After any other error, the decision is looked up. The call returns if it is a commit, and
          raises `InDoubt` if it cannot be read. Otherwise the transaction is rolled back for good.
        """
        decider = self._sessions[branch.decider]
        sent_s = _clock.wall_s()
        try:
            # Given an id, the session inserts its commit row before COMMIT.
            decider.commit("" if has_row else branch.id)
        except Error as error:
            if isinstance(error, Rejected) and (
                branch.id in error.what or "decisions" in error.what
            ):
                # Inserting the commit row failed, so COMMIT was not run.
                # A duplicate key: the servers name the value, and SQLite names the column.
                if branch.id in error.what or DECISIONS_TABLE + ".id" in error.what:
                    raise resolver_came_first() from error
                raise StatementRefused(
                    f"shard {branch.decider} could not record the commit: {error.what}",
                    hint=needs_decisions(decider.decisions_table),
                ) from error
            # Whatever else the error says, only a decision allows the others to roll back.
            if self.look_up(branch, sent_s):
                return
            if isinstance(error, OutcomeUnknown):
                raise _rolled_back(branch.decider) from error
            raise

    def look_up(self, branch: Branch, sent_s: float) -> bool:
        """Return whether a commit that was sent at `sent_s` happened. If not, it never will."""
        try:
            if self._sessions[branch.decider].decide(branch.id):
                return True
        except Error as error:
            raise InDoubt(branch, sent_s) from error
        if _clock.wall_s() - sent_s > COMMIT_ROWS_KEPT_S / 2:  # Its row may have been deleted.
            raise InDoubt(branch, sent_s)
        return False

    def _finish(self, branch: Branch, shards: list[str], *, commit: bool) -> None:
        """Notify the prepared shards. Those that stay unreachable are left to the resolver."""
        deadline_s = _clock.now_s() + self._sessions.timeout_s

        def finish(name: str) -> None:
            session = self._sessions[name]
            while _clock.now_s() < deadline_s:
                with suppress(Error):
                    session.resolve(branch, commit=commit)
                    return
                session.close()
                pause(RETRY_PAUSE_S)

        self._sessions.in_parallel(finish, shards)


def _rolled_back(shard: str) -> Unavailable:
    return Unavailable(
        f"the transaction was rolled back: the connection to shard {shard} was lost during COMMIT",
        hint=FROM_THE_BEGINNING,
    )
