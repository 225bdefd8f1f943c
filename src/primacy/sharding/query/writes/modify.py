"""Routes UPDATE and DELETE.

The statement runs in one transaction on the shards that can match. Two things are prepared first,
so that all of them see the same values. The rows of other tables that are not local are gathered
and sent along. Calls of sequences are *hoisted*: they are evaluated once, and become parameters.

A write to a reference table continues in `reference.py`. An UPDATE that assigns to the shard key is
first tried in place (`kept_key.py`), and otherwise moves its rows (`key_change.py`).

A *reference table* has a full copy on every shard, and a table `is_partial` if a shard may lack
some of its rows. A `Source` is a table or subquery in the statement, and the *target* is the one
that it changes. `Placement` knows which shards can have matching rows. *Side reads* are the other
tables that each shard reads for itself, without a common snapshot.
"""

from functools import cached_property, partial

from sqlglot import exp

from primacy.errors import Rejected
from primacy.sharding.map.model import Table
from primacy.sharding.query.analysis.constants import constant_of
from primacy.sharding.query.analysis.expansion import source_span
from primacy.sharding.query.analysis.names import Names, Source
from primacy.sharding.query.analysis.ownership import ShardStatement
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.analysis.side_reads import side_reads_among
from primacy.sharding.query.api import NO_TABLES, Result, SideReads
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Plan, Run, Step
from primacy.sharding.query.key_locks import key_locks, lock_keys
from primacy.sharding.query.reads.enumerations import check_enumerations
from primacy.sharding.query.reads.gather import Rewriter, explain_inputs
from primacy.sharding.query.reads.inputs import Input
from primacy.sharding.query.reads.preparation import check_distributable
from primacy.sharding.query.reads.values import on_one_snapshot
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.parameters import Sql, Values, marker
from primacy.sharding.query.sql.syntax import (
    Editor,
    clauses,
    conjuncts,
    is_within,
    subqueries,
)
from primacy.sharding.query.writes import kept_key
from primacy.sharding.query.writes.checks import check_defaults, check_writable
from primacy.sharding.query.writes.determinism import (
    Hoisted,
    calls_where,
    is_nondeterministic,
    is_repeatable,
)
from primacy.sharding.query.writes.dispatch import total
from primacy.sharding.query.writes.insert_syntax import assignments
from primacy.sharding.query.writes.key_change import KeyChange
from primacy.sharding.query.writes.missed_rows import MissedRows
from primacy.sharding.query.writes.reference import (
    ACTION,
    Write,
    check_copyable,
    may_replace,
    write_reference,
)
from primacy.sharding.query.writes.sequences import make_durable, sequence_refusal, uses_sequence

_NEW_KEY = "new_key"
"""The marker, or named placeholder, for the value that each shard assigns to the key."""


class ModifyPlan(Plan):
    expands_views = True
    writes = True

    def __init__(self, names: Names) -> None:
        self._names = names
        self._context = names.context
        self._tree = names.tree
        self._placement = Placement(names)
        self._scope = names.scope(names.tree)
        self._target = self._find_target()
        self._table = table = self._target.table or Table(name="")
        if self._target.relation:
            check_writable(self._context, self._target.relation)
        set_list = ", ".join(map(names.text_of, self._tree.expressions))
        self._assigned = {
            self._context.column_key(name): value
            for name, value in assignments(set_list, names.engine)
        }
        self._check_rowid()
        # The text and the node of the value that is assigned to the shard key. The text is None if
        # the key is left alone.
        self._new_key = self._assigned.get(self._context.column_key(table.key))
        self._key_value = None
        if self._new_key is not None:
            self._key_value = kept_key.assigned_value(names, self._tree, table.key)
        if kept_key.is_own_key(names, self._key_value, self._target):
            self._new_key = None
        self._is_reference = table.scheme == "reference"
        # Whether it takes values from a sequence, which only the first shard may do.
        self._uses_sequence = table.is_sharded and uses_sequence(self._context, names.text)
        if self._target.relation:
            check_defaults(self._context, self._target.relation, self._assigned)
        if self._uses_sequence and not self._is_one_row():
            raise sequence_refusal("a write that does not select one row by its primary key")
        if table.is_sharded and self._new_key is None and not self._uses_sequence:
            # The parameter that alone decides the shard, if there is one.
            self.pin = self._placement.pin()

    def _check_rowid(self) -> None:
        """In SQLite, `rowid` is another name for an INTEGER PRIMARY KEY, and so for the key."""
        for name in self._assigned.keys() & {"rowid", "_rowid_", "oid"}:
            if self._table.is_sharded and not self._names.column_in(self._target, name):
                raise refused(f"{name} cannot be assigned", "Use the column's own name.")

    def _find_target(self) -> Source:
        """Return the table that is changed. In MySQL's joins, that need not be the first one."""
        names = self._names
        sources = self._scope.sources
        if not self._context.is_mysql or len(sources) == 1:
            return sources[0]
        listed = [each.name for each in clauses(self._tree, "tables")]
        references = filter(None, (names.resolve(each.this) for each in self._tree.expressions))
        # These are the tables of the columns that UPDATE assigns, or those that DELETE lists.
        targets = {source for source, _ in references} | {
            each for each in sources if each.alias in listed
        }
        if len(targets) != 1:
            raise refused(
                "a statement must change exactly one table",
                "Write UPDATE t JOIN ... or DELETE t FROM ... for each table.",
            )
        return targets.pop()

    def _shards(self, values: Values) -> list[str]:
        if self._is_reference:
            return list(self._context.map.shards)
        return self._placement.shards(values, [self._target])

    def _destination(self, values: Values) -> str | None:
        """The shard of the assigned key, if that is a constant."""
        constant = constant_of(self._new_key or "", self._names.engine, self._table.key_type)
        if constant is None or constant.value(values) is None:
            return None
        shards = self._context.map.shards_equal(self._table, constant.value(values))
        return shards[0] if len(shards) == 1 else None

    def _may_move_rows(self, values: Values) -> bool:
        """Whether it assigns a key that is not known to belong to the rows' present shard."""
        return self._new_key is not None and self._shards(values) != [self._destination(values)]

    def _may_keep_rows(self, values: Values) -> bool:
        """Whether it is worth trying in place. A random key must not be drawn a second time."""
        if self._key_value is None or is_nondeterministic(self._context, self._new_key or ""):
            return False
        return self._destination(values) in (None, *self._shards(values))

    def single_shard(self, values: Values) -> str | None:
        """Return the shard that can run the statement unchanged, or None if there is none."""
        if self._uses_sequence:
            return None
        shards = {*self._placement.shards(values), *self._shards(values)}
        return shards.pop() if len(shards) == 1 and not self._may_move_rows(values) else None

    @cached_property
    def _key_change(self) -> KeyChange:
        return KeyChange(self._names, self._target, self._assigned)

    @cached_property
    def side_reads(self) -> SideReads | None:
        """The target is among them if `_missed_rows` cannot tell that it was read as a whole."""
        if self._is_reference and not self._placement.tables:
            return None  # The first shard alone evaluates it.
        if self._missed_rows:
            return self.other_tables() or NO_TABLES
        # One InnoDB server, too, can find any part of the rows that arrive during its scan.
        if self._context.is_mysql and not any(self._remote_parts):
            return self.other_tables()
        return side_reads_among(self._names, self._names.sources)

    def other_tables(self) -> SideReads | None:
        return side_reads_among(self._names, set(self._names.sources) - {self._target})

    @cached_property
    def _missed_rows(self) -> MissedRows | None:
        names = self._names
        is_plain = len(self._scope.sources) == 1 and not clauses(self._tree, "with_")
        if names.engine != "postgresql" or not is_plain or any(self._remote_parts):
            return None
        if not self._table.is_sharded or any(map(names.is_volatile, clauses(self._tree, "where"))):
            return None
        return MissedRows(names, self._target)

    def execute(self, run: Run) -> Result:
        result = self._execute(run)
        if self._missed_rows and len(shards := self._shards(run.values)) > 1:
            run.shards.check_complete(partial(self._missed_rows.is_empty, run, shards))
        return result

    def _execute(self, run: Run) -> Result:
        if not self._may_move_rows(run.values):
            return self._execute_in_place(run)
        if self._may_keep_rows(run.values):
            try:
                return self._execute_in_place(run.attempt(), keeps_rows=True)
            except Rejected as error:
                if not kept_key.has_met_changed_key(error):
                    raise
        return self._key_change.execute(run, self._execute_in_place)

    @cached_property
    def _key_locks(self) -> list[int]:
        """The advisory locks that keep the statement from missing a row that changes its shard."""
        return key_locks(self._context, [self._target.relation])

    def _execute_in_place(self, run: Run, *, keeps_rows: bool = False) -> Result:
        """With `keeps_rows`, it fails if a row might belong on another shard afterwards."""
        with run.shards.atomic():
            lock_keys(run, self._key_locks, self._shards(run.values))
            hoisted = self._gather(run, keeps_rows=keeps_rows)
            hoisted.bind(run)
            if self._uses_sequence:
                make_durable(run)
            if self._is_reference and (relation := self._target.relation):
                return write_reference(run, self._as_write(relation, hoisted.text))
            statement = ShardStatement(hoisted.text)
            destination = self._destination(run.values) if keeps_rows else None
            requests = []
            for shard in self._shards(run.values):
                if destination:
                    key = self._new_key if shard == destination else self._failing_key
                    run.values[_NEW_KEY] = Sql(key)
                requests += statement.requests(run, [shard])
            return total(run.shards.write(requests))

    @cached_property
    def _key(self) -> str:
        return self._names.sql_of((self._target, self._table.key))

    @cached_property
    def _failing_key(self) -> str:
        return kept_key.failing(self._key, self._names.engine)

    def _guard_key(self, run: Run, editor: Editor) -> None:
        """Replace the value assigned to the key with one that fails if the row would have to move.

        A constant is assigned as it is on its own shard, and fails on the others.
        """
        if value := self._key_value:
            guarded = kept_key.unchanged_or_failing(self._key, editor.of(value), self._names.engine)
            editor.replace(value, marker(_NEW_KEY) if self._destination(run.values) else guarded)

    def _gather(self, run: Run, *, keeps_rows: bool) -> Hoisted:
        """Read the rows of other tables that have to be sent along, and return the statement.

        Several reads are made on one snapshot, which may take more than one attempt.
        """
        attempts: list[Hoisted] = []

        def gather(attempt: Run) -> Result:
            inputs, hoisted = self._prepare(attempt, keeps_rows=keeps_rows)
            for each in inputs:
                each.inline(attempt)
            attempts.append(hoisted)
            return Result()

        others = [t for t in self._placement.tables if t is not self._target]
        takes_several_reads = len(others) > 1 or len(self._placement.shards(run.values, others)) > 1
        if not any(self._remote_parts):
            gather(run)
            return attempts[-1]
        with run.shards.locking_reads():
            if takes_several_reads:
                on_one_snapshot(run, gather)
            else:
                gather(run)
        return attempts[-1]

    def _as_write(self, relation: Relation, text: str) -> Write:
        """Describe a write to a reference table, with a query for its rows if that is reliable."""
        names = self._names
        tree = self._tree
        replaces = isinstance(tree, exp.Update) and may_replace(self._context, relation, text)
        where = " ".join(map(names.text_of, clauses(tree, "where")))
        is_plain = len(self._scope.sources) == 1 and not (replaces or clauses(tree, "with_"))
        source = ""
        if (
            is_plain
            and not subqueries(*clauses(tree, "where"))
            and is_repeatable(self._context, where)
        ):
            source = f"{names.text[slice(*source_span(self._target))]} {where}"
        deletes = isinstance(tree, exp.Delete)
        assigned = frozenset(map(str.lower, self._assigned))
        return Write(relation, text, assigned, deletes, replaces, source)

    def explain(self, run: Run) -> list[Step]:
        may_move_rows = self._may_move_rows(run.values)
        if may_move_rows and not self._may_keep_rows(run.values):
            return self._key_change.explain(run)
        inputs, hoisted = self._prepare(run)
        if self._is_reference and (relation := self._target.relation):
            check_copyable(run, self._as_write(relation, hoisted.text))
        hoisted_steps = [Step("evaluate once", sql=each) for each in hoisted.expressions.values()]
        # `ACTION` is the text of the step that writes to a reference table.
        action = ACTION if self._is_reference else "write atomically"
        if may_move_rows:
            action += ", unless a row has to change its shard"
        return hoisted_steps + explain_inputs(
            run, inputs, [Step(action, self._shards(run.values), hoisted.text)]
        )

    def _prepare(self, run: Run, *, keeps_rows: bool = False) -> tuple[list[Input], Hoisted]:
        """Return the queries whose rows have to be sent along, and the rewritten statement."""
        context = self._context
        tree = self._tree
        is_copy_only = not any(each.is_partial for each in self._placement.tables)
        if not (self._uses_sequence or is_copy_only):  # Otherwise one shard evaluates it.
            check_distributable(self._names)
        if tree.args.get("limit") and not self._is_reference and len(self._shards(run.values)) > 1:
            raise refused(
                "LIMIT would apply to each shard separately",
                "Select the rows' keys in a subquery with LIMIT.",
            )
        editor = Editor(self._names.text)
        inputs = self._gather_other_tables(run, editor)
        check_enumerations(run, str(editor), inputs)
        if keeps_rows:
            self._guard_key(run, editor)
        text = str(editor)
        is_hoisted = partial(uses_sequence, context)
        places = calls_where(text, context.engine, is_hoisted) if self._uses_sequence else {}
        hoisted = Hoisted(text, places)
        if self._uses_sequence and uses_sequence(context, hoisted.text):
            raise sequence_refusal("this expression")
        return inputs, hoisted

    @cached_property
    def _remote_parts(self) -> tuple[list[exp.Expr], list[Source]]:
        """The subqueries and tables that a shard cannot read locally."""
        placement = self._placement
        scope = self._scope
        queries: list[exp.Expr] = []
        # If the joined rows lie on the same shards as the target's, all joined tables are local.
        is_joined = self._target.is_partial and placement.has_partitioned_rows(scope)
        local = scope.sources if is_joined else [self._target]
        for query in subqueries(*self._tree.iter_expressions()):
            if any(each.query is query for each in local):
                continue
            is_derived = any(each.query and is_within(query, each.query) for each in scope.sources)
            if is_derived or not placement.is_local(query, local):
                queries.append(query)
        return queries, [each for each in scope.sources if each not in local]

    def _gather_other_tables(self, run: Run, editor: Editor) -> list[Input]:
        """Replace whatever a shard cannot read locally with rows gathered beforehand."""
        rewriter = Rewriter(run, self._placement, present=("reference",))
        queries, sources = self._remote_parts
        for query in queries:
            self._check_repeatable(query)
            rewriter.rewrite(query, editor)
        for source in sources:
            rewriter.gather_table(self._scope, source, editor)
        return rewriter.inputs

    def _check_repeatable(self, query: exp.Expr) -> None:
        """Every shard evaluates the subquery over the same rows and must get the same answer."""
        if query.find(exp.Lock) or (self._names.is_volatile(query) and not self._is_reference):
            raise refused(
                "a write to several shards cannot have a subquery with locks or random values",
                "Run the subquery first, in the same transaction.",
            )

    def _is_one_row(self) -> bool:
        """Whether its WHERE clause fixes the whole primary key, and it has no subquery."""
        names = self._names
        fixed = {
            names.resolve(each.this)
            for each in conjuncts(self._tree.args.get("where"))
            if isinstance(each, exp.EQ)
            and not each.expression.find(exp.Column)
            and not names.is_volatile(each)
        }
        key = self._table.primary_key
        return (
            bool(key)
            and all((self._target, name) in fixed for name in key)
            and not subqueries(self._tree)
        )
