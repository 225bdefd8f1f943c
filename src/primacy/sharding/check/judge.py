"""Tells what would become of one statement, by asking the planner and the connection.

`primacy shard check` uses this to show how an application's SQL would fare before it is sharded.
The real planner runs against `ImaginedShards`, and the verdict comes from the shards that its
explained plan names. `WouldRun` means that a statement was accepted and was about to be sent. A
statement is "unchecked" if it fails for another reason than sharding, such as a missing table.

The *effects* of a statement are what it does besides reading and writing rows, such as changing a
setting. A plan is explained as a list of steps, each with its action and its shards.

`ImaginedShards` pretends that the database is spread over the shards named in `SHARDS`, and sends
them nothing. A `Placeholder` is a parameter whose value is unknown. A *reference table* has a full
copy on every shard, and to *gather* rows is to fetch them from the shards to finish a query.
"""

import re
from contextlib import suppress
from typing import Literal, NamedTuple

from primacy.driver.exceptions import NotSupportedError
from primacy.errors import Rejected
from primacy.sharding.check.imagined import SHARDS, ImaginedShards, Placeholder, WouldRun
from primacy.sharding.client.control import CONTROL_WORDS, Control
from primacy.sharding.client.effects import check_effects
from primacy.sharding.query.analysis.code import scan
from primacy.sharding.query.analysis.expansion import expanded
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.api import Parameters
from primacy.sharding.query.context import Run, Step
from primacy.sharding.query.ddl.plan import Broadcast, SchemaChange
from primacy.sharding.query.ddl.validation import check_without_running
from primacy.sharding.query.planner import Explain
from primacy.sharding.query.router import Statement
from primacy.sharding.query.sql.parameters import template_of
from primacy.sharding.query.sql.syntax import Unparsable
from primacy.sharding.query.writes.effects import effects_of
from primacy.sharding.query.writes.insert import InsertPlan
from primacy.sharding.query.writes.reference import ACTION
from primacy.sqlwire.lexer import first_word, without_data

Outcome = Literal["refused", "unchecked", "every shard", "some shards", "one shard"]


class Verdict(NamedTuple):
    outcome: Outcome
    reason: str = ""
    hint: str = ""


ONE_SHARD = Verdict("one shard")
"""Also for what concerns no table's rows, such as a setting or a schema change."""


class Judge:
    """Gives the verdicts that apply to a client of the Python driver."""

    def __init__(self, shards: ImaginedShards) -> None:
        self.engine = shards.map.engine
        self._shards = shards
        self._control = Control(shards)

    def verdict(self, sql: str) -> Verdict:
        """Judge one statement. The reason may quote its values.

        Raises `Unavailable` if the real shard, which answers questions about types, is down.
        """
        # Forget on which shards the previous statement's keys were placed.
        self._shards.map.placed.clear()
        try:
            return self._judge(sql)
        except WouldRun:
            return ONE_SHARD
        except NotSupportedError as error:
            # An error that wraps a driver's comes from the database, and not from the planner.
            is_from_server = error.__cause__ is not None
            return Verdict("unchecked" if is_from_server else "refused", error.what, error.hint)
        except Rejected as error:
            return Verdict("unchecked", error.what)
        except RecursionError:
            return Verdict("refused", "the statement is nested too deeply", "Simplify it.")
        finally:
            self._shards.transaction.rollback()

    def in_session(self, _session: str, _sql: str, verdict: Verdict) -> Verdict:
        """Adjust a verdict for what the same session has done before. Call it in their order.

        The driver needs no adjustment. The gateway's judge overrides this.
        """
        return verdict

    def _judge(self, sql: str) -> Verdict:
        # The connection handles statements such as BEGIN and SAVEPOINT without the planner.
        if first_word(sql, self.engine) in CONTROL_WORDS:
            try:
                if self._control.execute(sql, None) is not None:
                    return ONE_SHARD
            except NotSupportedError:
                raise
            # Statements are judged singly, so the savepoint or transaction that it needs is
            # missing.
            except Rejected:
                return ONE_SHARD
        parameters = _placeholders(sql, self.engine)
        statement = self._shards.plan(sql, parameters)
        return self._judge_planned(statement, parameters)

    def _judge_planned(self, statement: Statement, parameters: Parameters) -> Verdict:
        """Run the checks that execution would make, and then count the statement's shards."""
        context, text = statement.context, statement.template.text
        run = Run(context, self._shards, statement.template.values(parameters))
        plan = context.plan(text)
        if effects := effects_of(context, text):
            # For these two, the shards are those of the query that supplies the arguments.
            if effects.setval:
                return self._spread(run, effects.setval[0])
            if effects.notification and effects.notification.has_rows:
                return self._spread(run, effects.notification.statement)
            check_effects(self._shards.state, effects, run, plan.single_shard(run.values))
        if isinstance(plan, SchemaChange):
            for each in plan.statements or [text]:
                check_without_running(context, each)
        # A command for all shards, such as a schema change or TRUNCATE, is not worth a finding.
        if isinstance(plan, Broadcast):
            return ONE_SHARD
        if plan.names_unknown_table:
            return Verdict("unchecked", "it names a table that does not exist")
        verdict = self._spread(run, text)
        return ONE_SHARD if isinstance(plan, Explain) else verdict

    def _spread(self, run: Run, text: str) -> Verdict:
        """Judge a statement by the number of shards in its explained plan."""
        steps = run.explain(text)
        plan = run.context.plan(text)
        # `ACTION` is the step that writes to a reference table, which does need every shard.
        may_go_anywhere = steps[-1].action != ACTION and len(steps[-1].shards) == len(SHARDS)
        if isinstance(plan, InsertPlan) and may_go_anywhere:
            # Each row goes to one shard, although its key is not known yet. Count one shard for a
            # single row, and two for more. They skip the first shard, as all imagined keys do.
            steps[-1] = Step("", list(SHARDS[1 : 2 if plan.row_count == 1 else 3]))
        if any(len(each.shards) == len(SHARDS) for each in steps):
            return Verdict("every shard", _reason(run, text, steps))
        used = {name for each in steps for name in each.shards}
        return Verdict("some shards") if len(used) > 1 else ONE_SHARD


def _reason(run: Run, text: str, steps: list[Step]) -> str:
    """Explain why a statement needs every shard."""
    context = run.context
    if any(each.action == ACTION for each in steps):
        return "it writes to a reference table, whose writers wait for each other"
    plan = context.plan(text)
    tables = list(map(context.table_of, scan(context.catalog, text).reads.values()))
    with suppress(Unparsable, Rejected):
        query = plan.query if isinstance(plan, InsertPlan) else text
        tables = Placement(expanded(context, query)[0]).unrestricted(run.values)
    keys = sorted({f"{each.name}.{each.key}" for each in tables if each.is_sharded})
    if not keys:
        return "it locks rows of a reference table, or changes a shard key"
    reason = f"no condition selects a value of {' or '.join(keys)}"
    gathers = any(each.action.startswith("gather") for each in steps)
    return f"{reason}, and rows are gathered" if gathers else reason


def _placeholders(sql: str, engine: str) -> Parameters:
    """Unknown values for the placeholders of a statement that comes without its parameters."""
    code = without_data(sql, engine)
    # Positional placeholders are `%s`, `$1` or `?`, and named ones `%(name)s` or `:name`.
    positional = r"%s|\$[0-9]" if engine == "postgresql" else r"%s|\?"
    named = r"%\(\w+\)s" + (r"|[:@$][A-Za-z_]" if engine == "sqlite" else "")
    # `template_of` looks for placeholders only if it gets parameters, and takes their style from
    # the parameters' type. It is therefore given a dummy dict here, and a dummy list below.
    if re.search(named, code):
        return {
            str(name): Placeholder() for name in template_of(sql, {"": 0}, engine).slots.values()
        }
    if re.search(positional, code):
        slots = template_of(sql, [0], engine).slots.values()
        # A number such as $999999999 must not create more values than a server would accept.
        return [Placeholder() for _ in range(min(max(map(int, slots), default=-1) + 1, 65_535))]
    return None
