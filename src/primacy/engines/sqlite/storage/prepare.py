"""Inspects a statement by preparing it without running it.

While SQLite prepares a statement, its authorizer reports the tables and functions that it uses.
`prepare` collects these as `Facts`, from which `statements.py` makes a plan. `is_bounded` and
`check_program` read the statement's bytecode, its *program*, as EXPLAIN shows it.
"""

import apsw
lazy from apsw.ext import query_info

from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller
from primacy.engines.sqlite.storage.images import Params
from primacy.engines.sqlite.storage.pragmas import PER_CLIENT, columns_of
from primacy.engines.sqlite.storage.statements import Facts, Form, Plan
from primacy.errors import Rejected
from primacy.sqlwire.commands import SeveralStatements, control_of, pragma_of
from primacy.sqlwire.keywords import is_blank, parameter_names
from primacy.sqlwire.protocol import Description

_OE_ROLLBACK = 1
"""The conflict action in SQLite's bytecode that rolls back the whole transaction."""
_HALTING = frozenset({"Halt", "HaltIfNull"})
_BOUNDED_OPCODES_MAX = 500
# Opcodes of loops, triggers, whole-table operations and other work without a known limit.
_UNBOUNDED = frozenset(
    {"Prev", "SorterNext", "Yield", "Program", "Count", "Clear", "IntegrityCk"}
    | {"VOpen", "VUpdate", "Function", "PureFunc", "Concat", "Expire"}
)


def prepare(connection: apsw.Connection, rules: Authorizer, sql: str, params: Params) -> Facts:
    """Inspect exactly one statement. Raises `Rejected` otherwise, or if it is forbidden.

    The statement cache is bypassed, because a cached statement would skip the authorizer.
    """
    if is_blank(sql):
        raise Rejected("the SQL text contains no statement", hint="Send one statement of SQL.")
    # The first statement's text, whether it is read-only or an EXPLAIN, and its columns. apsw calls
    # `stop` between preparing and running it, and aborts because that returns False.
    prepared: list[tuple[str, bool, bool, tuple[tuple[str, str], ...]]] = []

    def stop(cursor: apsw.Cursor, sql: str, _bindings: object) -> bool:
        columns = cursor.get_description()
        prepared.append((sql, cursor.is_readonly, bool(cursor.is_explain), columns))
        return False

    cursor = connection.cursor()
    cursor.exec_trace = stop
    rules.actions = []
    rules.refusal = None
    try:
        cursor.execute(sql, params, can_cache=False)
    except apsw.ExecTraceAbort:
        pass  # `stop` collected the facts and aborted before execution.
    except apsw.AuthError as error:
        raise rules.explain(error) from None
    finally:
        actions, rules.actions = rules.actions, None
        cursor.close(force=True)  # Do not raise the abort again.
    first, is_readonly, is_explain, columns = prepared[0]
    if not is_blank(sql[len(first) :]):
        raise SeveralStatements
    return Facts(
        sql=sql,
        actions=tuple(actions or ()),
        is_readonly=is_readonly,
        is_explain=is_explain,
        columns=tuple(name for name, _ in columns),
        types=tuple(declared for _, declared in columns),
        has_parameters=bool(params),
    )


def describe(connection: apsw.Connection, rules: Authorizer, sql: str) -> Description:
    """The parameters and result columns of a statement, which is not run."""
    if is_blank(sql) or control_of(sql) is not None:
        return Description([], [], [], is_readonly=True, is_explain=False)
    name, argument = pragma_of(sql) or ("", None)
    if name in PER_CLIENT:  # Preparing a pragma would apply it.
        columns = list(columns_of(name, argument))
        return Description([], columns, [None] * len(columns), is_readonly=True, is_explain=False)
    rules.refusal = None
    try:
        info = query_info(connection, sql)
    except apsw.AuthError as error:
        raise rules.explain(error) from None
    if not is_blank(info.query_remaining or ""):
        raise SeveralStatements
    # apsw leaves out the prefixes, such as the colon, so find each name in the text again.
    unused = parameter_names(sql)
    parameters = []
    for bare in info.bindings_names:
        parameters.append(next((each for each in unused if each[1:] == bare), bare))
        unused = [each for each in unused if each != parameters[-1]]
    return Description(
        parameters,
        [column for column, _ in info.description],
        [declared for _, declared in info.description],
        is_readonly=info.is_readonly,
        is_explain=bool(info.is_explain),
    )


def is_bounded(connection: apsw.Connection, sql: str, params: Params, plan: Plan) -> bool:
    """Whether the statement's program touches a fixed number of rows and calls no function.

    Two loops are known to be short. AUTOINCREMENT reads sqlite_sequence, which has one row per
    table, and RETURNING reads a temporary table of the rows that were written.
    """
    has_returning = plan.form is Form.WRITE and bool(plan.columns)
    opcodes = [row[1] for row in connection.execute(sql, params, explain=1, can_cache=False)]
    return (
        len(opcodes) <= _BOUNDED_OPCODES_MAX
        # Each loop has one `Next`. Allow one for AUTOINCREMENT and one for RETURNING.
        and opcodes.count("Next") <= plan.is_counting + has_returning
        and opcodes.count("OpenEphemeral") <= has_returning
        and _UNBOUNDED.isdisjoint(opcodes)
    )


def check_program(
    connection: apsw.Connection, rules: Authorizer, sql: str, params: Params
) -> frozenset[str]:
    """Return the tables in which a conflict may replace rows and so run a foreign key action.

    Raises `Rejected` if a conflict could roll back the group, which other clients share.
    """
    with rules.as_caller(Caller.OWN):
        program = list(connection.execute(sql, params, explain=1, can_cache=False))
    # In a halting instruction, P1 is the error code, or 0 for success, and P2 the conflict action.
    for _, opcode, p1, p2, *_ in program:
        if opcode in _HALTING and p1 != 0 and p2 == _OE_ROLLBACK:
            raise Rejected(
                "ON CONFLICT ROLLBACK, OR ROLLBACK and RAISE(ROLLBACK) are not supported:"
                " the statement would roll back more than its own transaction",
                hint="Use ABORT instead: it undoes the statement, and the client may roll back.",
            )
    # A foreign key action is a `Program`. Only for a REPLACE does `Delete` have no flags in P2.
    if all(row[1] != "Program" for row in program):
        return frozenset()
    return frozenset(
        table
        for _, opcode, _, p2, _, table, *_ in program
        if opcode == "Delete" and table and not p2
    )
