"""Locks reference tables, and makes rows of their copies equal to those on the first shard.

A writer locks a table on each shard until that shard commits, so the copies are equal whenever the
lock is free. The lock is a row in the table of decisions, which every client may update. Under
REPEATABLE READ, updating it also fails if the writer's snapshot lacks another writer's changes.

Triggers are suspended on the copies where that is possible. What they change otherwise is found by
the next comparison.

`reference.py` uses this after each write, and `primacy shard repair` for whole tables. The *table
of decisions* is where a shard records the outcomes of two-phase commits.

A *reference table* has a full copy on every shard. `CopiedTable` has the SQL for one, and its
`referenced` are the columns to which sharded tables refer. `run.shards.setting` runs one statement
before a block and another after it.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from graphlib import CycleError, TopologicalSorter
from hashlib import blake2b

from primacy.driver.exceptions import IntegrityError, StatementRefused
from primacy.errors import Rejected
from primacy.sharding.query.api import Row
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.catalog.settings import zone_with_summer_time
from primacy.sharding.query.context import Context, Run
from primacy.sharding.query.copies import Changes, CopiedTable, Rows, differing_keys
from primacy.sharding.query.refusal import refused
from primacy.sharding.sessions.errors import needs_decisions
from primacy.sharding.sessions.qualified import qualified
from primacy.sqlwire.shards import DECISIONS_TABLE

PLAIN_TYPE = re.compile(r"(tiny|small|medium|big)?int(eger)?\b|(var)?char|text|uuid|bool|numeric")
"""The types whose text no setting affects."""
_REPLICATION_ROLE = "session_replication_role"
# MariaDB and MySQL cannot suspend triggers, but a trigger can test this variable and do nothing.
_MOVE_VARIABLE = "@primacy_move"
_REPAIR = "Run `primacy shard repair`."


@dataclass
class Scope:
    """The rows of one table that may differ between the shards."""

    table: CopiedTable
    rows: Rows | None = None
    """The first shard's rows, with no row for a deleted key. None stands for the whole table."""
    old_keys: set[Row] | None = None
    """The keys from before the write, if sharded tables refer to this one."""
    checksums: Counter[Row] | None = None
    """The first shard's checksums of the whole table, once they have been read."""


def lock_id(table: str) -> str:
    """The id of the row among a shard's decisions that the writers of a reference table lock."""
    return blake2b(table.encode(), digest_size=16).hexdigest()


def lock(run: Run, tables: Iterable[CopiedTable], shards: Sequence[str]) -> None:
    """Keep other writers of the tables out. A SQLite shard has only one writer anyway."""
    context = run.context
    if context.dialect.locks_whole_shard:
        return
    ids = (lock_id(each.relation.name) for each in tables)
    # The columns are id, committed and decided_s. The value 2 means neither commit nor abort.
    rows = ", ".join(f"('{each}', 2, 0)" for each in sorted(ids))
    if context.is_mysql:
        sql = f"{DECISIONS_TABLE} VALUES {rows} ON DUPLICATE KEY UPDATE decided_s = decided_s + 1"
    else:
        update = "ON CONFLICT (id) DO UPDATE SET decided_s = d.decided_s OPERATOR(pg_catalog.+) 1"
        sql = f"primacy_shard.decisions AS d VALUES {rows} {update}"
    try:
        run.shards.write([run.request(each, f"INSERT INTO {sql}") for each in shards])
    except Rejected as error:
        if "denied" not in error.what:
            raise
        raise StatementRefused(
            f"the reference table could not be locked: {error.what}",
            hint=needs_decisions(sql.split()[0]),
        ) from error


class Copier:
    """Makes some rows of the copies equal to those of the first shard. The tables are locked."""

    def __init__(self, run: Run, scopes: list[Scope], *, is_repair: bool = False) -> None:
        self._run = run
        self._context = context = run.context
        self._scopes = scopes
        self._is_repair = is_repair
        self._first = context.map.first_shard
        self._triggers = [
            code for each in scopes for code in triggers_of(context, each.table.relation)
        ]
        # For each PostgreSQL shard, the result of `_suspend`.
        self._suspension: dict[str, tuple[str, str] | None] = {}
        self.counts = Counter[str]()
        """By table, the largest number of rows that a copy has needed."""

    @cached_property
    def formats(self) -> tuple[str, str] | None:
        """If the session's formats lose information, statements that change and restore them."""
        context = self._context
        types = [column.type for each in self._scopes for column in each.table.columns]
        if context.engine == "postgresql" and not all(map(PLAIN_TYPE.match, types)):
            sql = "SELECT current_setting('extra_float_digits')::int, current_setting('DateStyle')"
            [(digits, style)] = self._run.on_coordinator(qualified(sql)).rows
            assign = "SET LOCAL extra_float_digits = {}; SET LOCAL DateStyle = '{}'".format
            is_exact = digits > 0 and style.startswith("ISO")
            return None if is_exact else (assign(1, "ISO"), assign(digits, style))
        if context.is_mysql and any(each.startswith("timestamp") for each in types):
            zone = zone_with_summer_time(
                context.engine, lambda sql: list(self._run.on_coordinator(sql).rows)
            )
            return ("SET time_zone = '+00:00'", f"SET time_zone = '{zone}'") if zone else None
        return None

    def exact_formats(self, shard: str) -> AbstractContextManager[object]:
        """Use the lossless `formats` on a shard during a block."""
        return self._run.shards.setting(shard, *self.formats) if self.formats else nullcontext()

    def fires_triggers(self, shard: str) -> bool:
        """Whether the tables have triggers that cannot be suspended on this shard."""
        return bool(self._triggers) and self._suspend(shard) is None

    def copy(self, shard: str, *, has_run: bool = False) -> None:
        """Compare and change until nothing differs. Constraints may call for several passes.

        `has_run` says that the shard has run the statement itself.

        Each pass takes the rows in the opposite order, in case one has to precede another. It gives
        up after two passes in a row that find no fewer differences than an earlier one.
        """
        differing_rows = ""
        fewest = None
        stalls = 0
        is_reversed = False
        while True:
            count = 0
            failure = None
            for scope in self._scopes:
                if changes := self._changes(scope, shard):
                    name = scope.table.relation.name
                    keys = (f", such as {str(key)[:200]}," for key in changes.deleted)
                    differing_rows = name + next(keys, "")
                    count += len(changes)
                    self.counts[name] = max(self.counts[name], len(changes))
                    self._check(scope, changes, has_run=has_run)
                    failure = (
                        self._apply(scope.table, shard, changes, is_reversed=is_reversed) or failure
                    )
            if not count:
                return
            stalls = stalls + 1 if fewest is not None and count >= fewest else 0
            if stalls == 2:
                raise failure or self._cannot_copy(differing_rows, shard)
            fewest = min(count, fewest or count)
            is_reversed = not is_reversed

    def _changes(self, scope: Scope, shard: str) -> Changes:
        """Compare the scope's known rows with a shard's, or else the whole table by checksums."""
        table = scope.table
        if (rows := scope.rows) is not None:
            return table.compare(rows, table.read(shard, rows))
        if scope.checksums is None:
            self._check_visible(table)
            scope.checksums = table.checksums(self._first)
        keys = differing_keys(scope.checksums, table.checksums(shard))
        return table.compare(table.read(self._first, keys), table.read(shard, keys))

    def _check_visible(self, table: CopiedTable) -> None:
        if self._context.engine != "postgresql":
            return
        sql = (
            f"SELECT pg_catalog.row_security_active({self._run.bind(table.name)}::pg_catalog.text)"
        )
        if next(iter(self._run.on_coordinator(sql).rows))[0]:
            raise refused(
                f"row security may hide changed rows of {table.relation.name} from the comparison"
                " of its copies",
                "Select the rows by their primary key, or use a role that sees all rows.",
            )

    def _check(self, scope: Scope, changes: Changes, *, has_run: bool) -> None:
        """Refuse deletions that the write has not made, if they can cascade to sharded rows."""
        name = scope.table.relation.name
        if self._is_repair or not (changes.deleted and scope.table.referenced):
            return
        if not set(changes.deleted) <= (scope.old_keys or set()):
            raise refused(f"the copies of {name} have different keys", _REPAIR)
        if changes.inserted or has_run:
            raise refused(
                f"the write indirectly changes keys of {name} to which sharded tables refer",
                "Change those keys with a plain UPDATE of their own.",
            )

    def _apply(
        self, table: CopiedTable, shard: str, changes: Changes, *, is_reversed: bool
    ) -> IntegrityError | None:
        """Send deletions, updates and insertions. Returns a violation left for a later pass."""
        delete = partial(table.delete, only_unused=self._is_repair)
        # The third item says whether foreign keys must act, in which case triggers stay on.
        steps: list[tuple[Callable[[Run, Sequence[Row]], str], list[Row], bool]] = [
            (delete, changes.deleted, bool(table.referenced))
        ]
        for positions, rows in changes.updated.items():
            cascades = any(table.columns[n].name.lower() in table.referenced for n in positions)
            steps.append((partial(table.update, positions), rows, cascades))
        steps.append((table.insert, changes.inserted, False))
        may_retry = len(changes) > 1 or len(self._scopes) > 1
        failure = None
        for statement, rows, needs_foreign_keys in steps:
            if not rows:
                continue
            with ExitStack() as stack:
                if self._triggers and not needs_foreign_keys and (setting := self._suspend(shard)):
                    stack.enter_context(self._run.shards.setting(shard, *setting))
                ordered = rows[::-1] if is_reversed else rows
                failure = table.send(shard, statement, ordered, may_retry=may_retry) or failure
        return failure

    def _suspend(self, shard: str) -> tuple[str, str] | None:
        """The statements that suspend and resume the triggers, if that is possible."""
        if self._context.engine == "sqlite":
            return "PRAGMA skip_triggers = ON", "PRAGMA skip_triggers = OFF"
        if self._context.is_mysql:
            obeys = all(_MOVE_VARIABLE in code.lower() for code in self._triggers)
            return (f"SET {_MOVE_VARIABLE} = 1", f"SET {_MOVE_VARIABLE} = NULL") if obeys else None
        if shard not in self._suspension:
            run = self._run
            # Setting it to its present value tests the privilege, and returns that value.
            sql = qualified(
                f"SELECT set_config(n, current_setting(n), true) FROM text('{_REPLICATION_ROLE}') n"
            )
            try:
                with run.shards.atomic():
                    [(role,)] = run.shards.write([run.request(shard, sql)])[0].rows
                assign = f"SET LOCAL {_REPLICATION_ROLE} ="
                self._suspension[shard] = f"{assign} replica", f"{assign} '{role}'"
            except Rejected:  # The user lacks the privilege.
                self._suspension[shard] = None
        return self._suspension[shard]

    def _cannot_copy(self, name: str, shard: str) -> Exception:
        what = f"the rows of {name} on {shard} cannot be made equal to those on {self._first}"
        if not self._triggers or self._suspend(shard):
            hint = "Compare the shards' schemas and settings."
            if self._is_repair:
                hint = (
                    f"If other rows refer to one that only {shard} has, delete them, or insert that"
                    " row through the sharded URL."
                )
            return StatementRefused(what, hint=hint)
        if self._context.is_mysql:
            hint = (
                f"Enclose their bodies in BEGIN IF {_MOVE_VARIABLE} IS NULL THEN ... END IF; END."
            )
        else:
            hint = f"Run GRANT SET ON PARAMETER {_REPLICATION_ROLE} TO this user."
        return refused(f"{what}, because triggers change them", hint)


def triggers_of(context: Context, relation: Relation) -> list[str]:
    """The code of the triggers on a table and its partitions."""
    parts = (r for r in context.catalog.relations.values() if relation.name in (r.name, r.parent))
    return [code for each in parts for code in each.triggers.values()]


def parents_first(context: Context, relations: list[Relation]) -> list[Relation]:
    """Sort tables so that each follows those it refers to. A cycle leaves the order as it is."""
    by_name = {each.name: each for each in relations}
    graph = {
        name: {
            parent.name
            for key in each.foreign_keys
            if (parent := context.map.table(key.parent)) and parent.name in by_name.keys() - {name}
        }
        for name, each in by_name.items()
    }
    try:
        return [by_name[name] for name in TopologicalSorter(graph).static_order()]
    except CycleError:
        return list(by_name.values())
