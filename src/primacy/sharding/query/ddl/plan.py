"""Plans for the statements that go to every shard.

- `Broadcast` is an ordinary write on all shards, for PostgreSQL's TRUNCATE and LOCK.
- `Maintenance` is for statements such as VACUUM, GRANT and CREATE USER. They leave the tables'
  definitions alone. Only GRANT and REVOKE are recorded, as schema changes are.
- `SchemaChange` is for DDL. In an explicit PostgreSQL transaction, it becomes part of that
  (`transaction.py`). Otherwise it runs by itself, and is recorded in the store so that it can be
  resumed (`change.py`).

`schema_lock` admits one recorded change at a time, and yields a `changer`. Its `resume` first
finishes any interrupted change and returns that statement, and its `apply` runs a new one.
`context.map.job` is set while rows are being moved.
"""

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from primacy.driver.exceptions import Error
from primacy.sharding.map.storage import read_map
from primacy.sharding.query.api import Result, Row, SchemaChanges
from primacy.sharding.query.context import Context, Plan, Run, Step
from primacy.sharding.query.ddl.change import is_transactional, schema_lock
from primacy.sharding.query.ddl.defaults import with_fixed_defaults
from primacy.sharding.query.ddl.replacement import distribute, replacing
from primacy.sharding.query.ddl.validation import check_text
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.parameters import Values
from primacy.sharding.sessions.errors import NotSchemaOwner
from primacy.sharding.sessions.group import name_shard
from primacy.sqlwire.lexer import first_word

DDL_BYTES_MAX = 200_000
_PRIVILEGES = ("GRANT", "REVOKE", "CREATE", "ALTER", "DROP", "DO")


@dataclass
class Broadcast(Plan):
    """Runs in the current transaction, as PostgreSQL's TRUNCATE does."""

    text: str
    writes = True
    action = "write atomically"

    def single_shard(self, _values: Values, /) -> None:
        return None

    def execute(self, run: Run) -> Result:
        if run.context.map.job and first_word(self.text, run.context.engine) == "TRUNCATE":
            raise refused("TRUNCATE cannot run while rows are being moved", "Wait, or use DELETE.")
        with run.shards.atomic():
            run.shards.write([run.request(each, self.text) for each in run.context.map.shards])
        return Result()

    def explain(self, run: Run) -> list[Step]:
        return [Step(self.action, list(run.context.map.shards), self.text)]


class Maintenance(Broadcast):
    """Leaves the tables as they are. What may contain a password is not recorded."""

    action = "run on each shard in turn"

    def execute(self, run: Run) -> Result:
        """Run the statement in the first of these ways that applies.

        1. As part of an explicit PostgreSQL transaction.
        2. As a recorded change, if it is GRANT or REVOKE and can be recorded.
        3. On one shard after another, without a record.
        """
        is_privilege = first_word(self.text, run.context.engine) in _PRIVILEGES
        try:
            transaction = _transaction_for(run, self.text, begins=is_privilege)
        except NotSchemaOwner:  # The shards decide what it may do, in its own transaction.
            return super().execute(run)
        if transaction:
            with transaction.failing_on_error():
                return super().execute(run)
        if self._can_be_recorded(run.context):
            with suppress(NotSchemaOwner), schema_lock(run.shards, run.context.engine) as changer:
                run.context.is_outdated = True
                if changer.resume(again=self.text) != self.text:
                    changer.apply(self.text)
                return Result()
        description = None
        rows = list[Row]()
        # On PostgreSQL, a change of privileges runs in a transaction on each shard, with the map's
        # version, so that all accept it or none and no shard is added meanwhile. The version 0
        # means neither a transaction nor that check.
        version = (
            run.context.map.version if is_privilege and run.context.engine == "postgresql" else 0
        )
        with ExitStack() as transactions:
            for name, session in sorted(run.shards.ddl_sessions().items()):
                if version:
                    transactions.enter_context(session.transaction())
                try:
                    # A request is the shard, the SQL and the parameters.
                    result = session.execute(*run.request(name, self.text)[1:], version=version)
                except Error as error:
                    name_shard(error, name)
                    raise
                description = result.description
                rows += result.rows
        return Result(description, rows)

    def _can_be_recorded(self, context: Context) -> bool:
        """Whether it is a short GRANT or REVOKE without parameters or a password.

        Nothing can be recorded while rows are being moved, but privileges may still change.
        """
        is_plain = "\0" not in self.text and "identified" not in self.text.lower()
        is_short = len(self.text.encode()) <= DDL_BYTES_MAX
        is_grant = first_word(self.text, context.engine) in ("GRANT", "REVOKE")
        return is_grant and is_plain and is_short and not context.map.job


@dataclass
class SchemaChange(Broadcast):
    statements: Sequence[str] = ()
    """The statements inside it, if it is a DO block."""
    action = "change the schema"

    def execute(self, run: Run) -> Result:
        context = run.context
        # Only the markers of parameters contain NUL.
        if "\0" in self.text:
            raise refused("a schema change cannot have parameters", "Write the values as literals.")
        if len(self.text.encode()) > DDL_BYTES_MAX:
            raise refused(
                f"a schema change can have {DDL_BYTES_MAX} bytes", "Divide the statement."
            )
        if transaction := _transaction_for(run, self.text, begins=True):
            with transaction.failing_on_error():
                self._check(context, text := with_fixed_defaults(run, self.text))
                transaction.apply(text, [run.request(s, text) for s in context.map.shards])
            return Result()
        # A default such as now() is evaluated once, so that all shards fill existing rows alike.
        text = with_fixed_defaults(run, self.text)
        context.is_outdated = True
        with schema_lock(run.shards, context.engine) as changer:
            # If this very statement was interrupted earlier, resuming it is all that is needed.
            if changer.resume(again=self.text) == self.text:
                return Result()
            # No shard checks the map's version for DDL, so read the current map.
            context.map = run.shards.with_store(read_map)
            self._check(context, text)
            # This yields a table if the statement renames a rebuilt one to its name. The rows are
            # then all on the first shard, and have to be distributed.
            with replacing(run, text) as table:
                changer.apply(text, self.text)
        if table is not None:
            distribute(run, table)
        return Result()

    def _check(self, context: Context, text: str) -> None:
        can_be_undone = is_transactional(text, context.engine)
        for sql in self.statements or [text]:
            check_text(context, sql, is_transactional=can_be_undone)


def _transaction_for(run: Run, sql: str, *, begins: bool) -> SchemaChanges | None:
    """The transaction in which the statement runs, or None if it commits the open one first."""
    if run.context.engine != "postgresql":
        return None
    is_allowed = (
        is_transactional(sql, "postgresql") and first_word(sql, run.context.engine) != "VACUUM"
    )
    transaction = run.shards.schema_transaction(begins=begins and is_allowed)
    if transaction and not is_allowed:
        raise refused(
            "VACUUM and CONCURRENTLY cannot be used in a transaction that changes the schema",
            "Commit first. In Alembic, use autocommit_block().",
        )
    return transaction
