"""Runs one schema change on all shards, and resumes one that was interrupted.

A client can die when only some shards have the change. Repeating the statement blindly could then
destroy rows, as a second `TRUNCATE` would. A change therefore takes these steps:

1. Take the schema lock in the store, and record the change in the *journal*.
2. Run it, and check its effect by reading the catalog before and after.
3. *Publish* it, so that every router reads the catalog again, and clear the journal.

On PostgreSQL, step 2 commits in two phases. SQLite cannot prepare a schema change, but no shard
commits until all have accepted it, and the text of a shard's schema shows whether it has. For any
other change, the first shard goes first, so that most mistakes change nothing, and the journal
records each shard's start and completion. On MariaDB and MySQL, the connection holds a user lock
meanwhile, so a client that finishes the change later must wait for any statement that is still
running.

The journal's record is a `Pending`. It has the statement, a fingerprint of each shard's schema
`before` it, and the shards that have `started`, are `done` or are `rejecting` it. A change that
commits in two phases is recorded with `TRANSACTION` in place of its statement. To *announce* tables
is to put them into the shard map just before they come into existence.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ALL_COMPLETED, FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from decimal import Decimal
from functools import partial

from msgspec.structs import replace

from primacy.driver.exceptions import NotSupportedError, OutcomeUnknown
from primacy.errors import PrimacyError, Rejected, Unavailable
from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.model import ShardMap, Table
from primacy.sharding.map.tables import REBUILD_PREFIX
from primacy.sharding.query.analysis.clock import reads_clock
from primacy.sharding.query.api import Shards
from primacy.sharding.query.catalog import Catalog, load_catalog
from primacy.sharding.query.ddl.concurrent_index import is_concurrent_build, undoing_statements
from primacy.sharding.query.ddl.journal import TRANSACTION, Journal, Pending, Progress, read_pending
from primacy.sharding.query.ddl.placement import announce, declaration
from primacy.sharding.query.ddl.remedies import remedy, unfinished
from primacy.sharding.query.ddl.repetition import empties, is_idempotent, moves_rows
from primacy.sharding.query.ddl.validation import check_result, renamed_tables
from primacy.sharding.query.drift import find_drift, fingerprint
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import quote, words
from primacy.sharding.sessions.base import ShardSession
from primacy.sharding.sessions.errors import LockTimeout, StaleMap
from primacy.sqlwire.lexer import first_word

PARALLEL_ATTEMPTS = 3
PARALLEL_LOCK_WAIT_S = 0.5
"""Shorter than a transaction's deadlock timeout, so that the schema change is the one to yield."""
_UNDO_LOCK_WAIT = ("SET lock_timeout = '1s'", None)
"""The transaction for which a failed change has waited may stay open much longer."""


def is_transactional(sql: str, engine: str) -> bool:
    """Whether the engine can roll this schema change back."""
    return engine == "sqlite" or (
        engine == "postgresql" and "concurrently" not in words(sql, engine)
    )


@contextmanager
def schema_lock(shards: Shards, engine: str) -> Iterator[SchemaChanger]:
    """Hold the schema lock for a block, and yield the object that makes changes under it."""
    shards.check_may_change_schema()
    sessions = shards.ddl_sessions()
    journal = shards.with_store(Journal.acquire)
    changer = SchemaChanger(shards, engine, sessions, journal)
    try:
        shards.with_store(journal.keep)
        with ExitStack() as locks:
            for session in sessions.values():
                locks.enter_context(session.changing_schema())
            yield changer
    except Unavailable as error:  # To a client, this would promise that nothing was done.
        if not changer.may_have_changed:
            raise
        what = f"the schema change may have taken effect: {error.what}"
        raise OutcomeUnknown(what, hint="See `primacy shard schema`.") from error
    finally:
        with suppress(PrimacyError):  # The lock then ends with its lease.
            shards.with_store(journal.release)


class _LocksBusy(Exception):
    """An attempt has given up waiting for a lock, and has changed nothing."""


class SchemaChanger:
    def __init__(
        self, shards: Shards, engine: str, sessions: dict[str, ShardSession], journal: Journal
    ) -> None:
        self._shards = shards
        self._engine = engine
        self._sessions = sessions
        self._journal = journal
        self.may_have_changed = False
        self._version = 0
        """The map version for the fence check, which makes an agent wait for the commit."""
        self._pending = Pending("", {})
        self._updating = threading.Lock()

    def apply(self, sql: str, given: str = "") -> None:
        """Run a new change on all shards. Call `resume` first.

        `given` is the statement from which `sql` was derived.
        """
        catalogs = self._on_each(self._sessions, self._catalog)
        author, role = self._identity()
        pending = Pending(sql, {}, self._search_path(), author=author, role=role)
        pending = replace(
            pending, given=given if given != sql else "", timestamp=self._timestamp(sql)
        )
        with self._as_recorded(pending):
            self._finish(pending, catalogs)

    def resume(self, *, again: str | None = None) -> str | None:
        """Finish an interrupted change and return its statement, or undo the build of an index.

        A client that has a change of its own gives that as `again`. Otherwise the user has asked
        for the recorded one.

        The outcomes are tested in this order:

        1. Nothing is recorded, and it returns None.
        2. The change commits atomically, so it is only published.
        3. It has left a half-built index, which is dropped. It returns None.
        4. Its author has sent it again, and it empties a table. It runs on all shards again.
        5. Nobody asks for it and no shard has it, so it is forgotten. It returns None.
        6. Some shards may lack it, but it is not asked for or not safe to run now. This raises an
           error.
        7. Otherwise it runs on the shards that lack it.
        """
        if (pending := self._shards.with_store(read_pending)) is None:
            return None
        if pending.is_transaction:
            self.publish(is_in_doubt=True)
            return pending.sql
        with self._as_recorded(replace(pending, role="", timestamp="")):
            catalogs = self._on_each(self._sessions, self._catalog)
            is_undone = self._undo_build(pending, catalogs)
        if is_undone:
            self.publish()
            return None
        progress = pending.progress(catalogs, self._engine)
        lacking = {name: each for name, each in catalogs.items() if progress[name] != "applied"}
        is_asked_for = self._is_asked_for(pending, again)
        if is_asked_for and again and empties(again, self._engine):
            lacking = catalogs  # It also applies to the rows that were written since.
        elif not is_asked_for and set(progress.values()) == {"lacking"}:
            self.publish()  # It has had no effect, so drop it.
            return None
        elif lacking and not (is_asked_for and self._may_continue(pending, progress, again)):
            raise unfinished(pending, progress, self._engine)
        # An empty record changes no settings, which suffices if there is nothing to run.
        with self._as_recorded(pending if lacking else Pending("", {})):
            self._finish(pending, lacking)
        return pending.given or pending.sql

    def _may_continue(
        self, pending: Pending, progress: dict[str, Progress], again: str | None
    ) -> bool:
        """Whether it is safe to run the recorded change on the shards that seem to lack it.

        Each shard's progress must be known, unless the statement is idempotent. A statement that
        deletes or converts rows must have been sent again, since clients may have written in the
        meantime.
        """
        is_late = again is None and moves_rows(pending.sql, self._engine)
        is_known = "unknown" not in progress.values() or is_idempotent(pending.sql, self._engine)
        return is_known and not is_late

    def _is_asked_for(self, pending: Pending, again: str | None) -> bool:
        """Whether this user has asked for the recorded change, by resuming or by repeating it.

        Anyone with a grant on `sharding/` can write the record, and name any author in it.
        """
        user, role = self._identity()
        if pending.author not in (None, user):
            return False
        if again is None:
            return True
        has_same_path = pending.search_path in ("", self._search_path())
        return pending.sql == again and pending.role in ("", role) and has_same_path

    def publish(self, *, is_in_doubt: bool = False) -> None:
        """Make all routers read the schema again, and end the change."""
        self._shards.schema_changed(is_in_doubt=is_in_doubt)
        self._shards.with_store(self._journal.clear)

    def _finish(self, pending: Pending, lacking: dict[str, Catalog]) -> None:
        """Record the change, run it on the shards in `lacking`, and publish it.

        If it fails before any shard can have changed, the record is removed and the error is raised
        as it is. If only some shards may have changed, the record stays and the error is
        `OutcomeUnknown`.
        """
        sql = pending.sql
        before = pending.before | {name: fingerprint(each) for name, each in lacking.items()}
        done = frozenset(self._sessions.keys() - lacking.keys())
        pending = replace(pending, before=before, rejecting=frozenset(), started=done, done=done)
        can_be_undone = is_transactional(sql, self._engine)
        if can_be_undone and self._engine == "postgresql" and not done:
            pending = Pending(TRANSACTION, dict.fromkeys(before, ""), started=done)
        shard_map = self._record(pending)
        self.may_have_changed, self._version = bool(done), 0
        try:
            if lacking:
                run = self._in_transactions if can_be_undone else self._one_then_all
                run(sql, shard_map, lacking)
        except PrimacyError as error:
            is_certain = not isinstance(error, OutcomeUnknown)
            if is_concurrent_build(sql, self._engine) and is_certain:
                self._undo_failed_build(pending)
                raise
            if pending.is_transaction and self._pending.started:
                raise  # Its commit has begun, so an agent publishes whatever the outcome is.
            if pending.is_transaction or (is_certain and not self.may_have_changed):
                self._shards.with_store(self._journal.clear)
                raise
            raise OutcomeUnknown(
                f"the schema change `{sql[:80]}` has not reached every shard: {error.what}",
                hint=f"Remove the cause. {remedy(pending, {}, self._engine)}",
            ) from error
        try:
            self.publish()
        except PrimacyError as error:
            raise OutcomeUnknown(
                f"the schema change is on every shard, but its last step failed: {error.what}",
                hint="Remove the cause, and run `primacy shard schema --resume`.",
            ) from error

    def _undo_build(self, pending: Pending, catalogs: dict[str, Catalog]) -> bool:
        """Drop a half-built index. The first shard goes first, because clients see its catalog."""
        if not is_concurrent_build(pending.sql, self._engine):
            return False
        statements = undoing_statements(pending, catalogs)
        for shard, sql in statements.items():
            self._execute(sql, shard)
        return bool(statements)

    def _undo_failed_build(self, pending: Pending) -> None:
        """If this fails too, the change stays in the journal, and the next one undoes it."""
        with suppress(PrimacyError):
            with ExitStack() as restore:
                for session in self._sessions.values():
                    restore.enter_context(session.also_configured([_UNDO_LOCK_WAIT]))
                self._undo_build(pending, self._on_each(self._sessions, self._catalog))
            self.publish()

    def _record(self, pending: Pending) -> ShardMap:
        self._pending = pending
        return self._shards.with_store(lambda store: self._journal.record(store, pending))

    def _note(self, field: str, shards: Iterable[str]) -> None:
        """Add shards to a set of the record. This fails if the lock has been lost."""
        with self._updating:
            members = getattr(self._pending, field) | set(shards)
            self._pending = pending = replace(self._pending, **{field: members})
            self._shards.with_store(lambda store: self._journal.update(store, pending))

    def _in_transactions(self, sql: str, shard_map: ShardMap, lacking: dict[str, Catalog]) -> None:
        """Run a change that can be rolled back, in a transaction on each shard.

        Locking shards in parallel can deadlock with a write, which takes them in name order. A
        parallel attempt therefore waits only briefly, and the last attempt uses that order too.
        """
        self._version = shard_map.version if self._pending.is_transaction else 0
        attempt = partial(self._attempt, sql, shard_map, lacking)
        if self._engine == "sqlite":
            return attempt(self._after_taking_writers)
        for _ in range(PARALLEL_ATTEMPTS):
            with suppress(_LocksBusy):
                return attempt(self._unless_locked)
        return attempt(self._in_name_order)

    def _attempt(
        self,
        sql: str,
        shard_map: ShardMap,
        lacking: dict[str, Catalog],
        execute: Callable[[str, list[str]], None],
    ) -> None:
        """Run the change with `execute` in open transactions, check its effect, and commit."""
        first = next(iter(lacking))
        with ExitStack() as transactions:
            for name in lacking:
                transactions.enter_context(self._sessions[name].transaction())
            execute(sql, sorted(lacking))
            if first_word(sql, self._engine) == "DO":
                self._check_same_effect(lacking)
            tables = self._check(sql, shard_map, lacking[first], self._catalog(first))
            self._note("started", lacking)
            self.may_have_changed = True
            self._shards.with_store(partial(announce, tables))
            if self._pending.is_transaction:
                self._shards.commit_schema_change(list(lacking))

    def _after_taking_writers(self, sql: str, names: list[str]) -> None:
        """On SQLite, take each shard's write lock in name order, and then run in parallel."""
        self._in_name_order("SELECT 1", names)
        self._on_each(names, partial(self._execute, sql), keeps_alive=True)

    def _unless_locked(self, sql: str, names: list[str]) -> None:
        """Run on all shards in parallel, and raise `_LocksBusy` unless the locks come quickly."""
        for name in names:
            self._sessions[name].lock_timeout_s = PARALLEL_LOCK_WAIT_S
        try:
            self._on_each(names, partial(self._execute, sql), keeps_alive=True)
        except LockTimeout as error:
            raise _LocksBusy from error

    def _in_name_order(self, sql: str, names: list[str]) -> None:
        """Run on one shard after another, while the earlier ones' transactions are kept alive."""
        for index, current in enumerate(names):

            def execute(name: str, current: str = current) -> None:
                self._execute(sql if name == current else "SELECT 1", name)

            self._on_each(names[: index + 1], execute, keeps_alive=True)

    def _check(self, sql: str, shard_map: ShardMap, before: Catalog, after: Catalog) -> list[Table]:
        """Refuse a result that the shard map cannot have, and return the tables to announce."""
        first = self._sessions[shard_map.first_shard]
        return check_result(shard_map, sql, before, after, first.query)

    def _check_same_effect(self, before: dict[str, Catalog]) -> None:
        """A block can catch an error that only some shards raise."""
        after = self._on_each(before, self._catalog, keeps_alive=True)
        if drift := sorted(set(find_drift(after)) - set(find_drift(before))):
            raise refused(
                f"the DO block would make the shards differ: {drift[0]}",
                "Send its statement directly to see the error.",
            )

    def _one_then_all(self, sql: str, shard_map: ShardMap, lacking: dict[str, Catalog]) -> None:
        """Run a change that cannot be rolled back on one shard, and only then on the others."""
        first, *others = lacking
        renamed = renamed_tables(shard_map, lacking[first], sql)
        had_changed = self.may_have_changed
        self._note("started", [first])
        self.may_have_changed = True
        self._shards.with_store(partial(announce, renamed))
        try:
            self._on_each([first], partial(self._execute_and_note, sql))
            self._check_new_tables(sql, first, shard_map, lacking[first])
        except PrimacyError as error:
            if isinstance(error, Rejected) or first in self._pending.rejecting:
                self.may_have_changed = had_changed
            if not self.may_have_changed:
                earlier = [declaration(shard_map, each.name) for each in renamed]
                self._shards.with_store(partial(announce, earlier))
            raise
        self._note("started", others)
        self._on_each(others, partial(self._execute_and_note, sql))

    def _execute_and_note(self, sql: str, shard: str) -> None:
        try:
            self._execute(sql, shard)
        except PrimacyError as error:
            if not isinstance(error, OutcomeUnknown):
                self._note("rejecting", [shard])
            raise
        self._note("done", [shard])

    def _check_new_tables(self, sql: str, shard: str, shard_map: ShardMap, before: Catalog) -> None:
        """A new table is still empty, so dropping it undoes the change."""
        if first_word(sql, self._engine) in ("ALTER", "DROP"):
            return
        after = self._catalog(shard)
        if after.relations.keys() > before.relations.keys():
            try:
                tables = self._check(sql, shard_map, before, after)
            except NotSupportedError:
                for name in after.relations.keys() - before.relations.keys():
                    if name in shard_map.tables or name.startswith(REBUILD_PREFIX):
                        self._sessions[shard].execute(f"DROP TABLE {quote(name, self._engine)}")
                raise
            self._shards.with_store(partial(announce, tables))

    def _execute(self, sql: str, shard: str) -> None:
        try:
            self._sessions[shard].execute(sql, version=self._version)
        except StaleMap as error:
            error.shard = shard
            raise
        except Rejected as error:
            error.what = f"shard {shard}: {error.what}"
            error.args = (f"{error.what}. {error.hint}",)
            raise

    def _catalog(self, shard: str) -> Catalog:
        return load_catalog(self._engine, self._sessions[shard].query)

    def _search_path(self) -> str:
        first = next(iter(self._sessions.values()))
        return str(first.query("SHOW search_path")[0][0]) if self._engine == "postgresql" else ""

    def _identity(self) -> tuple[str, str]:
        user, role = next(iter(self._sessions.values())).identity()
        return user or self._shards.user(), role

    def _timestamp(self, sql: str) -> str:
        """Return the time that all shards must use for the statement, or "" if it needs none.

        On MariaDB and MySQL, ALTER gives existing rows a new column's default, which may read the
        clock.
        """
        is_alter = DIALECTS[self._engine].is_mysql and first_word(sql, self._engine) == "ALTER"
        if not (is_alter and reads_clock(sql, self._engine)):
            return ""
        first = next(iter(self._sessions.values()))
        return f"{first.query('SELECT UNIX_TIMESTAMP(NOW(6))')[0][0]:f}"

    @contextmanager
    def _as_recorded(self, pending: Pending) -> Iterator[None]:
        """Give the sessions the settings under which a change was sent, for a block."""
        changes: list[tuple[str, Sequence[object]]] = []
        if pending.timestamp:
            changes.append(("SET timestamp = %s", [Decimal(pending.timestamp)]))
        sql = "SELECT pg_catalog.set_config(%s, %s, false)"
        if pending.search_path and pending.search_path != self._search_path():
            changes.append((sql, ("search_path", pending.search_path)))
        if pending.role and pending.role != self._identity()[1]:
            changes.append((sql, ("role", pending.role)))
        with ExitStack() as restore:
            for session in self._sessions.values() if changes else ():
                restore.enter_context(session.also_configured(changes))
            yield

    def _on_each[T](
        self, names: Iterable[str], action: Callable[[str], T], *, keeps_alive: bool = False
    ) -> dict[str, T]:
        """Run in parallel. With `keeps_alive`, a finished shard's transaction is not left idle."""
        until = FIRST_EXCEPTION if keeps_alive else ALL_COMPLETED
        with ThreadPoolExecutor(len(self._sessions)) as pool:
            futures = {name: pool.submit(action, name) for name in names}
            try:
                while wait(futures.values(), timeout=1, return_when=until).not_done:
                    for name, future in futures.items():
                        if keeps_alive and future.done():
                            future.result()
                            self._sessions[name].query("SELECT 1")
            finally:
                for name, future in futures.items():
                    if not future.done():
                        self._sessions[name].interrupt()
        return {name: future.result() for name, future in futures.items()}
