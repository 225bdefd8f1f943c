"""Classifies a statement from the authorizer's report, once per SQL text.

A statement is replayable if it changes the same rows given the same data, time, seed and row order.
It is order-free if the order does not matter. Only order-free statements are logged as statements,
unless their rows cannot be captured. Replicas verify each replay with a digest.

`plan_of` turns the `Facts` from `prepare.py` into the `Plan` that `runner.py` follows. For example,
`UPDATE t SET a = a + 1` is order-free. `INSERT INTO t SELECT * FROM u` is only replayable, since
its rowids depend on the order of the scan. A write that calls `sin` is neither, since hosts may
compute it differently.

SQLite calls the *authorizer* for each thing that a statement would do. An `Action` is one such
call: `first` and `second` are often a table and a column, and `inside` names the trigger or view
that is responsible. A *group* is the writes of several clients that share one SQLite transaction. A
*linked site* is a cluster that exchanges writes with other clusters.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum
from itertools import pairwise, product

import apsw

from primacy.engines.sqlite.storage.authorizer import Action
from primacy.engines.sqlite.storage.images import Params
from primacy.engines.sqlite.storage.schema import OWN, SEQUENCE, Schema
from primacy.errors import Rejected
from primacy.sqlwire.keywords import PRAGMAS_WRITTEN, SQLITE


class Form(Enum):
    READ = "reads"
    WRITE = "writes rows"
    DEFINE = "changes the schema"
    CREATE_FROM_QUERY = "creates a table from a query"
    RUN_AGAIN = "is run on every node and has no rows: ANALYZE, REINDEX, a PRAGMA in the header"
    PRAGMA = "reads or sets a pragma of one client"
    LOAD_SCHEMA = "adds to sqlite_schema as a dump does"
    DEFINE_TEMPORARY = "changes the schema of one client's temporary database"
    SAVEPOINT = "opens or ends a savepoint"


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The information gathered by preparing a statement."""

    sql: str
    actions: tuple[Action, ...]
    is_readonly: bool
    is_explain: bool
    columns: tuple[str, ...]
    types: tuple[str | None, ...] = ()
    has_parameters: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How to execute and log one SQL text."""

    form: Form
    columns: tuple[str, ...] = ()
    types: tuple[str | None, ...] = ()
    written: frozenset[str] = frozenset()
    writes_temporary: bool = False
    """It changes only the client's temporary database, so nothing is logged."""
    reads_changes: bool = False
    """It calls `changes()`."""
    dropped: str = ""
    """The table of a DROP TABLE."""
    deletes_implicitly: frozenset[str] = frozenset()
    """The tables whose rows DROP TABLE or REPLACE deletes, if a foreign key action may follow."""
    action_targets: frozenset[str] = frozenset()
    """The tables that it deletes from or updates outside triggers, as foreign key actions do."""
    copies: tuple[tuple[str, str], ...] = ()
    """Source and destination tables of INSERT ... SELECT or CREATE TABLE ... AS."""
    is_replayable: bool = False
    is_order_free: bool = False
    why_not_replayable: str = ""
    is_opaque: bool = False
    """It writes a table whose rows cannot be captured, so it must be logged as a statement."""
    is_counting: bool = False
    """It may change an AUTOINCREMENT counter."""
    is_virtual: bool = False
    """It writes a virtual table, whose module buffers rows until a savepoint."""
    may_end_group: bool = False
    """A ROLLBACK conflict clause may apply, so its bytecode must be checked."""
    reads_time: bool = False
    draws: bool = False
    """It may use random numbers."""
    is_simple: bool = False
    """It only writes ordinary tables, returns no rows, and uses no time, randomness or counter."""
    is_single_row: bool = False
    """It is a simple insert of one row of plain values, which cannot be rejected afterwards."""
    returns_own_rows: bool = False
    """It is an insert of given values, so its RETURNING clause shows no row that existed before."""
    savepoint: tuple[str, str] = ("", "")
    """The operation (BEGIN, RELEASE or ROLLBACK) and the savepoint's name."""
    rewritten: str = ""
    """At a linked site: the text that runs instead, which generates keys in the site's range."""
    keyed_by_triggers: tuple[str, ...] = ()
    """At a linked site: each table with generated keys, once per trigger that inserts into it."""
    has_rules: bool = False
    """At a linked site: it writes a table whose conflict rules may refuse or adjust a value."""


_DEFINING = frozenset(
    {
        apsw.SQLITE_CREATE_INDEX,
        apsw.SQLITE_CREATE_TABLE,
        apsw.SQLITE_CREATE_TRIGGER,
        apsw.SQLITE_CREATE_VIEW,
        apsw.SQLITE_CREATE_VTABLE,
        apsw.SQLITE_DROP_INDEX,
        apsw.SQLITE_DROP_TABLE,
        apsw.SQLITE_DROP_TRIGGER,
        apsw.SQLITE_DROP_VIEW,
        apsw.SQLITE_DROP_VTABLE,
        apsw.SQLITE_ALTER_TABLE,
        apsw.SQLITE_CREATE_TEMP_INDEX,
        apsw.SQLITE_CREATE_TEMP_TABLE,
        apsw.SQLITE_CREATE_TEMP_VIEW,
        apsw.SQLITE_DROP_TEMP_INDEX,
        apsw.SQLITE_DROP_TEMP_TABLE,
        apsw.SQLITE_DROP_TEMP_VIEW,
    }
)
_WRITING = frozenset({apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE})

_TIME = frozenset(
    re.findall(
        r"\w+",
        "date time datetime julianday unixepoch strftime timediff current_timestamp current_date "
        "current_time",
    )
)
_RANDOM = frozenset({"random", "randomblob"})
_SAME_EVERYWHERE = (
    _TIME
    | _RANDOM
    | {"->", "->>"}
    | frozenset(
        re.findall(
            r"\w+",
            "abs char coalesce concat concat_ws format printf glob hex ifnull iif if instr "
            "length octet_length like likelihood likely unlikely lower upper ltrim rtrim trim "
            "max min nullif quote replace round sign soundex substr substring typeof unicode "
            "unhex zeroblob count last_insert_rowid json json_array json_array_length "
            "json_extract json_insert json_object json_patch json_quote json_remove json_replace "
            "json_set json_type json_valid",
        )
    )
)
"""Functions that give the same result on every node.

This excludes those that depend on the host's math library, on the connection or file, or on the
order of rows.
"""

_TOKENS = re.compile(rf"{SQLITE.not_code}|[A-Za-z_][A-Za-z_0-9$]*", re.S)
_SINGLE_ROW = re.compile(
    r"\s*INSERT\s+INTO\s+[\w\"]+\s*(?:\([\w\", ]+\)\s*)?VALUES\s*\([\w\s?:@$,.'+]*\)\s*;?\s*", re.I
)
"""Matches an insert of one row, such as `INSERT INTO t (a, b) VALUES (?, 'x')`.

It allows only parameters, numbers and simple strings, and nothing that turns bytes into text.
"""

_RANDOM_FUNCTIONS = re.compile(r"\brandom(?:blob)?\W*\(", re.I)
_OF_ONE_CONNECTION = re.compile(r"\b(?:total_)?changes\W*\(\W*\)", re.I)
"""Matched in table definitions, since the authorizer does not report a CHECK's functions."""

_OF_A_ZONE = re.compile(r"localtime|utc", re.I)
_ZONE_IN_SQL = re.compile(r"""['"](?:localtime|utc)['"]""", re.I)
"""Matches only a quoted modifier, and not a column name such as `created_utc`."""

_OF_ONE_FILE = ("sqlite_", "pragma_", "dbstat")
"""The name prefixes of tables that describe the local file or connection."""

# The message and the hint for statements that cannot run inside a group's transaction.
_NO_PLACE_HERE = {
    "VACUUM": (
        "VACUUM is not supported in a transaction or batch, or with INTO",
        "Commit first and run VACUUM alone. For a copy, use `primacy export FILE`.",
    ),
    "BEGIN": ("cannot start a transaction within a transaction", "Use SAVEPOINT to nest."),
}
_ENDS_IT = ("COMMIT, END and ROLLBACK cannot be sent as statements", "Call commit() or rollback().")


def words_of(sql: str) -> list[str]:
    """A statement's keywords and names in upper case, without strings and comments."""
    found = (match.group() for match in _TOKENS.finditer(sql))
    return [word.upper() for word in found if word[0].isalpha() or word[0] == "_"]


def plan_of(facts: Facts, schema: Schema) -> Plan:
    """Classify a statement. Raises `Rejected` if it cannot run in a client's transaction."""

    def named(*codes: int) -> set[str]:
        """The objects of the statement's own actions, outside triggers and views."""
        return {each.first for each in facts.actions if each.code in codes and not each.inside}

    sources = named(apsw.SQLITE_READ) if named(apsw.SQLITE_SELECT) else set()
    plan = _plan_by_form(facts, schema)
    targets = (
        set() if plan.writes_temporary else named(apsw.SQLITE_INSERT, apsw.SQLITE_CREATE_TABLE)
    )
    return replace(
        plan,
        types=facts.types,
        reads_changes=any(
            each.code == apsw.SQLITE_FUNCTION and each.second == "changes" for each in facts.actions
        ),
        dropped=min(named(apsw.SQLITE_DROP_TABLE), default=""),
        deletes_implicitly=frozenset(named(apsw.SQLITE_DROP_TABLE, apsw.SQLITE_DROP_TEMP_TABLE)),
        action_targets=frozenset(named(apsw.SQLITE_DELETE, apsw.SQLITE_UPDATE)),
        copies=tuple(product(sources, targets)),
    )


def _plan_by_form(facts: Facts, schema: Schema) -> Plan:
    words = words_of(facts.sql)
    form = _form(facts, words)
    if form not in (Form.READ, Form.SAVEPOINT) and _writes_temporary(facts, words):
        return Plan(
            form=form if form is Form.WRITE else Form.DEFINE_TEMPORARY,
            columns=facts.columns,
            writes_temporary=True,
            may_end_group=form is Form.WRITE or words[0] == "DROP",
            reads_time=True,
            draws=True,
        )
    match form:
        case Form.SAVEPOINT:
            return Plan(form=form, savepoint=_savepoint(facts.actions))
        case Form.READ | Form.PRAGMA | Form.LOAD_SCHEMA | Form.DEFINE_TEMPORARY:
            return Plan(form=form, columns=facts.columns, reads_time=True, draws=True)
        case Form.DEFINE | Form.CREATE_FROM_QUERY | Form.RUN_AGAIN:
            return Plan(
                form=form,
                columns=facts.columns,
                reads_time=True,
                draws=True,
                # DROP TABLE deletes rows, which can cascade through foreign keys.
                may_end_group=words[0] == "DROP" and schema.has_conflict_clauses,
            )
        case Form.WRITE:
            return _written(facts, words, schema)


def _writes_temporary(facts: Facts, words: list[str]) -> bool:
    """Whether a statement changes the temporary database.

    A temporary table has no triggers, so a statement writes to only one of the databases.
    """
    if words[0] in ("ANALYZE", "REINDEX"):
        codes = (apsw.SQLITE_ANALYZE, apsw.SQLITE_REINDEX)
        if any(each.code in codes and each.database == "main" for each in facts.actions):
            return False
        return any(each.database == "temp" for each in facts.actions)
    for action in facts.actions:
        database = action.first if action.code == apsw.SQLITE_ALTER_TABLE else action.database
        writes_rows = action.code in _WRITING and action.first != "sqlite_temp_master"
        is_change = writes_rows or action.code in _DEFINING or _is_header_pragma(action)
        if is_change and database.lower() == "temp":
            return True
    return False


def _savepoint(actions: Iterable[Action]) -> tuple[str, str]:
    action = next(each for each in actions if each.code == apsw.SQLITE_SAVEPOINT)
    if action.second.lower().startswith(OWN):
        raise Rejected(
            f"names that begin with {OWN} are reserved for primacy", hint="Choose another name."
        )
    return action.first, action.second


def _form(facts: Facts, words: list[str]) -> Form:
    codes = {action.code for action in facts.actions}
    if facts.is_explain:
        return Form.READ
    if words and words[0] in _NO_PLACE_HERE:
        what, hint = _NO_PLACE_HERE[words[0]]
        raise Rejected(what, hint=hint)
    if apsw.SQLITE_TRANSACTION in codes:
        raise Rejected(_ENDS_IT[0], hint=_ENDS_IT[1])
    if apsw.SQLITE_SAVEPOINT in codes:
        return Form.SAVEPOINT
    if apsw.SQLITE_CREATE_TABLE in codes and apsw.SQLITE_SELECT in codes:
        # Only a statement that begins with CREATE can be CREATE TABLE ... AS.
        return Form.CREATE_FROM_QUERY if words[0] == "CREATE" else Form.DEFINE
    if words and words[0] in ("ANALYZE", "REINDEX"):
        return Form.RUN_AGAIN
    if codes & _DEFINING:
        return Form.DEFINE
    if not facts.is_readonly and (
        any(map(_is_header_pragma, facts.actions)) or _loads_statistics(facts)
    ):
        return Form.RUN_AGAIN
    return Form.READ if facts.is_readonly else Form.WRITE


def _loads_statistics(facts: Facts) -> bool:
    """Whether it inserts constants into a statistics table, as a dump does."""
    actions = [
        (each.code, each.first.lower())
        for each in facts.actions
        if each.code != apsw.SQLITE_SELECT and each.second not in ("char", "replace", "unistr")
    ]
    return not facts.has_parameters and actions in (
        [(apsw.SQLITE_INSERT, "sqlite_stat1")],
        [(apsw.SQLITE_INSERT, "sqlite_stat4")],
    )


def _is_header_pragma(action: Action) -> bool:
    """Whether the pragma is one whose value is stored in the database file."""
    return action.code == apsw.SQLITE_PRAGMA and action.first.lower() in PRAGMAS_WRITTEN


def _written(facts: Facts, words: list[str], schema: Schema) -> Plan:
    """Plan a write, including what its triggers and its tables' definitions do."""
    written = frozenset(each.first for each in facts.actions if each.code in _WRITING)
    _check_written(facts.actions)
    functions = {each.second.lower() for each in facts.actions if each.code == apsw.SQLITE_FUNCTION}
    inside = {each.inside.lower() for each in facts.actions if each.inside}
    tables = [schema.tables[name] for name in written if name in schema.tables]
    texts = [facts.sql, *(schema.texts.get(name, "") for name in sorted(inside))]
    texts += [table.sql for table in tables]  # For their DEFAULTs.
    why_not = _why_not_replayable(facts.actions, functions, texts, schema)
    if not why_not and any(_OF_ONE_CONNECTION.search(table.sql) for table in tables):
        why_not = "a CHECK constraint calls changes() or total_changes()"
    is_opaque = any(table.is_opaque for table in tables)
    is_counting = SEQUENCE in written or any(table.has_counter for table in tables)
    is_virtual = any(name.lower() in schema.virtual for name in written)
    needs_more_than_rows = facts.columns or not functions.isdisjoint(_TIME | _RANDOM | {"changes"})
    is_simple = not (is_opaque or is_counting or is_virtual or needs_more_than_rows)
    return Plan(
        form=Form.WRITE,
        columns=facts.columns,
        written=written,
        is_replayable=not why_not,
        why_not_replayable=why_not,
        is_order_free=not why_not and not inside and _is_order_free(words, functions),
        is_opaque=is_opaque,
        is_counting=is_counting,
        is_virtual=is_virtual,
        is_simple=is_simple,
        is_single_row=is_simple
        and not (functions or inside or schema.has_conflict_clauses or schema.has_deferred_keys)
        and len(tables) == 1
        and tables[0].is_plain
        and _SINGLE_ROW.fullmatch(facts.sql) is not None,
        returns_own_rows=_only_inserts(facts, words),
        may_end_group=schema.has_conflict_clauses or "ROLLBACK" in words,
        reads_time=not functions.isdisjoint(_TIME),
        draws=not functions.isdisjoint(_RANDOM)
        or any(_RANDOM_FUNCTIONS.search(table.sql) for table in tables),
    )


def _only_inserts(facts: Facts, words: list[str]) -> bool:
    """Whether a write only inserts given values.

    The words are checked too, because the authorizer does not report a subquery that uses an index.
    """
    codes = {each.code for each in facts.actions}
    return codes <= {apsw.SQLITE_INSERT, apsw.SQLITE_READ} and {"SELECT", "IN"}.isdisjoint(words)


def _check_written(actions: Iterable[Action]) -> None:
    """Refuse a write to a statistics table, and a change of a name in `sqlite_sequence`."""
    for action in actions:
        if action.code not in _WRITING:
            continue
        if action.first.lower().startswith("sqlite_stat"):
            raise Rejected(
                "statistics tables can only be changed by ANALYZE",
                hint="Run ANALYZE to renew them.",
            )
        is_name = action.code == apsw.SQLITE_UPDATE and action.second.lower() != "seq"
        if action.first == SEQUENCE and is_name:
            raise Rejected(
                f"{SEQUENCE} allows only inserts, deletes and updates of `seq`",
                hint="Delete the row, and insert another.",
            )


def _why_not_replayable(
    actions: Iterable[Action], functions: set[str], texts: list[str], schema: Schema
) -> str:
    """Why a replay could give a different result, or "" if it cannot."""
    if unknown := functions - _SAME_EVERYWHERE:
        return f"it calls {', '.join(sorted(unknown))}"
    for action in actions:
        name = action.first.lower()
        if name in schema.virtual and action.code != apsw.SQLITE_FUNCTION:
            return f"{action.first} is a virtual table"
        is_own = name == SEQUENCE or action.first in schema.tables
        if action.code == apsw.SQLITE_READ and name.startswith(_OF_ONE_FILE) and not is_own:
            return f"it reads {action.first}"
        if action.code == apsw.SQLITE_PRAGMA:
            return "it reads a pragma"
    for text in texts:
        words = words_of(text)
        if words.count("LIMIT") > _ordered(words):
            return "it has LIMIT without ORDER BY"
        if not functions.isdisjoint(_TIME) and _ZONE_IN_SQL.search(text):
            return "it uses the time zone of the host"
    return ""


def _ordered(words: list[str]) -> int:
    """Count the ORDER BY clauses."""
    return sum(1 for each in pairwise(words) if each == ("ORDER", "BY"))


def _is_order_free(words: list[str], functions: set[str]) -> bool:
    """Whether the effect is independent of scan order. The rows of VALUES have a fixed order."""
    if "SELECT" in words:
        return False
    match words[0]:
        case "INSERT" | "REPLACE":
            return True
        case "UPDATE":
            # With UPDATE ... FROM or a conflict clause, the result can depend on the order.
            is_one_table = "FROM" not in words and words[1] != "OR"
            return is_one_table and functions.isdisjoint(_RANDOM)
        case "DELETE":
            return functions.isdisjoint(_RANDOM)
        case _:
            return False


def zone_in(params: Params) -> bool:
    """Whether a parameter may be a modifier that uses the host's time zone, like 'localtime'."""
    values = params.values() if isinstance(params, dict) else params
    return any(isinstance(each, str) and _OF_A_ZONE.search(each) for each in values)
