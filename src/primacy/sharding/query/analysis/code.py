"""Finds the tables and routines that SQL code uses, without needing a syntax tree.

The code may be a statement or the body of a routine, trigger or policy. A name counts as a table
wherever the grammar allows one, so the result may have too many tables but never too few. Code
whose statements are not in its text, such as dynamic SQL, is reported as unknown.

`_Scanner` makes one pass over the tokens. A keyword such as FROM or UPDATE makes it expect a table,
and says whether that is read or written. Each pair of parentheses has its own state, so that a list
of tables goes on after a subquery. A name before a parenthesis counts as a call.
"""

import re
from dataclasses import dataclass, field, replace

from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.catalog.model import Catalog, Relation
from primacy.sharding.query.sql.lexer import identifier, qualified_name, without_comments


def _set(text: str) -> frozenset[str]:
    return frozenset(text.split())


SCHEMA_COMMANDS = _set("CREATE ALTER DROP RENAME COMMENT GRANT REVOKE REASSIGN IMPORT SECURITY")
_COMMANDS = SCHEMA_COMMANDS | _set(
    "SET RESET DISCARD LISTEN UNLISTEN NOTIFY LOCK LOAD COMMIT ROLLBACK START XA TRUNCATE DO"
)
_BEFORE_STATEMENT = _set("; BEGIN ATOMIC THEN ELSE LOOP DO REPEAT") | {""}
"""The tokens after which a statement can begin. "" is the start of the code."""
_AFTER_VALUE = _set("END WHEN ELSE FROM AS IS = : . , ; ) | ::")
"""A word before one of these tokens is a name, even if it is spelled like a command."""
_WRITING = _set("INSERT REPLACE MERGE UPDATE TRUNCATE COPY")
_READING = _set("FROM JOIN STRAIGHT_JOIN USING TABLE VIEW LOCK HANDLER REFERENCES")
_MODIFIERS = _set(
    "INTO ONLY TABLE LATERAL IGNORE LOW_PRIORITY HIGH_PRIORITY DELAYED OR IF NOT EXISTS"
    " CONCURRENTLY"
)
"""The words that may stand between a keyword and its table, as in INSERT IGNORE INTO t."""
_CLAUSES = _set("; SELECT PERFORM WHERE SET GROUP ORDER HAVING LIMIT RETURNING VALUES WINDOW LOOP")
"""The words that end a list of tables."""
_RUNS_SQL = re.compile(
    r"(query|table|schema|database|cursor)_to_xml(_and_xmlschema)?|ts_stat|ts_rewrite|dblink\w*"
    r"|crosstab\d?|connectby|xpath_table|check_(primary|foreign)_key"
)
"""The functions of PostgreSQL and its bundled extensions that take a query or a table."""


@dataclass
class Uses:
    """What some code uses. Function names are in lower case, and relations by their names."""

    calls: set[str] = field(default_factory=set)
    commands: set[str] = field(default_factory=set)
    """The first words of its statements, other than queries and changes of rows."""
    reads: dict[str, Relation] = field(default_factory=dict)
    """All relations, including those that it writes."""
    writes: dict[str, Relation] = field(default_factory=dict)
    locks: dict[str, Relation] = field(default_factory=dict)
    """Those whose rows it may lock with FOR UPDATE or FOR NO KEY UPDATE."""
    unknown: str = ""
    """Why it may use more, such as "runs dynamic SQL"."""

    def add(self, other: Uses) -> None:
        self.calls |= other.calls
        self.commands |= other.commands
        self.reads |= other.reads
        self.writes |= other.writes
        self.locks |= other.locks
        self.unknown = self.unknown or other.unknown


def scan(catalog: Catalog, code: str) -> Uses:
    """What the code itself names."""
    return _Scanner(catalog, code).scan()


def named(catalog: Catalog, code: str) -> Uses:
    """What the code names, and what the views that it names do."""
    uses = scan(catalog, code)
    seen = set[tuple[str, bool]]()
    while views := {(n, n in uses.writes) for n, r in uses.reads.items() if r.view} - seen:
        seen |= views
        for name, is_written in views:
            view = uses.reads[name]
            inner = scan(catalog, view.view)
            # `view.view` is the view's query, which the catalog leaves blank if it is hidden.
            if view.view.isspace():
                inner.unknown = f"uses the view {name}, whose query this user may not see"
            uses.add(replace(inner, writes=inner.reads) if is_written else inner)
    return uses


def reach(catalog: Catalog, code: str) -> Uses:
    """What the code uses, also through routines, policies, triggers, defaults and constraints."""
    uses = Uses()
    seen = set[str]()
    pending = {code}
    while pending:
        seen |= pending
        for each in pending:
            uses.add(named(catalog, each))
        pending = {catalog.routines.get(name, "") for name in uses.calls}
        for relation in uses.reads.values():
            pending.update(relation.policies.values())
        for relation in uses.writes.values():
            for table in catalog.changed_with(relation):
                pending.update([table.expressions, *table.triggers.values()])
                uses.calls.update(table.trigger_functions.values())
        pending -= seen
    reasons = (catalog.unreadable.get(name) for name in sorted(uses.calls))
    uses.unknown = uses.unknown or next(filter(None, reasons), "")
    return uses


@dataclass
class _Level:
    """The state of the scan within one pair of parentheses."""

    is_list: bool = False
    """Whether a comma is followed by a table."""
    writes: bool = False
    deletes: bool = False
    """Whether a DELETE has begun, so that the next FROM names its target."""
    tables: list[tuple[Relation, set[str]]] = field(default_factory=list)
    """The tables of its query so far, each with the words that may be its name there."""


class _Scanner:
    def __init__(self, catalog: Catalog, code: str) -> None:
        self._catalog = catalog
        self._engine = catalog.engine
        self._code = code
        self._tokens = list(without_comments(code, catalog.engine))
        # The padding allows looking before the first token and after the last.
        self._texts = [each.keyword or each.text for each in self._tokens] + ["", ""]
        self._levels = [_Level()]
        self._expects_table = False
        self._table_end = 0
        """The index of the token after the latest name of a table."""
        self._found = Uses()

    def scan(self) -> Uses:
        for index, token in enumerate(self._tokens):
            if token.kind in ("word", "quoted"):
                self._name(index)
            elif token.kind == "symbol":
                self._symbol(token.text)
            elif self._expects_table and self._engine == "sqlite":  # A string can be a name.
                self._table(index)
            else:
                self._expects_table = False
        for operator, function in self._catalog.operators:
            if operator in self._code:
                self._found.calls.add(function)
        if runners := sorted(filter(_RUNS_SQL.fullmatch, self._found.calls)):
            self._found.unknown = f"runs dynamic SQL with {runners[0]}()"
        return self._found

    def _symbol(self, text: str) -> None:
        levels = self._levels
        if text == "(":
            levels.append(_Level(self._expects_table, self._expects_table and levels[-1].writes))
            return
        if text == ")" and len(levels) > 1:
            levels.pop()
        elif text == ";":
            levels[-1] = _Level()
        self._expects_table = text == "," and levels[-1].is_list

    def _name(self, index: int) -> None:
        """Handle a word or quoted name, which may be a table, a call, a command or a keyword."""
        before, word, after = (self._texts[index + offset] for offset in (-1, 0, 1))
        name = identifier(self._tokens[index], self._engine).lower()
        if self._expects_table:
            self._table(index)
            # The word after OR is SQLite's conflict action, as in UPDATE OR ABORT t.
            self._expects_table = word in _MODIFIERS or before == "OR"
            if self._expects_table:
                return
        if (after == "(" and before != "INTO") or name in self._catalog.implicit:
            self._found.calls.add(name)
            # A qualified call such as db.f(), unless the name belongs to the latest table.
            if before == "." and index >= max(self._table_end, 2):
                self._check_database(identifier(self._tokens[index - 2], self._engine), name)
        if before == "CALL":
            schema, routine, _ = qualified_name(self._tokens, index, self._engine)
            self._found.calls.add(routine.lower())
            self._check_database(schema, routine.lower())
        if before == "." or after == ".":
            return
        is_first = before in _BEFORE_STATEMENT and after not in _AFTER_VALUE
        if is_first and word in _COMMANDS:
            self._found.commands.add(word)
        is_dynamic = word == "EXECUTE" and not (
            after in _AFTER_VALUE or after in ("FUNCTION", "PROCEDURE", "ON")
        )
        if self._engine != "sqlite" and (is_dynamic or (is_first and word == "PREPARE")):
            self._found.unknown = "runs dynamic SQL"
        # FOR UPDATE, or FOR NO KEY UPDATE.
        if word == "UPDATE" and (before == "FOR" or self._texts[index - 2] == "NO"):
            self._lock(index + 1)
        self._keyword(before, word, after)

    def _lock(self, index: int) -> None:
        """Record the tables that a FOR UPDATE locks: those after its OF, or all of its query."""
        listed = set[str]()
        while self._texts[index] == ("," if listed else "OF"):
            listed.add(self._texts[index + 1].strip('"`').upper())
            index += 2
        for relation, names in self._levels[-1].tables:
            if not listed or listed & names:
                self._found.locks[relation.name] = relation

    def _keyword(self, before: str, word: str, after: str) -> None:
        """If `word` is a keyword, note whether tables follow it and whether they are written."""
        level = self._levels[-1]
        if word in ("SELECT", "PERFORM"):
            level.tables = []
        is_function = after == "(" and word in ("INSERT", "REPLACE", "TRUNCATE")
        if word in _WRITING and before not in ("FOR", "KEY", "DISTINCT") and not is_function:
            level.is_list = word in ("UPDATE", "TRUNCATE")
            level.writes = self._expects_table = True
        elif word == "DELETE":
            level.deletes = True
        elif word in _READING and (before, word) != ("DISTINCT", "FROM"):
            if word == "FROM":
                level.writes, level.deletes = level.deletes, False
            elif word == "TABLE" or (word == "USING" and not DIALECTS[self._engine].is_mysql):
                level.writes = False
            level.is_list = self._expects_table = True
        # SQLite allows `x IN table`.
        elif word == "IN" and self._engine == "sqlite":
            self._expects_table = after != "("
        elif word in _CLAUSES:
            level.is_list = level.writes = False

    def _check_database(self, database: str, name: str) -> None:
        """Report code of another MySQL database as unknown, unless the user has declared it.

        The catalog covers only one database, but the code of another can use its tables.
        """
        catalog = self._catalog
        is_foreign = catalog.database and database not in ("", "sys", catalog.database)
        if is_foreign and name not in catalog.declarations:
            self._found.unknown = f"uses {database}.{name}, undeclared code of another database"

    def _table(self, index: int) -> None:
        """Record the relations that the name at `index` may denote."""
        schema, name, self._table_end = qualified_name(self._tokens, index, self._engine)
        if (schema, name) in self._catalog.foreign_views:
            self._check_database(schema, name.lower())
        for relation in self._catalog.candidates(schema, name):
            self._found.reads[relation.name] = relation
            # The table's name and the next two words, which cover `t alias` and `t AS alias`.
            words = self._texts[self._table_end - 1 : self._table_end + 2]
            self._levels[-1].tables.append((relation, {each.strip('"`').upper() for each in words}))
            if self._levels[-1].writes:
                self._found.writes[relation.name] = relation
        self._expects_table = False
