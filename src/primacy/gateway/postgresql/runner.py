"""Describes and runs the statements that the planner handles.

A statement takes the first of these ways that applies:

1. Its text has a route. The shard follows from the key, and the statement is relayed unplanned.
2. The planner confines it to one shard. It is relayed, and its route is remembered if it has one.
3. The plan is executed, and its rows are encoded for the client.

A *route* is a remembered plan for one shard, and names the parameter that has the shard key. To
*relay* a statement is to pass its rows on undecoded. A *signature* is the types of a statement's
parameters and columns, and its `epoch` is the schema for which that was found.

User-defined types have other OIDs on each shard. Clients always see those of the first shard, so
the others are *translated*. `executor.anchor()` is the shard to ask when any would do, and
`relay_aside` asks it without making it join the transaction. `executor.run` repeats its work if the
shard map was outdated.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import cast

from primacy.driver.exceptions import Error
from primacy.errors import Rejected
from primacy.gateway.postgresql import encoding
from primacy.gateway.postgresql.errors import SqlError, given_fields, move_position
from primacy.gateway.postgresql.executor import GatewayExecutor
from primacy.gateway.postgresql.oids import FIRST_USER_OID, may_differ
from primacy.gateway.postgresql.output import Output
from primacy.gateway.postgresql.shard import Column, Request
from primacy.gateway.postgresql.shared import Route, Schema
from primacy.gateway.postgresql.text import PLANNED_WORDS, Signature, Statement
from primacy.gateway.postgresql.values import TEXT, Parameter, value_of
from primacy.routing.pgwire import queries
from primacy.routing.pgwire.queries import Bind, Field
from primacy.sharding.map.keys import InvalidKey
from primacy.sharding.query import router
from primacy.sharding.query.analysis.clock import names_time
from primacy.sharding.query.context import Run
from primacy.sharding.query.ddl.plan import Broadcast, Maintenance
from primacy.sharding.query.planner import Explain
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import find, top_level
from primacy.sharding.query.sql.parameters import Values
from primacy.sharding.sessions import Result
from primacy.sharding.sessions.results import Parameters

_WRITES = ("INSERT", "UPDATE", "DELETE", "MERGE")
_UPKEEP = ("ANALYZE", "VACUUM", "REINDEX", "CLUSTER", "CHECKPOINT")


class Runner:
    def __init__(self, executor: GatewayExecutor) -> None:
        self._executor = executor

    # Signatures.

    def describe(self, statement: Statement) -> Signature:
        """Raises an error if a schema change has altered the columns that were described."""
        executor = self._executor
        if executor.open_query is not None:
            executor.end_query()
        return executor.run(partial(self._signature, statement))

    def _signature(self, statement: Statement) -> Signature:
        """Return the signature under the current schema, asking a shard only if it is not cached.

        As in PostgreSQL, it is an error if the result types of a prepared statement have changed.
        """
        schema = self._executor.planner.schema()
        old = statement.signature
        if old is not None and statement.epoch is schema:
            return old
        if statement.verb not in PLANNED_WORDS:
            return old or Signature(statement.declared)
        key = statement.sql, statement.declared
        if (new := schema.signatures.get(key)) is None:
            new = self._ask_for_signature(statement)
            with schema.lock:
                schema.signatures.put(key, new, len(statement.sql))
        if old is not None and old != new:
            hint = "Prepare the statement again."
            text = "cached plan must not change result type"
            # Compare the columns' types, without their names, tables and positions.
            if [each[3:] for each in old.fields or ()] != [each[3:] for each in new.fields or ()]:
                raise SqlError("0A000", text, hint, R="RevalidateCachedQuery")
            new = Signature(old.types, new.fields)  # The client goes on encoding those.
        statement.signature, statement.epoch = new, schema
        return new

    def _ask_for_signature(self, statement: Statement) -> Signature:
        executor = self._executor
        shard = executor.anchor()
        first = executor.sessions.map.first_shard
        types = statement.declared
        if shard != first and max(types, default=0) >= FIRST_USER_OID:
            source, target = executor.translator.between(first, shard, types)
            types = tuple(source.oid_in(target, each) for each in types)
        reply = executor.relay_aside(shard, Request(statement.sql, types, is_described=True))
        types = tuple(encoding.first_shard_types(executor, shard, reply.types))
        if reply.columns is None:
            return Signature(types)
        fields = queries.decode_fields(reply.columns)
        return Signature(types, encoding.translated_fields(executor, shard, fields))

    # Execution.

    def execute(self, statement: Statement, bind: Bind | None) -> Output:
        """`bind` is None for a simple query."""
        executor = self._executor
        if executor.open_query is not None:
            executor.end_query()
        try:
            return executor.run(lambda: self._attempt(statement, bind))
        except Error as error:
            # A position in rewritten SQL would mislead the client, so it is removed.
            if statement.sql is not statement.source:
                move_position(error, None)
            if bind is None and isinstance(error, Rejected):
                self._raise_mistake(statement, error)
            raise
        finally:
            executor.end_statement()

    def _raise_mistake(self, statement: Statement, error: Error) -> None:
        """If the statement is invalid, raise a server's error, which is better than the planner's.

        SQLSTATE class 42 is a mistake in syntax or names, and 22 one in a value. An error with a
        position, the field P, has come from a server already.
        """
        fields = given_fields(error) or {b"C": b"42"}
        if b"P" in fields or not fields[b"C"].startswith(b"42"):
            return
        request = Request(statement.source, is_described=True)
        try:
            self._executor.relay_aside(self._executor.anchor(), request)
        except Error as mistake:
            if (given_fields(mistake) or {}).get(b"C", b"").startswith((b"42", b"22")):
                raise

    def _attempt(self, statement: Statement, bind: Bind | None) -> Output:
        """Relay the statement by its remembered route, or else plan it."""
        executor = self._executor
        schema = executor.planner.schema()
        if bind is not None and statement.epoch is not schema:
            self._signature(statement)
        literals: Values = {}
        # Routes are kept by the text with placeholders, so literals are taken out of it first.
        if bind is not None and bind.values:
            key = statement.template
        else:
            key, literals = router.generalized(statement.sql)
        if (route := schema.routes.get(key)) is not None and not executor.is_serializable:
            value = (
                literals.get(route.key) if literals else parameter_value(statement, bind, route.key)
            )
            try:
                shard = executor.sessions.map.shard_for(route.table, value)
            except InvalidKey:
                pass
            else:
                given = bind.values if bind else ()
                if not executor.clock.overrides(shard) or not (
                    route.reads_clock or any(map(names_time, given))
                ):
                    # A statement that is used repeatedly is kept prepared on the shard.
                    statement.is_named |= statement.is_repeated
                    return self._relay(shard, statement, bind, writes=route.writes)
        return self._plan(statement, bind, schema, key)

    def _plan(self, statement: Statement, bind: Bind | None, schema: Schema, key: str) -> Output:
        """Plan a statement, and relay or execute it. Any route is remembered under `key`."""
        executor = self._executor
        has_values = bind is not None and bind.values and statement.template
        sql = statement.template if has_values else statement.sql
        parameters = self._parameters(statement, bind) if bind and has_values else None
        plan = executor.plan(sql, parameters)
        if (
            not executor.has_effects(plan)
            and (shard := executor.route(plan, parameters)) is not None
        ):
            # The `pin` is the table and the parameter that alone decide the shard.
            if plan.plan.pin and key and (parameters or plan.template.text == sql):
                table, name = plan.plan.pin
                slot = str(plan.template.slots.get(name, name))
                route = Route(table, slot, plan.writes, plan.reads_clock(parameters))
                with schema.lock:
                    schema.routes.put(key, route, len(key))
            if executor.is_serializable and not plan.writes:
                shard = executor.one_shard.for_query(plan.context, sql, shard)
            executor.release()
            return self._relay(shard, statement, bind, writes=plan.writes)
        custom_types = [each.type for each in (parameters or {}).values() if may_differ(each.type)]
        # Read all shards' types now, since the parameters are translated in other threads.
        for name in executor.sessions.map.shards if custom_types else ():
            executor.translator.between(executor.sessions.map.first_shard, name, custom_types)
        executor.reports.tags.clear()
        try:
            return self._output(statement, bind, plan, self._run(statement, plan, sql, parameters))
        except Error as error:
            move_position(error, None)
            raise

    def _parameters(self, statement: Statement, bind: Bind) -> dict[str, Parameter]:
        executor = self._executor
        types = statement.signature.types if statement.signature else ()
        bases: Iterable[int] = types
        if max(types) >= FIRST_USER_OID:
            first = executor.sessions.map.first_shard
            bases = map(executor.translator.between(first, first, types)[0].base_of, types)
        formats = queries.each_format(bind.formats, len(types))
        parameters = map(Parameter, types, bind.values, formats, bases, strict=False)
        return {str(number): each for number, each in enumerate(parameters, 1)}

    def _relay(
        self, shard: str, statement: Statement, bind: Bind | None, *, writes: bool
    ) -> Output:
        """Relay the statement, translating OIDs both ways unless `shard` is the first shard."""
        executor = self._executor
        request = Request(statement.sql)
        is_first = shard == executor.sessions.map.first_shard
        signature = statement.signature
        if bind is not None and signature is not None:
            is_kept = statement.is_named and not executor.planner.has_own_schema
            version = executor.sessions.map.schema_version if is_kept else None
            request = Request(statement.sql, signature.types, bind, version)
            if not is_first and any(map(may_differ, signature.types)):
                request = self._with_shard_oids(shard, statement, bind, request)
        reply = executor.relay(shard, request, write=writes)
        chunks = reply.chunks
        if bind is None:
            columns = reply.columns
            description = encoding.description_of(executor, shard, columns) if columns else b""
            return Output(b"", chunks, description, reply)
        if not is_first and signature and signature.fields and any(bind.result_formats):
            formats = bind.result_formats
            chunks = encoding.with_first_shard_oids(
                executor, shard, chunks, signature.fields, formats
            )
        return Output(b"", chunks, b"", reply)

    def _with_shard_oids(
        self, shard: str, statement: Statement, bind: Bind, request: Request
    ) -> Request:
        executor = self._executor
        executor.translator.between(executor.sessions.map.first_shard, shard, request.types)
        client_parameters = self._parameters(statement, bind).values()
        parameters = [executor.translator.for_shard(shard, each) for each in client_parameters]
        shard_bind = bind._replace(values=[each.data for each in parameters], encoded=b"")
        return request._replace(types=tuple(each.type for each in parameters), bind=shard_bind)

    def _run(
        self, statement: Statement, plan: router.Statement, sql: str, parameters: Parameters
    ) -> Result:
        executor = self._executor
        is_upkeep = isinstance(plan.plan, Maintenance) and statement.verb in _UPKEEP
        # Run it in the client's transaction, so that the shards decide whether that is allowed.
        if is_upkeep and executor.is_in_transaction_block:
            Broadcast(plan.template.text).execute(Run(plan.context, executor, {}))
            return Result(iter(()))
        return executor.execute(sql, parameters, stream=True)

    def _output(
        self, statement: Statement, bind: Bind | None, plan: router.Statement, result: Result
    ) -> Output:
        """Encode the result of an executed plan: an explanation, a command tag alone, or rows."""
        executor = self._executor
        columns = cast("Sequence[Column] | None", result.description)
        if isinstance(plan.plan, Explain) and columns and not isinstance(columns[0][1], Field):
            return _explanation(statement, result)
        tag = self._tag(statement, result)
        if columns is None:
            return Output(tag)
        chunks = encoding.text_chunks(result)
        if bind is not None:
            fields = statement.fields or ()
            return Output(tag, encoding.in_formats(executor, chunks, fields, bind.result_formats))
        shard = columns[0].shard if columns else ""
        fields = encoding.translated_fields(executor, shard, [each.field for each in columns])
        return Output(tag, chunks, queries.row_description(fields))

    def _tag(self, statement: Statement, result: Result) -> bytes:
        """Return the command tag. A query's ends in a space, since its row count comes later."""
        verb = statement.verb
        if verb in ("WITH", ""):
            tokens = top_level(statement.source, "postgresql")
            main = tokens[find(tokens, "SELECT", "VALUES", "TABLE", *_WRITES) :]
            verb = main[0].keyword if main else "SELECT"
        if verb in _WRITES:
            return f"{verb} {'0 ' if verb == 'INSERT' else ''}{max(result.rowcount, 0)}".encode()
        if verb in ("SELECT", "VALUES", "TABLE"):
            return b"SELECT "
        return self._executor.reports.tags.get(verb.encode(), verb.encode())


def parameter_value(statement: Statement, bind: Bind | None, number: str) -> object:
    """Return the value of the parameter `$number`, or None if it is NULL or not available."""
    index = int(number) - 1
    if bind is None or statement.signature is None or (data := bind.values[index]) is None:
        return None
    formats = bind.formats
    code = formats[index if len(formats) > 1 else 0] if formats else 0
    return value_of(statement.signature.types[index], data, code)


def check_explain_options(statement: Statement) -> None:
    """Refuse ANALYZE and other formats than text, for an EXPLAIN that needs several shards."""
    options = top_level(statement.source, "postgresql")[1].text.upper()
    if options.startswith(("(", "ANALY")) and any(
        w in options for w in ("ANALY", "JSON", "XML", "YAML")
    ):
        raise refused(
            "only a plain EXPLAIN can show a plan for several shards", "Remove the options."
        )


def _explanation(statement: Statement, result: Result) -> Output:
    check_explain_options(statement)
    lines = (
        f"{action}{shards and f' on {shards}'}{sql and f': {sql}'}"
        for action, shards, sql in result.rows
    )
    rows = queries.data_rows([each.encode()] for each in lines)
    return Output(
        b"EXPLAIN", iter([rows]), queries.row_description([Field(b"QUERY PLAN", type=TEXT)])
    )
