"""Parses PostgreSQL's COPY statement, in its current and its older syntax.

    COPY t (a, b) FROM STDIN WITH (FORMAT csv, DELIMITER ';', FORCE_NULL (b))
    COPY t (a, b) FROM STDIN WITH DELIMITER AS ';' CSV FORCE NULL b

The client has to find each row's shard key in the data, so it must read the format exactly as the
server will. An option that it does not know is therefore refused. Among the tokens, anything in
parentheses is a single one of the kind `group`.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import (
    identifier,
    qualified_name,
    quote,
    split_list,
    syntax_error,
    top_level,
)
from primacy.sqlwire.lexer import Token

ENGINE = "postgresql"
_ESCAPE = re.compile(rb"\\(?:([0-7]{1,3})|x([0-9a-fA-F]{1,2})|(.))", re.DOTALL)
r"""An escape in octal, in hexadecimal or of one character, such as `\101`, `\x41` or `\t`."""
_CONTROLS = {b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t", b"v": b"\v"}
_STRING_OPTIONS = ("delimiter", "null", "quote", "escape")
_LIST_OPTIONS = ("force_quote", "force_not_null", "force_null")
_OLD_OPTIONS = {
    "FORCE NOT NULL": "force_not_null",
    "FORCE QUOTE": "force_quote",
    "FORCE NULL": "force_null",
    "USING DELIMITERS": "delimiter",
    "DELIMITERS": "delimiter",
}


@dataclass(frozen=True, slots=True)
class Format:
    """How the rows are written. In a list of columns, `*` stands for all."""

    is_csv: bool = False
    delimiter: bytes = b"\t"
    null: bytes = b"\\N"
    quote: bytes = b'"'
    escape: bytes = b'"'
    has_header: bool = False
    force_quote: tuple[str, ...] = ()
    force_not_null: tuple[str, ...] = ()
    force_null: tuple[str, ...] = ()

    def options(self) -> str:
        """The options with which a shard reads the rows, which have no header."""
        items = ["FORMAT csv" if self.is_csv else "FORMAT text"]
        # The text format has only a delimiter and a null string.
        for name in _STRING_OPTIONS if self.is_csv else _STRING_OPTIONS[:2]:
            escaped = "".join(f"\\x{each:02x}" for each in getattr(self, name))
            items.append(f"{name} E'{escaped}'")
        for name in _LIST_OPTIONS:
            if columns := getattr(self, name):
                listed = ", ".join(quote(each, ENGINE) for each in columns)
                items.append(f"{name} *" if columns == ("*",) else f"{name} ({listed})")
        return ", ".join(items)


@dataclass(frozen=True, slots=True)
class Copy:
    is_load: bool
    """True for COPY FROM, and false for COPY TO."""
    format: Format
    schema: str = ""
    table: str = ""
    columns: tuple[str, ...] = ()
    query: str = ""
    """The statement whose rows are copied, in place of a table."""

    @property
    def table_sql(self) -> str:
        return ".".join(quote(each, ENGINE) for each in (self.schema, self.table) if each)


def unescaped(text: bytes) -> bytes:
    """Resolve the backslash sequences of the text format."""

    def resolved(found: re.Match[bytes]) -> bytes:
        if found[3] is not None:
            return _CONTROLS.get(found[3], found[3])
        return bytes([int(found[1], 8) % 256 if found[1] else int(found[2], 16)])

    return _ESCAPE.sub(resolved, text)


def parse_copy(sql: str) -> Copy:
    """Parse the statement. Raises an error if it is invalid or cannot run on shards."""
    tokens = top_level(sql, ENGINE)
    while tokens and tokens[-1].text == ";":
        tokens.pop()
    if len(tokens) < 4 or tokens[0].keyword != "COPY":
        raise syntax_error("expected COPY, a table, and FROM STDIN or TO STDOUT")
    if tokens[1].keyword == "BINARY":
        raise _unsupported("the binary format")
    schema = table = query = ""
    columns: tuple[str, ...] = ()
    if tokens[1].kind == "group":
        query, index = tokens[1].text[1:-1], 2
    else:
        schema, table, index = qualified_name(tokens, 1, ENGINE)
        if index < len(tokens) and tokens[index].kind == "group":
            columns, index = _names(top_level(tokens[index].text[1:-1], ENGINE)), index + 1
    # The empty strings stand in for missing words.
    direction, place, *_ = [each.keyword for each in tokens[index : index + 2]] + ["", ""]
    if direction not in ("FROM", "TO") or (query and direction == "FROM"):
        raise syntax_error("expected FROM STDIN or TO STDOUT")
    if place not in ("STDIN", "STDOUT"):
        raise refused(
            "COPY cannot use a server's files or programs on a sharded database",
            "Use STDIN or STDOUT, as psql's \\copy does.",
        )
    given = dict(_options(tokens[index + 2 :]))
    return Copy(direction == "FROM", _format(given), schema, table, columns, query)


def _names(found: Sequence[Token]) -> tuple[str, ...]:
    """Parse column names that are separated by commas, with or without parentheses."""
    if len(found) == 1 and found[0].kind == "group":
        found = top_level(found[0].text[1:-1], ENGINE)
    if not len(found) % 2 or any(each.text != "," for each in found[1::2]):
        raise syntax_error("expected a list of columns")
    return tuple(identifier(each, ENGINE) for each in found[::2])


def _options(found: list[Token]) -> Iterator[tuple[str, list[Token]]]:
    """Each option's name in lower case, with its argument."""
    if found and found[0].keyword == "WITH":
        found = found[1:]
    if found and found[0].kind == "group":
        for item in split_list(found[0].text[1:-1], ENGINE):
            if not (parts := top_level(item, ENGINE)):
                raise syntax_error("an option of COPY is missing")
            yield identifier(parts[0], ENGINE), parts[1:]
        found = found[1:]
    # The older syntax has no parentheses, and no commas between its options.
    while found:
        start = " ".join(each.keyword for each in found[:3]) + " "
        words = next((each for each in _OLD_OPTIONS if start.startswith(f"{each} ")), "")
        name = _OLD_OPTIONS.get(words, found[0].text.lower())
        if name in ("csv", "binary"):
            yield "format", found[:1]
            found = found[1:]
            continue
        found = found[len(words.split()) or 1 :]
        if found and found[0].keyword == "AS":
            found = found[1:]
        # HEADER and FREEZE take no argument. A list goes on by a comma and a name at a time.
        argument_length = int(name not in ("header", "freeze"))
        while (
            name in _LIST_OPTIONS and found[argument_length:] and found[argument_length].text == ","
        ):
            argument_length += 2
        yield name, found[:argument_length]
        found = found[argument_length:]


def _text(argument: list[Token], name: str) -> bytes:
    """Return the value of an option, written as a word or as any kind of string constant."""
    if len(argument) != 1:
        raise syntax_error(f"the option {name} needs one value")
    text = argument[0].text
    if argument[0].kind != "string" or text.startswith("'"):
        return identifier(argument[0], ENGINE).encode()
    if text.startswith("$"):
        # The length of the opening `$tag$`.
        size = text.index("$", 1) + 1
        return text[size:-size].encode()
    if re.search(r"\\[uUv]", text):
        raise _unsupported(f"this escape sequence in {name}")
    # What remains is E'...', in which a doubled quote stands for one.
    return unescaped(re.sub(r"(\\.)|''", lambda each: each[1] or "'", text[2:-1]).encode())


def _format(given: dict[str, list[Token]]) -> Format:
    # The values of all options but the lists (`force_...`) and WHERE. No argument means true.
    words = {
        n: _text(a, n).lower() if a else b"true"
        for n, a in given.items()
        if "_" not in n and n != "where"
    }
    if unknown := given.keys() - {
        "format",
        "header",
        "freeze",
        "encoding",
        *_STRING_OPTIONS,
        *_LIST_OPTIONS,
    }:
        raise _unsupported(min(unknown).upper())
    if words.get("encoding", b"utf8") not in (b"utf8", b"utf-8"):
        raise _unsupported("an encoding other than UTF8")
    if (kind := words.get("format", b"text")) not in (b"text", b"csv"):
        raise _unsupported(f"the {kind.decode(errors='replace')} format")
    if (header := words.get("header", b"0")) not in (b"true", b"on", b"1", b"false", b"off", b"0"):
        raise _unsupported("this value of HEADER")
    is_csv = kind == b"csv"
    if not is_csv and (csv_only := given.keys() & {"quote", "escape", *_LIST_OPTIONS}):
        raise refused(f"COPY {min(csv_only).upper()} requires CSV mode", "Add FORMAT csv.")
    texts = {name: _text(given[name], name) for name in _STRING_OPTIONS if name in given}
    lists = {name: _names(given[name]) for name in _LIST_OPTIONS if name in given}
    mark = texts.get("quote", b'"')
    return _checked(
        Format(
            is_csv=is_csv,
            delimiter=texts.get("delimiter", b"," if is_csv else b"\t"),
            null=texts.get("null", b"" if is_csv else b"\\N"),
            quote=mark,
            escape=texts.get("escape", mark),
            has_header=header in (b"true", b"on", b"1"),
            force_quote=lists.get("force_quote", ()),
            force_not_null=lists.get("force_not_null", ()),
            force_null=lists.get("force_null", ()),
        )
    )


def _checked(found: Format) -> Format:
    """Refuse a format whose special characters would make the rows ambiguous."""
    marks = (found.delimiter, found.quote, found.escape)
    if any(len(each) != 1 or each in b"\0\r\n" or not each.isascii() for each in marks):
        raise refused(
            "the delimiter, quote and escape of COPY must be single one-byte characters",
            "Choose characters other than newlines.",
        )
    reserved = found.quote if found.is_csv else b"\\.abcdefghijklmnopqrstuvwxyz0123456789"
    if found.delimiter in reserved:
        raise refused(f"the delimiter cannot be {found.delimiter.decode()}", "Choose another one.")
    if set(found.null) & set(b"\0\r\n" + found.delimiter + (found.quote if found.is_csv else b"")):
        raise refused(
            "the null string of COPY contains a newline, the delimiter or the quote",
            "Choose another one.",
        )
    return found


def _unsupported(what: str) -> Exception:
    return refused(
        f"COPY does not support {what} on a sharded database",
        "Use the text or CSV format in UTF8, with the options that the guide lists.",
    )
