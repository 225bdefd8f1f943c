"""Finds the hazards of a text. No I/O.

The patterns match the form that `spelled` gives.
"""

import re
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from itertools import pairwise
from typing import NamedTuple

from primacy.routing.mysql_hazards import unique_checks
from primacy.routing.mysql_hazards.statements import (
    Statement,
    session_assignments,
    spelled,
    statements_in,
    tokens_from,
)
from primacy.sqlwire import lexer
from primacy.sqlwire.lexer import Token
from primacy.sqlwire.schema_changes import named_objects
from primacy.sqlwire.table_names import TableName, leading_name, split_at_commas

NO_TABLE = TableName("", "")


class Kind(Enum):
    """`verdicts.REASONS` explains each."""

    UNCHECKED = auto()
    REPLACEMENT = auto()
    TABLESPACE = auto()
    NEEDS_KEY = auto()
    SEQUENCE = auto()
    TEMPORARY = auto()
    LITERALS = auto()
    CHARACTER_SET = auto()
    WRITING_FUNCTION = auto()
    OWN_ROLE = auto()
    CASCADE = auto()
    UNIQUE_CHECKS = auto()
    STOP_WORDS = auto()
    GENERATED = auto()
    SETTING = auto()


class Hazard(NamedTuple):
    kind: Kind
    table: TableName = NO_TABLE
    words: str = ""
    """What the text says of the table. It begins with CREATE if the text creates the table."""
    variable: str = ""
    value: str | None = None
    """What the text assigns to the variable, if anything."""
    names: frozenset[str] = frozenset()
    """In lower case, the columns that a query may select, or `*`. For WRITING_FUNCTION, all names
    in the query, and once more with a parenthesis those that precede one. For SEQUENCE, the columns
    that are added only if they do not exist."""


GENERATING = {
    "div_precision_increment": " / ",
    "block_encryption_mode": "AES_(EN|DE)CRYPT ?[(]",
    "lc_time_names": "(DATE_FORMAT|DAYNAME|MONTHNAME|FROM_UNIXTIME) ?[(]",
    "time_zone": "(UNIX_TIMESTAMP|FROM_UNIXTIME) ?[(]",
}
"""The variables that MySQL's replicas may lack when they compute a generated column, and their
uses. Reading a TIMESTAMP column is a use of the time zone too."""
_STOP_WORDS = {
    "innodb_ft_enable_stopword": " FULLTEXT ",
    "innodb_ft_user_stopword_table": " FULLTEXT ",
}
_EXPRESSION = r"^(?>((?! SELECT ).)*? (AS|[(,]) \( (?!SELECT |WITH ))"
"""A statement up to the expression of its first generated column or functional index."""
_USES_ON_MARIADB = {
    **_STOP_WORDS,
    "default_storage_engine": r"^CREATE (?!.* ENGINE ).* PARTITION BY ",
    "old_passwords": r" IDENTIFIED BY (?!PASSWORD )",
}
_USES_ON_MYSQL = {
    **_STOP_WORDS,
    **{name: f"{_EXPRESSION}.*{use}" for name, use in GENERATING.items()},
    "default_week_format": r"^(?!CREATE TABLE .* SELECT ).*\bWEEK \(",
}
"""The variables that the log lacks, and the statements that would put them into a definition."""
WORDS = re.compile(
    rb"(?i)\b(create|alter|rename|grant|revoke|immediate|prepare\b\s*\S+\s*from|unique_checks|%b)\b"
    % "|".join([*_STOP_WORDS, *GENERATING]).encode()
)
"""A text has no hazard unless it has a `HINT`, or one of these outside strings and comments."""
HINT = re.compile(
    rb"(?i)/\*\+[^/]{0,999}?SET_VAR\s*\(\s*(div_precision_increment|time_zone)\s*=[\s'\"]*([\w/+:-]*)"
)

_ONLY_ON_MARIADB = {
    Kind.NEEDS_KEY,
    Kind.SEQUENCE,
    Kind.WRITING_FUNCTION,
    Kind.OWN_ROLE,
    Kind.CASCADE,
}
_BEFORE_TABLE = re.compile(
    r"(CREATE|ALTER|RENAME|DROP) (OR REPLACE |ONLINE |IGNORE |TEMPORARY )*TABLES? "
    r"|CREATE (OR REPLACE )?(\w+ )?INDEX .*? ON "
)
_OWN_ROLE = re.compile(r"(GRANT|REVOKE) (?!ALL |.* ON ).* (TO|FROM|,) CURRENT_(USER|ROLE) ")
"""`GRANT r TO CURRENT_USER`, but not the grant of a privilege, which has ALL or ON."""
_TABLESPACE = re.compile(r"ALTER (?=.* TABLESPACE $).* (DISCARD|IMPORT) (PARTITION|TABLESPACE) ")
CASCADE = re.compile(r" ON (DELETE|UPDATE) (CASCADE|SET NULL) ")
VERSIONING = re.compile(r" (WITH|ADD) SYSTEM VERSIONING ")
_SPATIAL = re.compile(r"([(,]|ADD|CREATE|REPLACE) SPATIAL ")
_VOLATILE = re.compile(
    r" (@|CURRENT_(USER|ROLE)|(NOW|CURTIME|\w+_TIME(STAMP)?) \( 0|(UUID\w*|SYS_GUID|RAND\w*"
    r"|ENCRYPT|SYSDATE|VERSION|(SESSION_|SYSTEM_)?USER|CONNECTION_ID) \() "
)
"""What gives a virtual column another value on a replica. The log has the time in whole seconds."""
_BEFORE_CLAUSES = re.compile(r"(IF EXISTS )?\S+ (\. \S+ )?(NOWAIT |WAIT 0 )?")
_DRAWS = re.compile(r"(?i)DEFAULT .*(\b(NEXTVAL|SETVAL) \(|NEXT VALUE FOR |\. \W?NEXTVAL\b)")
"""A default that advances a sequence. Unlike the other patterns, it needs the qualified names."""
_QUERY = re.compile(r"\b(SELECT|TABLE|WITH \S+ AS|VALUES \() ")
"""The beginning of the query in CREATE TABLE ... SELECT."""
_HEXADECIMAL = re.compile(r"(?i)(?:0x|x')((?:[0-9a-f]{2})+)'?")
_BEFORE_SOURCE = ("FROM", "JOIN", "STRAIGHT_JOIN", "TABLE", ",", "(")


def hazards_in(text: bytes, syntax: lexer.Syntax) -> tuple[Hazard, ...]:
    """Return the hazards of all statements in the text, whether they run now or are stored."""
    sql, is_mariadb = text.decode("latin-1"), syntax.engine == "mariadb"
    hazards = list(_Search(sql, syntax.engine).of(statements_in(sql, syntax)))
    if is_mariadb and any(unique_checks.changes_in(sql, syntax)):
        hazards.append(Hazard(Kind.UNIQUE_CHECKS))
    if not is_mariadb and (hint := HINT.search(text)):
        name, value = hint[1].decode().lower(), hint[2].decode()
        hazards.append(Hazard(Kind.GENERATED, variable=name, value=value))
    return tuple(each for each in hazards if is_mariadb or each.kind not in _ONLY_ON_MARIADB)


class _Search:
    """Goes through the statements of one text, and remembers what the earlier ones have done."""

    def __init__(self, text: str, engine: str) -> None:
        self._text, self._engine, self._database = text, engine, ""
        self._assigned: dict[str, str] = {}
        self._tables: dict[TableName, str] = {}
        """The words of the statements that have created or altered each table."""

    def of(self, statements: Iterator[Statement]) -> Iterator[Hazard]:
        for each in statements:
            yield from self._of_settings(each)
            if each.words.startswith("USE "):
                self._database = leading_name(each.code[1:]).name
            elif head := _BEFORE_TABLE.match(each.words):
                yield from self._of_table(each, head)
            elif _OWN_ROLE.match(each.words):
                yield Hazard(Kind.OWN_ROLE)

    def _of_settings(self, statement: Statement) -> Iterator[Hazard]:
        if statement.words.startswith(("CREATE ", "ALTER ", "GRANT ")):
            uses = _USES_ON_MYSQL if self._engine == "mysql" else _USES_ON_MARIADB
            for name, use in uses.items():
                is_read = name == "time_zone" and _reads_timestamp(statement.code)
                if is_read or re.search(use, statement.words):
                    yield Hazard(Kind.SETTING, variable=name, value=self._assigned.get(name))
        for name, code in session_assignments(statement):
            value = self._assigned[name] = "".join(each.text for each in code).strip("'\"`")
            if name in _STOP_WORDS:
                yield Hazard(Kind.STOP_WORDS, variable=name, value=value)
            elif name in GENERATING and self._engine == "mysql":
                yield Hazard(Kind.GENERATED, variable=name, value=value)

    def _name(self, code: Sequence[Token]) -> TableName:
        return leading_name(code).within(self._database)

    def _of_temporary(self, code: Sequence[Token]) -> Hazard:
        return Hazard(Kind.TEMPORARY, self._name(code), self._tables.get(self._name(code), ""))

    def _of_table(self, statement: Statement, head: re.Match[str]) -> Iterator[Hazard]:
        words, rest = statement.words, tokens_from(head.end(), statement.words, statement.code)
        if head[1] in ("RENAME", "DROP"):
            for item in split_at_commas(rest):
                if head[1] == "RENAME" and self._engine == "mariadb":
                    yield self._of_temporary(item)
                self._tables.pop(self._name(item), None)
            return
        table, is_creation = self._name(rest), head[1] == "CREATE"
        created = "CREATE TEMPORARY" if " TEMPORARY " in head[0] else "CREATE TABLE"
        before = created if is_creation else self._tables.get(table, "")
        known = self._tables[table] = f"{before} {words}"
        if not known.startswith("CREATE TEMPORARY "):
            yield from self._of_creation(statement, rest) if is_creation else ()
            yield from (Hazard(kind, table, known) for kind in _kinds_of_change(statement))
            yield from self._of_new_defaults(table, rest) if head[1] == "ALTER" else ()

    def _of_new_defaults(self, table: TableName, rest: Sequence[Token]) -> Iterator[Hazard]:
        """Only a new column gets its default in the existing rows, from whichever clause."""
        words, added = spelled(rest), dict[str, bool]()
        start = _BEFORE_CLAUSES.match(words)
        for clause in split_at_commas(tokens_from(start.end(), words, rest)) if start else ():
            column = leading_name(clause[1:]).name.lower()
            if spelled(clause).startswith("ADD "):
                added[column] = " IF NOT EXISTS " in spelled(clause)
            text = " ".join(each.text for each in clause if each.kind != "string")
            if column in added and _DRAWS.search(text):
                filling = rf"(?i)\b(insert|replace|load)\b[^;(]*\b{re.escape(table.name)}\b"
                if re.search(filling, self._text[: rest[0].start]):
                    yield Hazard(Kind.SEQUENCE)
                yield Hazard(Kind.SEQUENCE, table, names=frozenset([column] * added[column]))

    def _of_creation(self, statement: Statement, rest: Sequence[Token]) -> Iterator[Hazard]:
        words = spelled(rest)
        if like := re.match(r"(IF NOT EXISTS )?\S+ (\. \S+ )?(\( )?LIKE ", words):
            yield self._of_temporary(tokens_from(like.end(), words, rest))
        if not (start := _QUERY.search(words)):
            return
        query = tokens_from(start.start(), words, rest)
        if statement.words.startswith("CREATE OR REPLACE ") and not statement.is_stored:
            yield Hazard(Kind.REPLACEMENT)
        own = rest[: -len(query)]
        if _has_lost_literal(own, self._engine):
            yield Hazard(Kind.LITERALS)
        # A question would change these values, which the query is about to store.
        if re.search(r" (FOUND_ROWS|ROW_COUNT) \( ", words):
            return
        if not all(it.text.isascii() for it in (*own, *(q for q in query if q.kind != "string"))):
            yield Hazard(Kind.CHARACTER_SET)
        sources, selected = _copied(query)
        for source in sources:
            for kind in (Kind.CHARACTER_SET, Kind.LITERALS):
                yield Hazard(kind, source.within(self._database), names=selected)
        names = [leading_name([each]).name.lower() for each in query]
        calls = {f"{name}(" for name, after in pairwise(names) if after == "(" and name[:1] > "@"}
        yield Hazard(Kind.WRITING_FUNCTION, names=frozenset({*names, *calls, self._database}))


def _kinds_of_change(statement: Statement) -> Iterator[Kind]:
    words = statement.words
    if _TABLESPACE.match(words):
        yield Kind.TABLESPACE
    if (CASCADE.search(words) or VERSIONING.search(words)) and " DROP SYSTEM " not in words:
        yield Kind.CASCADE
    if _SPATIAL.search(words) or _has_volatile_column(words):
        yield Kind.NEEDS_KEY
    is_run = words.startswith("ALTER ") and not statement.is_stored
    if is_run and any(each.may_change_rows for each in named_objects(statement.code, "any")):
        yield Kind.UNCHECKED


def _reads_timestamp(code: Sequence[Token]) -> bool:
    """Whether a generated column or a functional index names a TIMESTAMP that the text defines."""
    names = [leading_name([each]).name.lower() for each in code]
    columns = {name for name, it in zip(names, code[1:], strict=False) if it.keyword == "TIMESTAMP"}
    within: list[bool] = []  # For each open parenthesis, whether it is part of such an expression.
    for (before, token), name in zip(pairwise(code), names[1:], strict=True):
        if token.text == "(":
            within.append(any(within) or before.text.upper() in ("AS", "(", ","))
        elif token.text == ")":
            within = within[:-1]
        elif any(within) and name in columns and token.kind != "string":
            return True
    return False


def _has_volatile_column(words: str) -> bool:
    """Whether the expression after any `AS (` is volatile, as in `r DOUBLE AS (RAND())`."""
    for rest in words.partition(" SELECT ")[0].split(" AS (")[1:]:
        depth = 1
        for sign in re.finditer("[()]", rest):
            if not (depth := depth + (1 if sign[0] == "(" else -1)):
                break
        if not depth and _VOLATILE.search(rest, 0, sign.end()):
            return True
    return False


def _has_lost_literal(definitions: Sequence[Token], engine: str) -> bool:
    """Whether the log would have `?` for a part of a default or of a member of an ENUM or SET."""
    safe_after = ("COMMENT", "DEFAULT") if engine == "mysql" else ("COMMENT",)
    for before, token in pairwise(definitions):
        text = before.text + token.text if before.keyword == "X" else token.text
        digits = _HEXADECIMAL.fullmatch(text) if engine == "mariadb" else None
        value = bytes.fromhex(digits[1]) if digits else text.encode("latin-1")
        # Invalid bytes are decoded as U+FFFD, and emoji lie above it.
        if before.keyword not in safe_after and max(value.decode(errors="replace")) >= "\ufffd":
            return True
    return False


def _copied(query: Sequence[Token]) -> tuple[list[TableName], frozenset[str]]:
    """Return the tables and the columns that a query may select from. Too many do no harm."""
    selected, sources = set[str](), set[TableName]()
    clauses = [""]  # The keyword of the current clause, for each open parenthesis.
    for at, token in enumerate(query):
        if token.text == "(":
            clauses.append(clauses[-1])
        elif token.text == ")" and len(clauses) > 1:
            clauses.pop()
        elif token.keyword in ("SELECT", "FROM", "TABLE", "WHERE", "GROUP", "ORDER"):
            clauses[-1] = token.keyword
        elif clauses[-1] == "SELECT" and (token.text != "*" or query[at - 1].text != "("):
            selected.add(leading_name([token]).name.lower())
        elif clauses[-1] in ("FROM", "TABLE") and query[at - 1].text.upper() in _BEFORE_SOURCE:
            sources.add(leading_name(query[at : at + 3]))
            selected |= {"*"} if clauses[-1] == "TABLE" else set()
    return sorted(sources), frozenset(selected)
