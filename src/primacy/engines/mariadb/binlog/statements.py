"""Decodes the statement in a query event, as the session that sent it would have read it.

The log has a statement's bytes as the client sent them. Splitting those into tokens depends on the
session's SQL mode, which decides what quotes and backslashes mean, and on its character set. Both
are in the event's prefix. The checks of results, crash recovery and restores use the result to
learn which objects a statement changes.
"""

import re
import struct
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from pymysql.charset import charset_by_id

from primacy.engines.mariadb.binlog import events
from primacy.sqlwire.lexer import Syntax, Token, syntax, tokens
from primacy.sqlwire.schema_changes import (
    Named,
    is_schema_change,
    named_objects,
    names_utf8,
    removed_tables,
    shown_statement,
)
from primacy.sqlwire.table_names import TableName

EVENT_BYTES_MAX = 16 << 20
"""A longer event is not examined."""
HEAD_BYTES = 16 << 10
CHANGE_BYTES_MAX = 256 << 10
"""How much of a schema change is searched for names."""

_STATUS = re.compile(rb".{13}\x00.{4}\x01(.{8})(?:\x06\x03std)?(?:\x03.{4})?(?:\x04(..))?", re.S)
"""The start of a query event, whose groups are the SQL mode and the client's collation.

After 13 fixed bytes come status variables, each with its code: 0 for flags, 1 for the SQL mode,
6 for the catalog, 3 for auto-increment settings and 4 for character sets.
"""
_ANSI_QUOTES = 1 << 2
_NO_BACKSLASH_ESCAPES = 1 << 20
_NO_PAD = 1024
"""What MariaDB adds to a collation's number for its NO PAD variant."""
_DOUBLE_BYTE = {
    **dict.fromkeys((13, 88, 95, 96), re.compile(rb"[\x81-\x9f\xe0-\xfc][\x40-\xfc]")),
    **dict.fromkeys((1, 28, 84, 87, 248, 249, 250), re.compile(rb"[\x81-\xfe][\x40-\xfe]")),
}
"""By collation number, the characters of Shift JIS, Big5 and GBK.

Their second byte can be a backslash or a quote.
"""
_CODECS = {"ujis": "euc_jp", "eucjpms": "euc_jp", "latin7": "iso8859_13", "macce": "mac_latin2"}
"""The Python codecs of the character sets whose names differ from MariaDB's."""


class SchemaChange(NamedTuple):
    """An object whose definition has changed, so that the result should be checked."""

    named: Named | None
    """None stands for all definitions and accounts."""
    cause: str


@dataclass(frozen=True, slots=True)
class LoggedStatement:
    prefix: bytes
    """The part of the event's body that precedes the text."""
    text: bytes
    plain: bytes
    """The text with its ambiguous double-byte characters replaced. It has the same length."""
    syntax: Syntax
    schema: str
    """The session's default database."""
    collation: int = 0
    """The number of a collation of the client's character set."""

    def head(self) -> list[Token]:
        """Return the first tokens without comments, read as UTF-8."""
        sql = self.text[:HEAD_BYTES].decode(errors="replace")
        return [each for each in tokens(sql, self.syntax) if not each.is_blank]

    def schema_changes(self, *, folds_case: bool = False) -> list[SchemaChange]:
        """Return the objects that the statement names, or all if its names cannot be read.

        The text is decoded both in the client's character set and as UTF-8, because the server
        writes some statements itself, in UTF-8 whatever the client's character set is.
        `folds_case` says that the server stores the names of tables in lower case.
        """
        text = self.text[:CHANGE_BYTES_MAX]
        decodings = self._decodings()
        has_known_encoding = text.isascii() or len(decodings) > 1
        is_valid_utf8 = "\ufffd" not in decodings[-1]
        is_readable = (has_known_encoding or is_valid_utf8) and text == self.text  # Not cut off.
        changes: list[SchemaChange] = []
        # The client's character set comes last, because of two changes with the same name the
        # later one counts.
        for sql in reversed(dict.fromkeys(decodings)):
            seen = {each.named for each in changes}
            code = [each for each in tokens(sql, self.syntax) if not each.is_blank]
            is_vague = self.syntax.engine == "mariadb" and names_utf8(code)
            names: list[Named | None] = [
                _spelled(each, folds_case=folds_case)._replace(
                    is_doubtful=each.is_doubtful or (is_vague and each.kind in ("table", "schema")),
                    may_change_rows=each.may_change_rows
                    or (text != self.text and each.kind == "table" and not each.is_whole_table),
                )
                for each in named_objects(code, self.schema)
            ]
            if not is_readable and is_schema_change(code):
                names.append(None)
            cause = f'"{shown_statement(code)}"' if names else ""
            found = [SchemaChange(each, cause) for each in names]
            # Two readings of one rename would pass the rows on twice.
            changes += [it for it in found if it.named not in seen]
        return changes

    def removed_tables(self, *, folds_case: bool = False) -> dict[TableName, bool]:
        """Return the tables that lose rows without a row event. True marks a TRUNCATE."""
        found = {}
        for sql in set(self._decodings()):
            code = [each for each in tokens(sql, self.syntax) if not each.is_blank]
            for name, is_truncated in removed_tables(code, self.schema).items():
                found[TableName(*map(str.lower, name)) if folds_case else name] = is_truncated
        return found

    def _decodings(self) -> list[str]:
        """Return the text in the client's character set, if that is known, and then as UTF-8."""
        text = self.text[:CHANGE_BYTES_MAX]
        decodings = [text.decode(errors="replace")]
        with suppress(LookupError):
            codec = charset_by_id(self.collation % _NO_PAD).encoding
            decodings.insert(0, text.decode(_CODECS.get(codec, codec), errors="replace"))
        return decodings


def _spelled(named: Named, *, folds_case: bool) -> Named:
    """Give an object one name, in whatever case the server accepts it."""
    if folds_case:
        former = named.rows_from and TableName(*map(str.lower, named.rows_from))
        named = named._replace(schema=named.schema.lower(), rows_from=former)
    is_caseless = named.kind in ("routine", "event") or (folds_case and named.kind == "table")
    return named._replace(name=named.name.lower()) if is_caseless else named


def logged_statement(kind: int, body: bytes, engine: str) -> LoggedStatement:
    """Decode the body of an event of one of the kinds `events.QUERIES`, without its checksum."""
    prefix = body[: len(body) - len(events.query_text(body))]
    text = events.statement_text(kind, body)
    status = _STATUS.match(prefix)
    mode, collation = (int.from_bytes((status and status[n]) or b"", "little") for n in (1, 2))
    rules = syntax(
        engine,
        backslash_escapes=not mode & _NO_BACKSLASH_ESCAPES,
        ansi_quotes=bool(mode & _ANSI_QUOTES),
    )
    double_byte_pattern = _DOUBLE_BYTE.get(collation % _NO_PAD)
    (schema_size,) = struct.unpack_from("<8xB", body)
    schema = prefix[-1 - schema_size : -1].decode(errors="replace")
    plain = double_byte_pattern.sub(b"__", text) if double_byte_pattern else text
    return LoggedStatement(prefix, text, plain, rules, schema, collation)
