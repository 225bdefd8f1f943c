"""The one definition of comments, strings and quoted names in each SQL dialect. No I/O.

A dialect is an engine's name, or a `Syntax` for a session whose settings change how text is read.
All functions take time in proportion to the text. To read bytes in UTF-8 or in a single-byte
encoding, decode them as Latin-1, which keeps the offsets.

An *executable comment* is MySQL's `/*! ... */` or MariaDB's `/*M! ... */`. The server runs its
contents, unless a version number after the `!` is newer than its own.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal, NamedTuple, cast

REMEMBERED_CHARS_MAX = 2_000
"""The longest SQL text whose classification is cached. Longer texts are rarely repeated."""

WORD_CHARACTER = r"[^\x00-\x23\x25-\x2f\x3a-\x40\x5b-\x5e\x60\x7b-\x7f]"
"""Letters, digits, `_`, `$` and everything outside ASCII, in a text or a byte pattern."""

NUMBER = r"(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?"

_NOT_DOLLAR = r"[^\x00-\x2f\x3a-\x40\x5b-\x5e\x60\x7b-\x7f]"
"""As `WORD_CHARACTER`, but without `$`."""
_NOT_IN_WORD = rf"(?<!{WORD_CHARACTER})"
_DOLLAR_TAG = rf"\$(?![0-9]){_NOT_DOLLAR}*+\$"
_DOLLAR_QUOTED = rf"{_NOT_IN_WORD}(?P<tag>{_DOLLAR_TAG}).*?(?P=tag)"
_CONTINUATION = r"[ \t\f\v]*+(?:--[^\n\r]*+)?[\n\r](?:[ \t\f\v\n\r]|--[^\n\r]*+[\n\r])*"
"""PostgreSQL joins strings across a line end, and reads the later parts like the first."""

_LEADING_WORD = re.compile(r"[A-Za-z]++(?=[ \n(;]|\Z)")
_COMMENT_MARKS = re.compile(r"/\*|\*/")
_SQL_BODY_HEAD = re.compile("CREATE (OR REPLACE )?(FUNCTION|PROCEDURE) ")
_TRIGGER_HEAD = re.compile("(EXPLAIN (QUERY PLAN )?)?CREATE (TEMP |TEMPORARY )?TRIGGER ")
_STORED_PROGRAMS = ("TRIGGER", "PROCEDURE", "FUNCTION", "EVENT")
_HEAD_WORDS = 7
"""Enough of a statement's first words to recognize a trigger or a routine."""
_VERSIONS_THAT_MARIADB_SKIPS = range(50700, 100000)

Kind = Literal[
    "comment", "mark", "string", "quoted", "unclosed", "number", "word", "symbol", "group"
]


class Token(NamedTuple):
    """A piece of SQL text.

    A "mark" opens or closes one of MySQL's executable comments, whose contents are ordinary
    tokens. "unclosed" is a string, name or comment that reaches the end of the text, which the
    server will refuse. "group" is for callers that join a bracketed part into one token.
    """

    kind: Kind
    text: str
    start: int
    end: int

    @property
    def keyword(self) -> str:
        """The word in upper case, or "" if the token cannot be a keyword."""
        return self.text.upper() if self.kind == "word" and self.text.isascii() else ""

    @property
    def is_blank(self) -> bool:
        """Whether the server's parser does not see the token."""
        return self.kind in ("comment", "mark")


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Syntax:
    """How one dialect is read, as fragments of regular expressions. Get it from `syntax`.

    The fragments need `DOTALL`, work in `re` and `regex`, and become byte patterns with
    `encode()`. `string` can contain the group `tag`, so `re` accepts it once in a pattern.
    """

    engine: str
    space: str
    line_comment: str
    """It does not include the line end."""
    block_comment: str
    """It matches neither an executable comment nor one that contains a nested comment."""
    string: str
    quoted_name: str
    opening: str
    """The beginning of a string or a quoted name."""
    # The default pattern never matches.
    executable_mark: str = r"(?!)"
    """The beginning of an executable comment, with its version number."""
    server_version: int | None = None

    @property
    def comment(self) -> str:
        return f"(?:{self.line_comment}|{self.block_comment})"

    @property
    def not_code(self) -> str:
        """A comment, string or quoted name, for a pattern that has to step over them."""
        return f"(?:{self.comment}|{self.string}|{self.quoted_name})"


Dialect = str | Syntax


def _enclosed(quote: str, *, has_escapes: bool = False) -> str:
    """Return the pattern of a text in `quote`s, in which a doubled quote stands for itself."""
    if has_escapes:
        return rf"{quote}(?:[^{quote}\\]++|{quote}{quote}|\\.)*+{quote}"
    return rf"{quote}(?:[^{quote}]++|{quote}{quote})*+{quote}"


@lru_cache(maxsize=100)
def syntax(
    engine: str,
    *,
    backslash_escapes: bool | None = None,
    ansi_quotes: bool = False,
    server_version: int | None = None,
) -> Syntax:
    """The syntax of "sqlite", "postgresql", "mysql" or "mariadb", by default as it is installed.

    `backslash_escapes` says whether a backslash escapes in an ordinary string: it is the opposite
    of `standard_conforming_strings` and of `NO_BACKSLASH_ESCAPES`. `ansi_quotes` is MySQL's mode
    of that name. `server_version`, such as 80402, decides which executable comments are code;
    without it, all are that any version of the engine would run.
    """
    if engine == "sqlite":
        return _sqlite_syntax()
    if engine == "postgresql":
        return _postgresql_syntax(has_escapes=bool(backslash_escapes))
    if engine not in ("mysql", "mariadb"):
        raise ValueError(f"unknown SQL dialect {engine!r}")
    strings = [_enclosed("'", has_escapes=backslash_escapes is not False)]
    names = [_enclosed("`")]
    opening = "['\"`]"
    if ansi_quotes:
        names.append(_enclosed('"'))
    else:
        strings.append(_enclosed('"', has_escapes=backslash_escapes is not False))
    if engine == "mysql":
        strings.append(_DOLLAR_QUOTED)
        opening = f"(?:{opening}|{_NOT_IN_WORD}{_DOLLAR_TAG})"
    executable = "M?!" if engine == "mariadb" else "!"
    return Syntax(
        engine=engine,
        space=r"[\t-\r\x20]",
        line_comment=r"(?:\x23|--(?![^\x00-\x20\x7f]))[^\n\x00]*+",
        block_comment=rf"/\*(?!{executable})(?>.*?\*/)",
        string=f"(?:{'|'.join(strings)})",
        quoted_name=f"(?:{'|'.join(names)})",
        opening=opening,
        executable_mark=rf"/\*(?-i:{executable})(?:[0-9]{{5,6}})?",
        server_version=server_version,
    )


def _sqlite_syntax() -> Syntax:
    names = (_enclosed('"'), _enclosed("`"), r"\[[^\]]*+\]")
    return Syntax(
        engine="sqlite",
        space="[\\t-\\r\\x20\ufeff]",
        line_comment=r"--[^\n]*+",
        block_comment=r"/\*(?>.*?(?:\*/|\Z))",
        string=_enclosed("'"),
        quoted_name=f"(?:{'|'.join(names)})",
        opening="['\"`\\[]",
    )


def _postgresql_syntax(*, has_escapes: bool) -> Syntax:
    escaped = _enclosed("'", has_escapes=True)
    extended = rf"{_NOT_IN_WORD}[eE]{escaped}(?:{_CONTINUATION}{escaped})*"
    ordinary = _enclosed("'", has_escapes=has_escapes)
    return Syntax(
        engine="postgresql",
        space=r"[\t-\r\x20]",
        line_comment=r"--[^\n\r]*+",
        block_comment=r"/\*(?>.*?(?=/\*|\*/))\*/",
        string=f"(?:{extended}|{ordinary}|{_DOLLAR_QUOTED})",
        quoted_name=_enclosed('"'),
        opening=f"(?:['\"]|{_NOT_IN_WORD}(?:[eE]'|{_DOLLAR_TAG}))",
    )


def syntax_of(dialect: Dialect) -> Syntax:
    return syntax(dialect) if isinstance(dialect, str) else dialect


def tokens(sql: str, dialect: Dialect) -> Iterator[Token]:
    """All tokens of the text, comments included."""
    return _scan(sql, syntax_of(dialect), with_code=True)


def enclosed_tokens(sql: str, dialect: Dialect) -> Iterator[Token]:
    """Only the comments, marks, strings, quoted names and unclosed tokens, which is faster."""
    return _scan(sql, syntax_of(dialect), with_code=False)


def without_data(sql: str, dialect: Dialect) -> str:
    """The text with a space for each comment or mark, and `''` for each string or unclosed part."""
    parts = []
    end = 0
    for token in enclosed_tokens(sql, dialect):
        if token.kind != "quoted":
            parts += [sql[end : token.start], " " if token.is_blank else "''"]
            end = token.end
    return "".join(parts) + sql[end:]


@lru_cache(maxsize=200)
def _pattern(rules: Syntax, *, with_code: bool, is_executable: bool) -> re.Pattern[str]:
    """Return the pattern of the next token. `is_executable` means inside such a comment.

    The group `nested` is a comment whose end a pattern cannot find, and `_comment_end` must.
    """
    mark = rf"\*/|{rules.executable_mark}" if is_executable else rules.executable_mark
    pattern = (
        rf"(?P<comment>{rules.comment})|(?P<mark>{mark})|(?P<nested>/\*)|(?P<string>{rules.string})"
        rf"|(?P<quoted>{rules.quoted_name})|(?P<unclosed>{rules.opening}.*)"
    )
    if not with_code:
        # The look-ahead lets most characters fail after one test.
        return re.compile(rf"""(?=[-/*#'"`\[$]|[eE]')(?:{pattern})""", re.DOTALL)
    word_start = WORD_CHARACTER if rules.engine in ("mysql", "mariadb") else _NOT_DOLLAR
    return re.compile(
        rf"(?!{rules.space})(?:{pattern}|(?P<number>{NUMBER}(?!{WORD_CHARACTER}))"
        rf"|(?P<word>{word_start}{WORD_CHARACTER}*+)|(?P<symbol>::|.))",
        re.DOTALL,
    )


def _scan(sql: str, rules: Syntax, *, with_code: bool) -> Iterator[Token]:
    is_executable = False
    search = _pattern(rules, with_code=with_code, is_executable=is_executable).search
    end = 0
    while match := search(sql, end):
        start, end = match.span()
        kind = match.lastgroup
        if kind == "mark" and (match[0] == "*/" or _is_executed(match[0], rules)):
            is_executable = match[0] != "*/"  # Executable comments do not nest.
            search = _pattern(rules, with_code=with_code, is_executable=is_executable).search
        elif kind in ("mark", "nested"):
            closed_at = _comment_end(sql, start + 2, rules)
            kind, end = ("comment", closed_at) if closed_at else ("unclosed", len(sql))
        yield Token(cast("Kind", kind), sql[start:end], start, end)


def _is_executed(mark: str, rules: Syntax) -> bool:
    """Whether the server runs the executable comment that begins with `mark`."""
    version = int(mark.partition("!")[2] or 0)
    if rules.engine == "mariadb" and "M" not in mark and version in _VERSIONS_THAT_MARIADB_SKIPS:
        return False
    return rules.server_version is None or version <= rules.server_version


def _comment_end(sql: str, start: int, rules: Syntax) -> int | None:
    """Return the offset after a comment's end, or None if it is not closed.

    PostgreSQL's comments nest freely. An executable comment that is skipped can hold others.
    """
    depth = 1
    while mark := _COMMENT_MARKS.search(sql, start):
        start = mark.end()
        if mark[0] == "*/":
            depth -= 1
            if not depth:
                return start
        elif rules.engine == "postgresql" or depth == 1:
            depth += 1
        else:
            # Here `/*` opens nothing, and its star may begin the closing `*/`.
            start -= 1
    return None


def first_word(sql: str, dialect: Dialect) -> str:
    """The first statement's first word in upper case, or "" if it does not begin with a keyword."""
    if len(sql) <= REMEMBERED_CHARS_MAX:
        return _remembered_first_word(sql, dialect)
    return _read_first_word(sql, dialect)


def _read_first_word(sql: str, dialect: Dialect) -> str:
    if match := _LEADING_WORD.match(sql):
        return match[0].upper()
    code = (each for each in tokens(sql, dialect) if not each.is_blank and each.text != ";")
    return next((each.keyword for each in code), "")


_remembered_first_word = lru_cache(maxsize=1_000)(_read_first_word)


def statements(sql: str, dialect: Dialect) -> Iterator[tuple[int, str]]:
    """The statements that are not empty, each with its offset, without the comments around them.

    A semicolon does not end a statement inside PostgreSQL's parentheses or `BEGIN ATOMIC`, a
    SQLite trigger, or a stored program in an executable comment, as in MySQL's dumps. MySQL's other
    compound statements are not recognized.
    """
    rules = syntax_of(dialect)
    nesting = _Nesting(rules.engine)
    start = end = 0
    for token in tokens(sql, rules):
        if token.kind == "comment":
            continue
        if token.text == ";" and not nesting.is_open:
            if nesting.has_code:
                yield start, sql[start:end]
            nesting = _Nesting(rules.engine)
            continue
        # The head is still empty at a statement's first token, which is where the statement starts.
        start, end = start if nesting.head else token.start, token.end
        nesting.follow(token)
    if nesting.has_code:
        yield start, sql[start:end]


class _Nesting:
    """Follows the tokens of one statement, to tell whether a semicolon would end it."""

    def __init__(self, engine: str) -> None:
        # The statement's first words, with "?" for a token that is no keyword or symbol.
        self.head: list[str] = []
        self.has_code = False
        self._engine = engine
        self._previous = ""
        self._parentheses = 0
        # This is 1 within the body of a trigger or routine, and otherwise 0.
        self._blocks = 0
        self._is_executable = False

    @property
    def is_open(self) -> bool:
        if self._engine in ("mysql", "mariadb"):
            return self._is_executable and self._blocks > 0
        return self._parentheses > 0 or self._blocks > 0

    def follow(self, token: Token) -> None:
        word = token.keyword or (token.text if token.kind == "symbol" else "?")
        self.has_code |= not token.is_blank
        if len(self.head) < _HEAD_WORDS:
            self.head.append(word)
        if token.kind == "mark":
            self._is_executable = token.text != "*/"
        elif self._engine in ("mysql", "mariadb"):
            self._blocks |= word in _STORED_PROGRAMS and "CREATE" in self.head
        elif self._engine == "postgresql" and word in ("(", ")"):
            self._parentheses += 1 if word == "(" else -1
        elif self._blocks:
            # No statement of a body begins with END, whereas a CASE or an alias can end with it.
            self._blocks -= word == "END" and self._previous in (";", "BEGIN ATOMIC")
        elif self._opens_body(word):
            self._blocks = 1
            word = "BEGIN ATOMIC" if word == "ATOMIC" else word
        self._previous = word

    def _opens_body(self, word: str) -> bool:
        if self._engine == "sqlite" and word == "TRIGGER":
            return bool(_TRIGGER_HEAD.fullmatch(" ".join([*self.head, ""])))
        if self._engine == "postgresql" and (self._previous, word) == ("BEGIN", "ATOMIC"):
            return not self._parentheses and bool(_SQL_BODY_HEAD.match(" ".join(self.head)))
        return False
