"""Keeps a client's functions and temporary tables out of what all nodes must agree on.

Other nodes have neither. So the schema may not depend on them, and a write that does is logged as
rows.

For example, with a client's own `f`, `UPDATE t SET a = f(a)` is allowed but is not replayable, and
`CREATE INDEX i ON t (f(a))` is refused. LIKE counts as such a function while the client has `PRAGMA
case_sensitive_like` on.

A *replayable* write may be logged as its statement, for the replicas to run again.
`client.stubs.names` are the client's functions. `facts.actions` are the calls of SQLite's
authorizer while the statement was prepared. Their `first` and `second` depend on the `code`:
usually a table and a column, but `second` is the function of a call and the table of an ALTER
TABLE.
"""

from dataclasses import replace

import apsw

from primacy.engines.sqlite.storage.client_context import ClientContext
from primacy.engines.sqlite.storage.schema import Schema
from primacy.engines.sqlite.storage.statements import Facts, Form, Plan, words_of
from primacy.errors import Rejected
from primacy.sqlwire.function_calls import uses_function
from primacy.sqlwire.keywords import first_word

_WRITING = (apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE)
_MAINTAINING = (apsw.SQLITE_ANALYZE, apsw.SQLITE_REINDEX)


def check_definition(sql: str, client: ClientContext) -> None:
    """Refuse a table or index that uses a client's function. Call it before preparing the SQL."""
    word = first_word(sql)
    if word in ("ALTER", "DROP"):
        client.stubs.protect_schema()
    if word not in ("CREATE", "ALTER"):
        return
    used = {name for name in {"like", *client.stubs.names} if uses_function(sql, name)}
    if not used:
        return
    words = words_of(sql)
    # A trigger or a query is not part of a table's or an index's definition.
    if words[1] == "TRIGGER" or "SELECT" in words or "VALUES" in words:
        return
    if private := used & client.stubs.names:
        raise _refusal(min(private), "a table or an index cannot be defined with it")
    # Only the ordinary LIKE is used. It must stay marked as deterministic for the schema's sake.
    client.stubs.protect_schema(will_use_like=True)


def restricted(plan: Plan, facts: Facts, schema: Schema, client: ClientContext) -> Plan:
    """Return the plan, marked as not replayable if it uses something that only this client has.

    Raises `Rejected` if a client's function would be used for a table's or an index's definition.
    """
    called = {each.second.lower() for each in facts.actions if each.code == apsw.SQLITE_FUNCTION}
    reason = ""
    for name in sorted(client.stubs.names):
        if tables := _evaluated(plan, facts, schema.tables_using(name), is_called=name in called):
            raise _refusal(name, f"table {min(tables)} or one of its indexes is defined with it")
        if name in called:
            reason = f"it uses this connection's own {name}()"
            if name == "like" and client.stubs.like.is_case_sensitive:
                reason = "it uses LIKE while PRAGMA case_sensitive_like is on"
    if client.temporary.is_named_in(facts.sql):
        reason = "it uses a temporary table"
        has_effect = any(each.code in _MAINTAINING for each in facts.actions)
        # It concerns only the temporary database, so nothing is logged.
        if first_word(facts.sql) in ("ANALYZE", "REINDEX") and not has_effect:
            return Plan(form=Form.DEFINE_TEMPORARY, writes_temporary=True)
    if not reason:
        return plan
    return replace(plan, is_replayable=False, is_order_free=False, why_not_replayable=reason)


def _evaluated(
    plan: Plan, facts: Facts, tables: frozenset[str], *, is_called: bool
) -> frozenset[str]:
    """Those of the tables whose stored expressions the statement may evaluate or rely on."""
    if not tables or facts.is_explain:
        return frozenset()
    if first_word(facts.sql) == "REINDEX":
        return tables
    # A query can rely on a partial index, and CREATE INDEX can evaluate a generated column.
    counts_reads = is_called or plan.form is Form.DEFINE
    codes = (*_WRITING, apsw.SQLITE_READ) if counts_reads else _WRITING
    used = {each.first for each in facts.actions if each.code in codes}
    used |= {each.second for each in facts.actions if each.code == apsw.SQLITE_ALTER_TABLE}
    return (tables & used) - {plan.dropped}


def _refusal(name: str, consequence: str) -> Rejected:
    hint = "The schema can use only functions that the server has; see sqlite.functions."
    return Rejected(
        f"{name}() has a meaning of its own on this connection, and {consequence}",
        hint=f"Turn PRAGMA case_sensitive_like off. {hint}" if name == "like" else hint,
    )
