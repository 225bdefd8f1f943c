"""Removes the string literals and comments of the SQL statements that a log quotes. No I/O.

Any literal may be a password, so none is kept. Servers quote statements without escaping them.
Where that leaves the end of a literal in doubt, the rest of the message is removed.

For example, `ALTER ROLE app PASSWORD 'x'` becomes `ALTER ROLE app PASSWORD [removed]`. An error
message can also repeat a piece of a literal from its statement. In PostgreSQL's log, such an *echo*
is removed too.
"""

import re
from collections.abc import Iterator

from primacy.security.redaction import REMOVED
from primacy.sqlwire import lexer

ECHO_CHARS_MIN = 4
"""A shorter literal is not looked for in the error message, where it would match ordinary words."""
ECHOES_MAX = 100
"""If a statement has more literals than this, its error message loses every quoted part."""

_VERBS = (
    "ALTER|CALL|CHANGE|COMMENT|COPY|CREATE|DELETE|DO|EXECUTE|GRANT|INSERT|LOAD|MERGE|PRAGMA|PREPARE"
    "|REPLACE|SELECT|SET|START|UPDATE|VALUES|WITH"
)
_STATEMENT = re.compile(
    rf"""(?i:\b(?:statement|query)(?: \(\w+\))?: ['"]?)"""
    rf"""|(?:(?<=: )|(?<=['"(]))(?=(?i:{_VERBS})[\s/(])|\b(?=(?:{_VERBS})\b)"""
)
"""Ends where a statement begins in the middle of a message.

That is after a label such as `Query: `, before a verb that follows a colon, a quote or a
parenthesis, or before any verb in capitals.
"""
_VALUES = re.compile(
    r"""(\bnear |\)=|\bcontains (?=\()|Duplicate entry |\bvalue:? (?=['"])).*""", re.DOTALL
)
"""Error messages that go on with a piece of the statement, or with the values of a row.

Examples are `near 'x'`, `Key (id)=(1)`, `Failing row contains (1, x)` and `Duplicate entry 'x'`.
"""

_MISQUOTED_PASSWORD = re.compile(
    rf"""(?isx) (\b(?:PASSWORD|IDENTIFIED\s+BY)\b[\s=]*+)
    (?!{re.escape(REMOVED)}|[(,)]|(?:NULL|EXPIRE|PASSWORD)\b) .+"""
)
"""Matches whatever follows PASSWORD or IDENTIFIED BY, unless it is `[removed]` or harmless syntax.

It is applied once the literals are gone. A password in the wrong quotes, or in none, makes its
statement fail, which is why the server logs it.
"""
_SYNTAX_ERROR = "syntax error at or near "

_POSTGRESQL_FIELD = re.compile(r"\b([A-Z]{3,9}[1-5]?):  ")
"""The label of a field in PostgreSQL's log, such as `ERROR:` or `DEBUG1:`, and two spaces."""
_POSTGRESQL_STATEMENT = re.compile(
    r"(?:duration: [\d.]+ ms  )?(?:statement|(?:execute|parse|bind) [^:'\n]*): "
)
"""What precedes a logged statement, such as `statement: ` or `execute S_1: `."""
_POSTGRESQL_DATA = re.compile(r"""'|\$\w*\$|(?<=: )(?=")""")
"""Where a user's text begins: at a single quote, a dollar quote, or a double quote after `: `."""
_POSTGRESQL_FURTHER = ("DETAIL", "HINT", "CONTEXT", "LOCATION", "QUERY", "STATEMENT")
"""The fields that continue a message. Any other field begins a new one."""
_MYSQL_MESSAGE = re.compile(r"\n(?=\d{4}-\d\d-\d\d[ T] ?\d+:\d\d:\d\d|\d{6} +\d+:\d\d:\d\d)")
"""A line break before a message's timestamp, such as `2026-01-31 9:30:00` or `260131 9:30:00`."""


def clean_message(message: str, engine: str) -> str:
    """Clean one message that may quote a statement anywhere."""
    if begin := _STATEMENT.search(message):
        message = message[: begin.end()] + _clean_statement(message[begin.end() :], engine)
    return _VALUES.sub(rf"\1{REMOVED}", message)


def clean_lines(text: str, engine: str) -> str:
    """Clean a file in which no message spans several lines."""
    return "\n".join(clean_message(line, engine) for line in text.split("\n"))


def clean_server_log(text: str, engine: str, *, is_cut: bool) -> str:
    """Clean a database server's log.

    If it `is_cut`, it may begin in the middle of a literal, so its first message is dropped.
    """
    if engine == "postgresql":
        # A line that begins with a tab continues a record. As an index, `is_cut` skips the first.
        return "\n".join(_clean_postgresql(re.split(r"\n(?!\t)", text)[is_cut:]))
    messages = text.split("\n") if engine == "sqlite" else _MYSQL_MESSAGE.split(text)
    return "\n".join(clean_message(each, engine) for each in messages[is_cut:])


def _literals(sql: str, engine: str) -> Iterator[lexer.Token]:
    """Yield the strings, comments and unclosed quotes of a statement.

    The log does not say whether backslashes escaped quotes, so the tokens of both readings are
    yielded, and may overlap.
    """
    for escapes in (False, True) if "\\" in sql else (None,):
        for token in lexer.enclosed_tokens(sql, lexer.syntax(engine, backslash_escapes=escapes)):
            if token.kind in ("string", "comment", "unclosed"):
                yield token


def _clean_statement(sql: str, engine: str) -> str:
    parts, end = [], 0
    for token in sorted(_literals(sql, engine), key=lambda each: each.start):
        if token.start >= end:
            parts += [sql[end : token.start], REMOVED]
        end = max(end, token.end)
    return _MISQUOTED_PASSWORD.sub(rf"\1{REMOVED}", "".join(parts) + sql[end:])


def _clean_postgresql(records: list[str]) -> list[str]:
    """Clean PostgreSQL's records, each of which is one field of a message, such as `ERROR:`.

    The statement is a message's last field, so the earlier ones lose their echoes when it is
    reached.
    """
    cleaned: list[str] = []
    message_start = 0
    unparsed = ""
    for record in records:
        field = _POSTGRESQL_FIELD.search(record.partition("\n")[0])
        if field is None:
            cleaned.append(_clean_prose(record))
            continue
        if field[1] not in _POSTGRESQL_FURTHER:
            message_start = len(cleaned)
            # The text that a syntax error quotes, without its double quotes, or "".
            unparsed = record.partition(_SYNTAX_ERROR)[2][1:].rpartition('"')[0]
        logged = _POSTGRESQL_STATEMENT.match(record, field.end())
        if logged is None and field[1] not in ("STATEMENT", "QUERY"):
            cleaned.append(record[: field.end()] + _clean_prose(record[field.end() :]))
            continue
        start = (logged or field).end()
        sql = record[start:]
        cleaned[message_start:] = [_without_echoes(each, sql) for each in cleaned[message_start:]]
        if unparsed and unparsed in sql:  # The rest may be a literal that lacks its quotes.
            # The empty literal is then shown as removed.
            sql = sql.partition(unparsed)[0] + "''"
        cleaned.append(record[:start] + _clean_statement(sql, "postgresql"))
    return cleaned


def _clean_prose(text: str) -> str:
    """Clean a field that is not a statement, by cutting it where a user's text begins.

    PostgreSQL's own words have no single quotes, so one always comes from a user's text.
    """
    if data := _POSTGRESQL_DATA.search(text):
        text = text[: data.start()] + REMOVED
    return _VALUES.sub(rf"\1{REMOVED}", text)


def _without_echoes(message: str, sql: str) -> str:
    """Remove the quoted parts of an error message that repeat a piece of a literal."""
    literals = [token.text for token in _literals(sql, "postgresql")]

    def replacement(quoted: re.Match[str]) -> str:
        is_long = len(quoted[1]) >= ECHO_CHARS_MIN
        is_echo = len(literals) > ECHOES_MAX or any(quoted[1] in each for each in literals)
        return f'"{REMOVED}"' if is_long and is_echo else quoted[0]

    return re.sub(r'"([^"]*)"', replacement, message)
