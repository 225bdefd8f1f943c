"""The transaction of one connection: which shards it uses, its savepoints and its lock waits.

A shard joins when a statement first goes to it. The first to join normally holds the decision.

No shard can see a deadlock that spans shards. But any such cycle contains a transaction that waits
on one shard while holding locks on a shard with a later name, so only those waits are cut short.

A *participant* is a shard that has joined, and a *voter* is one that takes part in the commit
because it has written or decides. A *receipt* identifies a transaction across the application's
retries, so that a retry can ask whether the earlier attempt has committed.

In a commit on several shards, the *decider* writes the row that makes the outcome final, after the
others have prepared. A `Branch` is the transaction's id with the name of its decider. A *ticket* is
a row on each shard that SERIALIZABLE transactions update or read, so that all shards order them
alike. The *commit barrier* is a lock that holds back these decisions and all other commits.
"""

import itertools
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from primacy.clock import SystemClock
from primacy.driver.core import FROM_THE_BEGINNING
from primacy.driver.exceptions import (
    Error,
    InternalError,
    OutcomeUnknown,
    StatementRefused,
    TransactionAborted,
)
from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.ddl.transaction import SchemaTransaction
from primacy.sharding.sessions import Branch, LockTimeout, ShardSession
from primacy.sharding.sessions.errors import (
    Deadlock,
    LockRefused,
    TransactionConflict,
    explain,
    is_denied,
    needs_decisions,
    transaction_lost,
)
from primacy.sharding.sessions.group import SessionGroup, name_shard
from primacy.sharding.sessions.results import Parameters
from primacy.sharding.transactions.commit import Committer, InDoubt
from primacy.sharding.transactions.tickets import ticket_requests

ORDERED_TRANSACTIONS = 32
"""After a deadlock on SQLite, this many transactions lock the shards involved in name order."""
IN_DOUBT_KEPT = 1000

_in_doubt: dict[str, InDoubt] = {}
"""By receipt. It is shared because a retry may get another connection from a pool."""


@dataclass(slots=True)
class Participant:
    session: ShardSession
    has_written: bool = False
    has_read: bool = False
    has_used_own_rows: bool = False
    """It has done more here than read reference tables. Recorded only with `needs_tickets`."""
    has_read_copies: bool = False
    """It has read this shard's copy of a reference table. Recorded only with `needs_tickets`."""
    may_notify: bool = False
    """Stored code may have run NOTIFY, after which PostgreSQL cannot prepare the transaction."""
    steps_run: int = 0
    """How many of the transaction's savepoints and local settings it has received."""


@dataclass(slots=True)
class Step:
    """A savepoint or local setting. A shard receives it just before its next statement."""

    sql: str
    parameters: Parameters = None
    savepoint: str | None = None
    on_commit: Callable[[], None] | None = None
    """Makes a setting outlast the transaction."""
    is_setting: bool = False
    notification: str = ""
    """A NOTIFY that is held back until the commit. Such a step has no `sql`."""


class Coordinator:
    def __init__(self, sessions: SessionGroup, deadlock_timeout_s: float) -> None:
        self.is_open = False
        self.is_aborted = False
        """An error has rolled the transaction back, and the application has not ended it yet."""
        self.is_failed = False
        """On PostgreSQL, a statement has failed, and only a rollback or ROLLBACK TO may follow."""
        self.is_snapshot = False
        """It only reads, from snapshots that were opened on all shards under the commit barrier."""
        self.is_aligned = False
        """All shards have joined, with snapshots that agree."""
        self.is_explicit = False
        """It was opened by BEGIN or SAVEPOINT, and not by its first write."""
        self.needs_tickets = False
        """It is SERIALIZABLE on PostgreSQL, and may span shards."""
        self.may_notify = False
        """The running statement's routines or triggers can run NOTIFY."""
        self.holds_barrier = False
        """The running statement holds the commit barrier, for which a lock's holder may wait."""
        self.has_only_table_locks = False
        """A restart would lose nothing but the locks of the tables that it has queried."""
        self.schema_changes: SchemaTransaction | None = None
        self.schema_version = 0
        """That of the map when the first shard joined."""
        self.modes = ""
        """The transaction's modes as SQL, such as `ISOLATION LEVEL SERIALIZABLE, READ ONLY`."""
        self.time = ""
        """On PostgreSQL, the value of `now()`, once a shard has had to be told."""
        self.participants: dict[str, Participant] = {}
        self._sessions = sessions
        self._committer = Committer(sessions)
        self._deadlock_timeout_s = deadlock_timeout_s
        self.name = secrets.token_hex(6)
        """Part of each transaction's id, by which this connection's commits can be recognized."""
        self._numbers = itertools.count()
        self._branch = Branch("", "")
        self._steps: list[Step] = []
        self._receipt = ""
        self._contended: set[str] = set()
        """On SQLite, the shards of a recent deadlock. See `_lock_contended_before`."""
        self._ordered_left = 0
        """How many more transactions will lock the shards in `_contended` in order."""

    def begin(self) -> None:
        self.is_open = self.is_explicit = True
        self.is_aborted = False

    def check_not_aborted(self) -> None:
        if self.is_aborted:
            raise TransactionAborted(
                "the transaction was rolled back and cannot be continued", hint=FROM_THE_BEGINNING
            )

    def check_not_failed(self) -> None:
        self.check_not_aborted()
        if self.is_failed:
            raise InternalError(
                "current transaction is aborted, commands ignored until end of transaction block",
                hint="Roll back the transaction, or to a savepoint before the error.",
            )

    def reporting_losses[T](self, statement: Callable[[], T]) -> T:
        """Run a statement, and raise `Unavailable` if a shard's part is lost unnoticed meanwhile.

        Planning tolerates a shard that is down. Without this, the application's first error
        would be `TransactionAborted`, which does not tell it to try again.
        """
        try:
            result = statement()
            if not self.is_broken:
                return result
        except TransactionAborted:
            if not (self.is_broken or self.is_aborted):
                raise
        raise transaction_lost("the connection to one of its shards was lost")

    def enlist(self, shard: str) -> Participant:
        """Add a shard to the transaction, without sending anything."""
        if (participant := self.participants.get(shard)) is None:
            session = self._sessions[shard]
            if not self.participants:
                self.schema_version = self._sessions.map.schema_version
                self._branch = self._new_branch(shard)
            # Only a shard that is given the branch expects to be prepared.
            session.begin(None if shard == self._branch.decider else self._branch, self.modes)
            participant = self.participants[shard] = Participant(session)
        return participant

    def _new_branch(self, decider: str) -> Branch:
        now_ms = int(SystemClock().wall_s() * 1000)
        number = next(self._numbers) % 2**32
        return Branch(f"{now_ms:012x}{self.name}{number:08x}", decider)

    def leave_unstarted(self) -> None:
        """Remove the shards that have refused the first statement that was sent to them."""
        for name in [name for name, p in self.participants.items() if not p.session.has_begun]:
            self.participants.pop(name).session.rollback()

    @contextmanager
    def using(self, shard: str, *, write: bool) -> Iterator[ShardSession]:
        """The session on which to run the transaction's next statement on `shard`."""
        if write and "READ ONLY" in self.modes:
            raise StatementRefused("the transaction is read-only", hint="End it before writing.")
        if self._contended and not self.participants:
            self._lock_contended_before(shard)
        participant = self.enlist(shard)
        self.has_only_table_locks = False
        participant.has_written |= write
        participant.has_read |= not write
        participant.may_notify |= self.may_notify and write
        session = participant.session
        may_deadlock = self._limit_lock_waits(shard)
        try:
            for step in self._steps[participant.steps_run :]:
                if step.sql:
                    session.execute(step.sql, step.parameters, version=self._sessions.map.version)
                participant.steps_run += 1
            yield session
        except Error as error:
            is_cut_short = isinstance(error, LockTimeout) and not isinstance(error, LockRefused)
            if may_deadlock and is_cut_short:
                raise self._deadlock(shard) from error
            name_shard(error, shard)
            raise

    def _limit_lock_waits(self, shard: str) -> bool:
        """Limit the waits on `shard` if they could be part of a deadlock, and say whether so."""
        may_deadlock = self.holds_barrier or shard < max(self.participants)
        self.participants[shard].session.limit_lock_waits(
            self._deadlock_timeout_s if may_deadlock else 0.0
        )
        return may_deadlock

    def _deadlock(self, shard: str) -> Deadlock:
        """Return the error for a wait that was cut short. On SQLite, also remember the shards."""
        if DIALECTS[self._sessions.url.engine].locks_whole_shard:
            self._contended.update(self.participants)
            self._ordered_left = ORDERED_TRANSACTIONS
        held = "the commit barrier" if self.holds_barrier else f"locks on {max(self.participants)}"
        return Deadlock(
            "the transaction was rolled back to break a possible deadlock: it waited for a lock on"
            f" shard {shard} while holding {held}"
        )

    def _lock_contended_before(self, shard: str) -> None:
        """Lock the shards of a recent deadlock whose names precede `shard`, in order.

        A SQLite shard has a single lock, so a plain retry would mostly deadlock again.
        """
        contended, self._contended = self._contended, set()
        for name in sorted(contended & self._sessions.map.shards.keys()):
            if name < shard:
                self._join_now(name)
        self._ordered_left -= 1
        if self._ordered_left:
            self._contended = contended

    def _join_now(self, shard: str) -> None:
        """Begin the transaction on a shard at once, with a query that has no other effect."""
        with self.using(shard, write=False) as session:
            session.execute("SELECT 1", version=self._sessions.map.version, write=False)

    # Savepoints and local settings.

    def add_step(self, step: Step, *, source: str = "") -> None:
        """`source` is a shard whose latest statement has had this effect already."""
        self._steps.append(step)
        if source:
            self.participants[source].steps_run = len(self._steps)

    def savepoint(self, name: str) -> None:
        self._steps.append(Step(f"SAVEPOINT primacy_{next(self._numbers)}", savepoint=name))

    def release(self, name: str) -> None:
        """Release a savepoint and all later ones. The settings among those steps remain."""
        index = self._send_to_holders("RELEASE", name)
        steps = self._steps
        is_kept = [place < index or step.savepoint is None for place, step in enumerate(steps)]
        for each in self.participants.values():
            each.steps_run = sum(is_kept[: each.steps_run])
        self._steps = list(itertools.compress(steps, is_kept))

    def roll_back_to(self, name: str) -> None:
        del self._steps[self._send_to_holders("ROLLBACK TO", name) + 1 :]
        for each in self.participants.values():
            each.steps_run = min(each.steps_run, len(self._steps))
        if self.schema_changes:
            self.schema_changes.undone()

    @property
    def steps(self) -> list[Step]:
        return self._steps

    @property
    def has_savepoints(self) -> bool:
        return any(step.savepoint is not None for step in self._steps)

    def _send_to_holders(self, verb: str, name: str) -> int:
        """Send a command to the shards that have the savepoint, and return its index."""
        self.check_not_aborted()
        places = [place for place, step in enumerate(self._steps) if step.savepoint == name]
        if not places:
            raise StatementRefused(f"no such savepoint: {name}", hint="Create it with SAVEPOINT.")
        try:
            for each in self.participants.values():
                if each.steps_run > places[-1]:
                    each.session.execute(f"{verb} {self._steps[places[-1]].sql}")
        except BaseException:
            self.abort()
            raise
        return places[-1]

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """Undo all of a block if it fails. Outside a transaction, also commit it."""
        was_open = self.is_open
        had_started = bool(self.participants)
        self.is_open = True
        if had_started:
            # The empty name is that of primacy's own savepoints.
            self.savepoint("")
        try:
            yield
        except BaseException:
            if had_started:
                with suppress(Error):  # The whole transaction has then been rolled back.
                    self.roll_back_to("")
                    self.release("")
            else:
                self.restart()
                self.is_open = was_open
                self.is_failed &= was_open
            raise
        if had_started:
            self.release("")
        elif not was_open:
            self.commit()

    # The end.

    def claim_receipt(self, receipt: str) -> bool:
        """Give the transaction a receipt, and return whether an earlier attempt has committed.

        With a receipt, a commit records its decision even on one shard, so that a later attempt can
        look the outcome up.
        """
        self._receipt = receipt
        earlier = _in_doubt.get(receipt)
        return earlier is not None and self._committer.look_up(earlier.branch, earlier.sent_s)

    def commit(self) -> None:
        """Commit and end the transaction. If the outcome is unknown, remember it by the receipt."""
        self.check_not_aborted()
        is_in_doubt = True
        try:
            notifications = self._commit()
            is_in_doubt = False
            for step in self._steps:
                if step.on_commit is not None:
                    step.on_commit()
        except InDoubt as error:
            if self._receipt:
                _in_doubt[self._receipt] = InDoubt(error.branch, error.sent_s)
                for old in list(_in_doubt)[:-IN_DOUBT_KEPT]:
                    _in_doubt.pop(old, None)
            raise
        except Error as error:
            is_in_doubt = isinstance(error, OutcomeUnknown)
            raise
        finally:
            self.rollback(is_in_doubt=is_in_doubt)
        if notifications:
            with suppress(Error):  # The commit stands, and a failover ends all listening anyway.
                self._sessions[self._sessions.map.first_shard].execute(notifications)

    def commit_sessions(self, shards: list[str]) -> None:
        """Commit a schema change that has been run on the sessions themselves."""
        first, *others = shards
        if others:
            self._committer.commit(self._new_branch(first), others, is_slow=True)
        else:
            self._sessions[first].commit()

    def _send_notifications(self) -> str:
        """Notify in the transaction if only the first shard writes. Returns what has to wait.

        Otherwise a listener could look for rows that another shard has not committed yet.
        """
        sql = "\n;".join(step.notification for step in self._steps if step.notification)
        first = self._sessions.map.first_shard
        if not sql or [name for name, p in self.participants.items() if p.has_written] != [first]:
            return sql
        with self.using(first, write=False) as session:
            session.execute(sql, version=self._sessions.map.version)
        return ""

    def _commit(self) -> str:
        """Commit, and return the notifications that are still to be sent.

        Shards that do not vote end first. A single writer then commits by itself. Several writers,
        or one with a receipt, go through `commit.py`, which records a decision.
        """
        participants = self.participants
        branch = self._branch
        has_failed = self.is_failed or any(p.session.is_failed for p in participants.values())
        self.is_aborted = self.is_broken or has_failed
        self.check_not_aborted()
        if self.schema_changes:
            self.schema_changes.prepare()
        if self.needs_tickets:
            self._use_tickets()
        notifications = self._send_notifications()
        voters = [name for name, p in participants.items() if p.has_written and p.session.has_begun]
        if len(voters) > 1:
            voters = self._ready_to_vote(voters)
        for name, each in participants.items():
            if name not in voters:  # First, which confirms that it has kept its locks until now.
                _end_reader(each.session)
        if len(voters) > 1 or (voters and self._receipt):
            is_slow = self.schema_changes is not None
            self._committer.commit(Branch(branch.id, voters[0]), voters[1:], is_slow=is_slow)
        elif voters:
            participants[voters[0]].session.commit(is_gated=True)
        return notifications

    def _use_tickets(self) -> None:
        """Read or write the rows that make SERIALIZABLE hold across shards. See `tickets.py`."""
        joined = {name: each for name, each in self.participants.items() if each.session.has_begun}
        for shard, sql, writes in ticket_requests(
            [name for name, each in joined.items() if each.has_used_own_rows],
            [name for name, each in joined.items() if each.has_read_copies],
            [name for name, each in joined.items() if each.has_written],
        ):
            try:
                with self.using(shard, write=writes) as session:
                    session.execute(sql, write=writes)
            except Error as error:
                if is_denied(error):
                    explain(error, needs_decisions(self._sessions[shard].decisions_table))
                raise

    def _ready_to_vote(self, writers: list[str]) -> list[str]:
        """Return the shards of a two-phase commit, starting with the one that decides."""
        notifying = (name for name in writers if self.participants[name].may_notify)
        decider = min(notifying, default=self._branch.decider)
        voters = list(dict.fromkeys([decider, *writers]))
        if not self._sessions[decider].has_begun:
            self._join_now(decider)
        if not self.schema_changes:  # Asynchronous shards must be able to migrate too.
            self._committer.check_durability(voters)
        if self._sessions.url.engine == "postgresql":  # Deferred constraints take locks.
            for name in voters:
                self._limit_lock_waits(name)
        return voters

    @property
    def is_broken(self) -> bool:
        """Whether a shard has rolled back its part."""
        return any(each.session.is_aborted for each in self.participants.values())

    def restart(self) -> None:
        """Roll back on all shards, but keep the transaction open, with its savepoints."""
        self.is_aligned = False
        has_settings = any(step.on_commit for step in self._steps)
        while self.participants:
            session = self.participants.popitem()[1].session
            session.rollback()
            # PREPARE TRANSACTION keeps a changed setting, whatever the outcome.
            session.is_configured &= not has_settings
        if self.schema_changes:
            self.schema_changes.undone()

    def abort(self) -> None:
        """Roll back, and refuse further statements until the application ends the transaction."""
        self.rollback()
        self.is_aborted = True

    def rollback(self, *, is_in_doubt: bool = False) -> None:
        """Roll back what is still open and reset the state. This also follows every commit.

        `is_in_doubt` says that a commit with an unknown outcome has come before.
        """
        self.restart()
        self.is_open = self.is_aborted = self.is_snapshot = self.needs_tickets = False
        self.modes = self.time = self._receipt = ""
        self._steps = []
        self.is_explicit = self.is_failed = False
        changes, self.schema_changes = self.schema_changes, None
        if changes:
            changes.end(is_in_doubt=is_in_doubt)


def _end_reader(session: ShardSession) -> None:
    """End the part on a shard that has not written. If its answer is lost, all is rolled back."""
    try:
        session.end_reading()
    except OutcomeUnknown as error:
        raise TransactionConflict(f"the transaction was rolled back: {error.what}") from error
