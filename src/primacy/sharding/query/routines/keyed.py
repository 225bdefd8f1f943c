"""Routes a statement that calls routines which are declared to concern one shard key.

A routine sees only the rows of the shard on which it runs. Its declaration names an argument, and
promises that it needs only the rows with that key. `SELECT balance(7)` therefore goes to the shard
of key 7. `SELECT balance(id) FROM accounts` may run on all shards, because each call is then on the
shard of its own row. Any use in which a call could run elsewhere is refused.

Tables are *co-located* if equal keys are on the same shard. A call's `table` is the one by whose
key its routine is declared. A `MARKER` is the planner's form of a parameter.
"""

from functools import cached_property

from sqlglot import exp

from primacy.sharding.query.analysis.code import scan
from primacy.sharding.query.analysis.constants import Constant, constant_of
from primacy.sharding.query.analysis.names import Names
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.api import Result, SideReads
from primacy.sharding.query.context import Context, Plan, Run, Step
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.routines.arguments import KeyArgument, key_arguments
from primacy.sharding.query.sql.parameters import MARKER, Values
from primacy.sharding.query.sql.syntax import has_span, span


class KeyedCalls(Plan):
    """The plan of such a statement. Each key is a constant, or a table's key column."""

    def __init__(
        self, context: Context, text: str, inner: Plan, names: Names | None, routines: set[str]
    ) -> None:
        """`inner` is the plan without regard to the calls, and `names` its tree if it has one."""
        self._context = context
        self._inner = inner
        self._names = names
        self._routines = routines
        self.writes = inner.writes
        text = names.text if names else text
        calls = key_arguments(context, text)
        if indirect_routines := routines - {each.routine for each in calls}:
            raise refused(f"{min(indirect_routines)} is not called directly with its key", _HINT)
        self._keys = [(each, key) for each in calls if (key := self._constant(each))]
        uses = scan(context.catalog, text)
        tables = map(context.table_of, uses.reads.values())
        self._has_tables = bool(uses.writes) or any(each.scheme != "reference" for each in tables)
        """Whether the statement's own tables also limit where it can run."""

    def _constant(self, call: KeyArgument) -> Constant | None:
        """Return the call's key, or None if it is a co-located key column. Refuses any other."""
        engine, key_type = self._context.engine, call.table.key_type
        if constant := constant_of(call.text, engine, key_type):
            return constant
        # For `$1::bigint`, test the cast on a dummy literal in the parameter's place.
        if (parameter := MARKER.match(call.text)) and constant_of(
            f"'0'{call.text[parameter.end() :]}", engine, key_type
        ):
            return Constant(parameter[1])  # A parameter with a harmless cast.
        if names := self._names:
            key_span = call.start, call.start + len(call.text)
            for column in names.tree.find_all(exp.Column):
                if has_span(column) and span(column) == key_span:
                    source = Placement(names).key_of(names.resolve(column))
                    if source and source.table and source.table.is_colocated_with(call.table):
                        return None
        raise refused(f"the shard key of {call.routine} is not known before it runs", _HINT)

    def single_shard(self, values: Values) -> str | None:
        """Return the shard of the constant keys, or None if the statement needs several shards.

        A statement with constant keys is refused unless they and its tables agree on one shard.
        """
        shard_map = self._context.map
        shards: set[str | None] = {
            shard
            for call, key in self._keys
            for shard in shard_map.shards_equal(call.table, key.value(values))
        }
        if self._has_tables:
            shards.add(self._inner.single_shard(values))
        if len(shards) > 1 or (None in shards and self._keys):
            raise refused(
                f"{min(self._routines)} runs on the shard of its key,"
                " but the key is not valid or the statement needs other shards too",
                "Use one key in each statement.",
            )
        return shards.pop()

    @cached_property
    def side_reads(self) -> SideReads | None:
        return self._inner.side_reads

    def execute(self, run: Run) -> Result:
        # Explaining refuses the statement if a call could run on the wrong shard.
        self.explain(run)
        return self._inner.execute(run)

    def explain(self, run: Run) -> list[Step]:
        """Explain a run on several shards, or refuse it if a call could miss its row's shard."""
        names = self._names
        steps = self._inner.explain(run)
        # A "combine" step runs over rows from several shards, so a call in it would be misplaced.
        combining = (each.sql for each in steps if each.action.startswith("combine"))
        is_local = not any(
            scan(self._context.catalog, sql).calls & self._routines for sql in combining
        )
        if names and isinstance(names.tree, exp.DML):
            is_local = len(names.sources) == 1
        elif self.writes and not self._inner.writes:
            is_local = False  # The query would run outside a transaction.
        if not names or not is_local:
            raise refused(f"{min(self._routines)} cannot run on the shards of its rows here")
        return steps


_HINT = "Pass a literal, a parameter, or the key column of a co-located table."
