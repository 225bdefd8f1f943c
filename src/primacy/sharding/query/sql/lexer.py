"""Reads lists, names and calls from SQL tokens, for the work that does not need a syntax tree.

A `Token` has a `kind`, such as "word", "quoted" or "string", its `text`, and its `keyword`, which
is a word in upper case. It `is_blank` if the server's parser skips it, as it does a comment.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise

from primacy.driver.exceptions import StatementRefused
from primacy.sharding.engines import DIALECTS
from primacy.sqlwire.lexer import Token, tokens

POSTGRESQL_NAME_BYTES = 63
"""PostgreSQL cuts a longer name off."""

_UNICODE_NAME = re.compile(r"""[uU]&"((?:[^"]|"")*)"(?:\s*(?i:UESCAPE)\s*'(.)')?""")


def without_comments(sql: str, engine: str) -> Iterator[Token]:
    """The tokens that the server's parser sees, including those in MySQL's executable comments."""
    return (token for token in tokens(sql, engine) if not token.is_blank)


def top_level(sql: str, engine: str) -> list[Token]:
    """The tokens without comments, with each bracketed part as one token of the kind "group"."""
    outer_tokens = []
    depth = 0
    start = 0
    for token in tokens(sql, engine):
        if token.text in ("(", "["):
            start = start if depth else token.start
            depth += 1
        elif token.text in (")", "]"):
            depth -= 1
            if not depth:
                outer_tokens.append(Token("group", sql[start : token.end], start, token.end))
        elif not depth and not token.is_blank:
            outer_tokens.append(token)
    if depth:
        raise syntax_error("the parentheses do not match")
    return outer_tokens


def with_shared_locks(sql: str, engine: str) -> str:
    """Add MySQL's locking clause to each SELECT of a query, since none covers its subqueries."""
    parts = []
    done = 0
    # The index in `parts` at which the current SELECT begins, and whether it has a FROM clause.
    start, has_from = None, False

    def copy_until(end: int) -> None:
        nonlocal done
        parts.append(sql[done:end])
        done = end

    last_end = 0
    for token in top_level(sql, engine):
        if token.kind == "group":
            copy_until(token.start + 1)
            parts.append(with_shared_locks(token.text[1:-1], engine))
            done = token.end - 1
        elif token.keyword == "SELECT":
            copy_until(token.start)
            start, has_from = len(parts), False
        elif token.keyword == "FROM":
            has_from = start is not None
        elif token.keyword == "JSON_TABLE" and engine == "mysql":
            has_from = False  # It carries gathered rows, and MySQL refuses to lock it.
        elif token.keyword in ("UNION", "INTERSECT", "EXCEPT") and start is not None and has_from:
            copy_until(last_end)
            parts[start:] = ["(", *parts[start:], " LOCK IN SHARE MODE)"]
            start, has_from = None, False
        last_end = last_end if token.text == ";" else token.end
    copy_until(last_end)
    return "".join([*parts, " LOCK IN SHARE MODE" if has_from else "", sql[done:]])


def split_list(sql: str, engine: str) -> list[str]:
    """The items of a comma-separated list."""
    commas = [token.start for token in top_level(sql, engine) if token.text == ","]
    bounds = zip([-1, *commas], [*commas, len(sql)], strict=True)
    return [sql[start + 1 : end].strip() for start, end in bounds] if sql.strip() else []


def find(found: Sequence[Token], *phrases: str, start: int = 0) -> int:
    """The index at which any of the phrases first occurs, or the number of tokens if none does."""
    keywords = [token.keyword for token in found]
    phrase_words = [phrase.split() for phrase in phrases]
    for index in range(start, len(found)):
        if any(keywords[index : index + len(each)] == each for each in phrase_words):
            return index
    return len(found)


def identifier(token: Token, engine: str) -> str:
    """The name that a token denotes."""
    if token.kind not in ("quoted", "string"):
        return stored_name(token.text, engine, is_quoted=False)
    text = token.text[1:-1].replace(token.text[-1] * 2, token.text[-1])
    return text if token.kind == "string" else stored_name(text, engine, is_quoted=True)


def stored_name(name: str, engine: str, *, is_quoted: bool) -> str:
    """The name as the engine's catalog would have it."""
    if not DIALECTS[engine].folds_unquoted_names:
        return name
    encoded = name.encode(errors="replace")[:POSTGRESQL_NAME_BYTES]
    return (encoded if is_quoted else encoded.lower()).decode(errors="ignore")


def with_plain_names(sql: str) -> str:
    """Write PostgreSQL's names of the form `U&"d\\0061ta"` as ordinary quoted names."""
    parts = []
    end = 0
    for token in tokens(sql, "postgresql") if '&"' in sql else ():
        if token.keyword == "U" and (match := _UNICODE_NAME.match(sql, token.start)):
            name = _unescaped(match[1].replace('""', '"'), match[2] or "\\")
            parts += [sql[end : token.start], quote(name, "postgresql")]
            end = match.end()
    return "".join(parts) + sql[end:]


def _unescaped(name: str, escape: str) -> str:
    """Resolve the escapes of a Unicode name: 4 hex digits, `+` and 6, or the escape doubled."""

    def character(match: re.Match[str]) -> str:
        return match[1] or chr(int(match[2] or match[3] or "", 16))

    mark = re.escape(escape)
    # The empty alternative matches an invalid escape, for which `int` raises `ValueError`.
    pattern = rf"{mark}(?:({mark})|\+([0-9a-fA-F]{{6}})|([0-9a-fA-F]{{4}})|)"
    try:
        text = re.sub(pattern, character, name)
        if "\0" not in text:
            # This joins surrogate pairs, and fails for half of one.
            return text.encode("utf-16", "surrogatepass").decode("utf-16")
    except ValueError:
        pass
    raise syntax_error("a name has an invalid Unicode escape")


def qualified_name(found: Sequence[Token], index: int, engine: str) -> tuple[str, str, int]:
    """Read `[schema.]name`. Returns both parts and the index of the next token."""
    if index >= len(found):
        raise syntax_error("a name is missing")
    schema = ""
    name = identifier(found[index], engine)
    while index + 2 < len(found) and found[index + 1].text == ".":
        index += 2
        schema, name = name, identifier(found[index], engine)
    return schema, name, index + 1


def words(sql: str, engine: str) -> set[str]:
    """All names and keywords, in lower case."""
    names = (token for token in tokens(sql, engine) if token.kind in ("word", "quoted"))
    return {identifier(token, engine).lower() for token in names}


def calls(sql: str, engine: str) -> set[str]:
    """The names that are called as functions, in lower case."""
    function_names = set()
    before = ""
    for name, after in pairwise(without_comments(sql, engine)):
        # After INTO, the parenthesis opens a table's list of columns.
        if after.text == "(" and name.kind in ("word", "quoted") and before != "INTO":
            function_names.add(identifier(name, engine).lower())
        before = name.keyword
    return function_names


def fold_ascii(name: str) -> str:
    """Put only the ASCII letters in lower case, as SQLite does."""
    return name.encode().lower().decode()


def name_key(name: str, engine: str) -> str:
    """A value that is equal for two column names if the engine treats them as the same."""
    if engine == "postgresql":
        return name
    return fold_ascii(name) if engine == "sqlite" else name.lower()


def quote(name: str, engine: str) -> str:
    mark = DIALECTS[engine].name_quote
    return mark + name.replace(mark, mark * 2) + mark


def postgresql_literal(text: str) -> str:
    """A string constant that means the same under any `standard_conforming_strings`."""
    escaped = text.replace("'", "''").replace("\\", "\\\\")
    return f"E'{escaped}'" if "\\" in text else f"'{escaped}'"


def syntax_error(detail: str) -> StatementRefused:
    return StatementRefused(f"syntax error: {detail}", hint="Check the statement.")
