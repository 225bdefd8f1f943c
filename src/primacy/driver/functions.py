"""The functions and collations that an application registers on a connection.

A request declares the functions that its text names, and the server calls them back. A function
that replaces one of the server's is sent under another name, because indexes may depend on the
original. Collations are not called back. Libraries register some on every connection, so
registering succeeds, and a statement is refused only if it needs one.

A registration is *shadowing* if the server has a built-in of the same name. With the application's
own `lower`, for example, `SELECT lower(a)` is sent as `SELECT primacy_client_lower(a)`, and the
result's column gets its original name back. A call inside a view or trigger cannot be renamed. So
`_check` looks for the built-in in the output of `EXPLAIN`, and refuses a statement that uses it.

A method that returns `Steps` is a generator: it yields the I/O that it needs, and its caller
performs it. A statement's `rows` are its sets of parameters, one for each execution.
"""

import math
import random
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

from msgspec.structs import replace

from primacy.driver.callbacks import ClientFunction
from primacy.driver.channel import Clock
from primacy.driver.core import Core, RunRequest
from primacy.driver.effects import Steps
from primacy.driver.exceptions import DataError, NotSupportedError, StatementRefused
from primacy.sqlwire.function_calls import FunctionCall, calls_in, uses_function
from primacy.sqlwire.keywords import (
    CHANGES_ROWS,
    READS,
    code_tokens,
    first_word,
    folded,
    name_of,
)
from primacy.sqlwire.protocol import (
    FUNCTIONS_MAX,
    OPERATORS,
    Done,
    Function,
    Parameters,
    Row,
    Statement,
)
from primacy.sqlwire.quoting import quoted

Kind = Literal["function", "collation"]

HINT = (
    "Register it on the server too, in a module that sqlite.functions names in the cluster's"
    " configuration."
)
ALIAS_PREFIX = "primacy_client_"
LISTING_KEPT_S = 60.0
"""How long a process remembers which names a cluster's SQLite has."""

_EQUIVALENT_MODULES = ("django.db.backends.sqlite3.", "sqlalchemy.dialects.sqlite.")
_INLINED = {"coalesce", "ifnull", "iif", "if", "likely", "unlikely", "likelihood", "count", "like"}
"""SQLite can compile these into instructions that do not name them."""
_HAS_NO_PLAN = ("", "PRAGMA", "EXPLAIN", "VACUUM", "SAVEPOINT", "RELEASE", "ROLLBACK")
_MISSING = re.compile(r"(?:(?:no such|unknown) (function|collation) ?\w*:|unsafe use of) ([^\s(]+)")
"""SQLite's errors for a function or collation that it lacks or may not use there."""
_CALL = re.compile(r"(\w+|->>?)\((-?\d+)\)")
# The columns `opcode` and `p4` of EXPLAIN.
_OPCODE, _OPERAND = 1, 5

_LISTINGS: dict[str, tuple[float, frozenset[Row]]] = {}
"""By cluster, when its functions and collations were listed, and that list."""


@dataclass(frozen=True, slots=True)
class _Registration:
    kind: Kind
    name: str
    argument_count: int
    """-1 for any number."""
    function: ClientFunction | None = None
    alias: ClientFunction | None = None
    """The same function, under a name that the server does not have."""

    def matches(self, call: FunctionCall) -> bool:
        return call.name == self.name and self.argument_count in (-1, call.argument_count)

    def refusal(self, *, is_built_in: bool = False) -> StatementRefused:
        """Return the error for a statement that needs this registration but cannot use it."""
        if self.kind == "collation":
            limitation = "a client's collations are not supported"
        elif is_built_in:
            limitation = "it cannot replace the built-in one here or in the schema"
        else:
            limitation = "the schema cannot use it"
        return _NotOnServer(
            f"the {self.kind} {self.name} is registered only in this program, and {limitation}",
            hint=HINT,
            code=1,
            name="SQLITE_ERROR",
        )


class _NotOnServer(StatementRefused, NotSupportedError):
    """sqlite3 raises `OperationalError` for a function that does not exist."""


class ClientFunctions:
    """Runs a connection's statements once it has registered something."""

    def __init__(self, core: Core, send: Callable[[RunRequest], Steps[Done]], now_s: Clock) -> None:
        self._core = core
        self._send = send
        self._now_s = now_s
        self._registered: dict[tuple[Kind, str, int], _Registration] = {}
        self._shadowing: list[_Registration] | None = []
        """The shadowing registrations, or None if they have to be determined again."""
        self._distinct: list[ClientFunction] = []
        """The functions whose names the server does not have."""
        self._has_integer_floor = False
        """Whether `math.floor` is registered as `floor`. See `with_integer_floor`."""

    def register_function(self, declaration: Function, code: object) -> None:
        """Note a function, unless the server can compute the same without calling back."""
        name = folded(declaration.name)
        is_random = name == "rand" and code == random.random  # noqa: TID251  # Django registers it.
        is_floor = name == "floor" and code is math.floor
        self._has_integer_floor = is_floor or (self._has_integer_floor and name != "floor")
        is_removed = code is None and declaration.kind == "window"
        function, alias = (
            ClientFunction(replace(declaration, name=each), code)
            for each in (name, ALIAS_PREFIX + name)
        )
        registration = _Registration("function", name, declaration.argument_count, function, alias)
        self._register(
            registration,
            is_wanted=not (_is_equivalent(code) or is_random or is_floor or is_removed),
        )

    def register_collation(self, name: str, code: object) -> None:
        registration = _Registration("collation", folded(name), -1)
        self._register(registration, is_wanted=code is not None and not _is_equivalent(code))

    def _register(self, own: _Registration, *, is_wanted: bool) -> None:
        """Add the registration or, if it is not wanted, remove an earlier one that it replaces."""
        key = (own.kind, own.name, own.argument_count)
        if is_wanted:
            self._registered[key] = own
        if is_wanted or self._registered.pop(key, None) is not None:
            self._shadowing = None

    def needs_server(self, sql: str) -> bool:
        """Whether a query must not bypass `run` as a local read."""
        # None counts too, because an unexamined registration may turn out to be shadowing.
        return self._shadowing != [] or (self._has_integer_floor and "floor" in sql.lower())

    def run(self, request: RunRequest) -> Steps[Done]:
        """Rewrite and check the statements, send them, and restore the names of the columns."""
        if self._shadowing is None:
            self._shadowing = yield from self._find_shadowing()
        original = request
        if self._has_integer_floor:
            statements = [Statement(with_integer_floor(s.sql), s.rows) for s in request.statements]
            request = replace(request, statements=statements)
        if self._registered:
            request = self._with_functions(request, self._shadowing)
        if shadowing := self._shadowing:
            for statement in request.statements:
                yield from self._check(statement, request.functions, shadowing)
            request = yield from self._with_column_names(request)
        try:
            done = yield from self._send(request)
        except StatementRefused as error:
            self._explain_missing(error)
            raise
        if not done.columns or request.statements == original.statements:
            return done
        sql = original.statements[-1].sql
        return replace(done, columns=[_as_written(each, sql) for each in done.columns])

    def _explain_missing(self, error: StatementRefused) -> None:
        """Raise a clearer error if what the server lacks is registered in this program."""
        if missing := _MISSING.search(error.what):
            name = (missing[1] or "function", folded(missing[2]).removeprefix(ALIAS_PREFIX))
            for each in self._registered.values():
                if (each.kind, each.name) == name:
                    raise each.refusal() from error

    def _with_functions(self, request: RunRequest, shadowing: list[_Registration]) -> RunRequest:
        """Declare the functions that the statements may call, also through a temporary view."""
        statements = request.statements
        text = folded("\n".join([each.sql for each in statements]))
        functions = [
            each
            for each in self._distinct
            if self._core.state.temporary or _is_called(each.declaration.name, text)
        ]
        for entry in shadowing:
            if entry.function is None or entry.alias is None or entry.name not in text:
                continue
            if entry.name not in OPERATORS and _is_called(entry.name, text):
                # Its calls are renamed. `OPERATORS`, such as LIKE, cannot be, and keep their names.
                statements = [Statement(_with_alias(s.sql, entry), s.rows) for s in statements]
                functions.append(entry.alias)
            elif any(uses_function(each.sql, entry.name) for each in statements):
                functions.append(entry.function)
        if len(functions) > FUNCTIONS_MAX:
            raise StatementRefused(
                f"a request can use at most {FUNCTIONS_MAX} functions", hint="Register fewer."
            )
        return replace(request, statements=statements, functions=tuple(functions))

    def _with_column_names(self, request: RunRequest) -> Steps[RunRequest]:
        """CREATE TABLE ... AS names a column after its expression, which has to be the original."""
        statements = list(request.statements)
        for index, statement in enumerate(statements):
            sql = statement.sql
            if ALIAS_PREFIX not in sql or not _creates_from_query(sql):
                continue
            tokens = [each for each in code_tokens(sql) if each.text != ";"]
            start = next(each.end for each in tokens if each.keyword == "AS")
            query = sql[start : tokens[-1].end]
            described = yield from self._send(
                RunRequest(
                    [Statement(f"SELECT * FROM ({query})", [])],
                    is_read=True,
                    describe=True,
                    is_internal=True,
                    functions=request.functions,
                )
            )
            columns = described.description.columns if described.description else []
            if any(ALIAS_PREFIX in each for each in columns):
                names = ", ".join(quoted(each.replace(ALIAS_PREFIX, "")) for each in columns)
                named = f"WITH {ALIAS_PREFIX}({names}) AS ({query}) SELECT * FROM {ALIAS_PREFIX}"
                statements[index] = Statement(f"{sql[:start]} {named}", statement.rows)
        return replace(request, statements=statements)

    def _find_shadowing(self) -> Steps[list[_Registration]]:
        """Return the shadowing registrations, and set `_distinct`.

        One that the server's configuration has too is in neither list, so the server's is used.
        """
        listing = yield from self._listing()
        shadowing, distinct = [], []
        for each in list(self._registered.values()):
            if (each.kind, each.name) not in listing:
                distinct += [each.function] if each.function else []
            elif not (yield from self._is_on_server(each)):
                shadowing.append(each)
        self._distinct = distinct
        return shadowing

    def _listing(self) -> Steps[frozenset[Row]]:
        """The kind and name of each function and collation that the server has."""
        cluster = str(self._core.target)
        read_s, listing = _LISTINGS.get(cluster, (-math.inf, frozenset()))
        if self._now_s() - read_s > LISTING_KEPT_S:
            rows = yield from self._ask(
                "SELECT 'function', lower(name) FROM pragma_function_list"
                " UNION SELECT 'collation', lower(name) FROM pragma_collation_list"
            )
            listing = frozenset(map(tuple, rows))
            _LISTINGS[cluster] = self._now_s(), listing
        return listing

    def _is_on_server(self, own: _Registration) -> Steps[bool]:
        """Whether it is in the server's configuration."""
        sql = "SELECT primacy_is_configured(?, ?)"
        return bool((yield from self._ask(sql, [own.kind, own.name]))[0][0])

    def _check(
        self,
        statement: Statement,
        functions: tuple[ClientFunction, ...],
        shadowing: list[_Registration],
    ) -> Steps[None]:
        """Refuse a statement that would use a built-in that the application has replaced."""
        if first_word(statement.sql) in _HAS_NO_PLAN or not statement.rows:
            return
        usual_plan = yield from self._plan(statement, functions)
        for each in shadowing:
            if each.function in functions:
                continue
            plan = usual_plan
            if each.name == "like" and each.function and plan:  # An index can replace the call.
                plan = plan + (
                    (yield from self._plan(statement, (*functions, each.function))) or []
                )
            is_named = (plan is None or each.name in _INLINED) and _is_named(each, statement.sql)
            if is_named or _is_in_plan(each, plan or []):
                raise each.refusal(is_built_in=True)

    def _plan(
        self, statement: Statement, functions: tuple[ClientFunction, ...]
    ) -> Steps[list[Row] | None]:
        """The rows of EXPLAIN for the statement, or None if it has no usable plan."""
        # It may need an earlier statement of its batch, or show a BLOB as text that is invalid.
        with suppress(StatementRefused, DataError):
            if first_word(statement.sql) != "ALTER":  # Its plan has SQLite's own queries.
                explain = f"EXPLAIN {statement.sql}"
                return (yield from self._ask(explain, statement.rows[0], functions))
        return None

    def _ask(
        self,
        sql: str,
        parameters: Parameters | None = None,
        functions: tuple[ClientFunction, ...] = (),
    ) -> Steps[list[Row]]:
        """Run a query of the driver's own, and return all its rows."""
        core = self._core
        asked = RunRequest(
            [Statement(sql, [parameters or []])],
            is_read=True,
            is_internal=True,
            functions=functions,
        )
        done = yield from self._send(asked)
        rows = list(done.rows)
        while done.cursor:
            done = yield from core.fetch(done.cursor, generation=core.generation)
            rows += done.rows
        return rows


def _is_equivalent(code: object) -> bool:
    """Whether the function is one of Django's or SQLAlchemy's, which the server has too."""
    return f"{getattr(code, '__module__', None)}.".startswith(_EQUIVALENT_MODULES)


def _is_called(name: str, text: str) -> bool:
    """A quick test that errs on the side of True. A comment may precede the parenthesis."""
    return name in text and re.search(rf"""{re.escape(name)}["`\]]?\s*[(/-]""", text) is not None


def _is_named(own: _Registration, sql: str) -> bool:
    """Whether the statement's own text uses the function or collation."""
    if own.kind == "function" and own.name not in ("glob", "match", *OPERATORS):
        return any(own.matches(call) for call in calls_in(sql))
    return any(each.kind != "string" and name_of(each) == own.name for each in code_tokens(sql))


def _as_written(column: str, sql: str) -> str:
    """Undo the driver's changes to the expression after which a column is named."""
    column = column.replace(ALIAS_PREFIX, "")
    for call in reversed(list(calls_in(sql))) if "CAST(" in column else ():
        if call.name == "floor":
            text = sql[call.token.start : call.end]
            column = column.replace(with_integer_floor(f"({text})")[1:-1], text)
    return column


def _creates_from_query(sql: str) -> bool:
    words = [each.keyword for each in code_tokens(sql)]
    return words[:1] == ["CREATE"] and "TABLE" in words[:3] and {"AS", "SELECT"} <= set(words)


def _with_alias(sql: str, own: _Registration) -> str:
    """Rename the calls of a function, unless the statement's text would be stored."""
    if first_word(sql) not in {*READS, *CHANGES_ROWS, "WITH"} and not _creates_from_query(sql):
        return sql
    calls = [call for call in calls_in(sql) if own.matches(call)]
    _check_no_reference(sql, calls)
    names = [call.token for call in calls]
    for start in sorted((each.start + (each.kind == "quoted") for each in names), reverse=True):
        sql = sql[:start] + ALIAS_PREFIX + sql[start:]
    return sql


def _check_no_reference(sql: str, calls: list[FunctionCall]) -> None:
    """A column that is named after a renamed call would no longer be found under that name."""
    tokens = code_tokens(sql)
    quoted = {name_of(each) for each in tokens if each.kind == "quoted"}
    quoted -= {name_of(each) for before, each in pairwise(tokens) if before.keyword == "AS"}
    for text in (folded(sql[call.token.start : call.end]) for call in calls):
        if any(text in name for name in quoted):
            raise StatementRefused(
                f"{text} calls this program's own function, so it cannot be a column's name too",
                hint="Name the column with AS.",
            )


def _is_in_plan(own: _Registration, plan: list[Row]) -> bool:
    """Whether the program uses the function or collation.

    EXPLAIN shows a function as `lower(1)`, a collation as `NOCASE-8`, and the collations of a key
    as `k(2,NOCASE,B)`, where B is BINARY.
    """
    for row in plan:
        opcode, operand = str(row[_OPCODE]), str(row[_OPERAND] or "").lower()
        if own.kind == "collation":
            is_key = operand.startswith("k(") or operand.endswith("-8")
            names = {"binary" if each == "b" else each for each in re.findall(r"\w+", operand)}
            if is_key and not opcode.startswith("String") and own.name in names:
                return True
        elif "Func" in opcode or opcode.startswith("Agg"):
            name, count = call.groups() if (call := _CALL.fullmatch(operand)) else ("", "0")
            if name == own.name and (own.argument_count in (-1, int(count)) or int(count) < 0):
                return True
    return False


def with_integer_floor(sql: str) -> str:
    """Wrap each call of `floor` in a cast to INTEGER.

    SQLAlchemy registers `math.floor`, which returns an integer, whereas SQLite's own keeps a REAL.
    """
    if "floor" not in sql.lower():
        return sql
    insertions = []
    for call in calls_in(sql):
        if call.name == "floor":
            insertions += [(call.token.start, "CAST("), (call.end, " AS INTEGER)")]
    for at, text in sorted(insertions, reverse=True):
        sql = sql[:at] + text + sql[at:]
    return sql
