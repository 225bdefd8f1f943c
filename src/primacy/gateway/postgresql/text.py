"""Reads what the gateway itself has to know of a client's SQL. No I/O."""

import re
from dataclasses import dataclass, field
from functools import cached_property

from primacy.gateway.postgresql.catalogs import without_own_objects
from primacy.gateway.postgresql.errors import SqlError
from primacy.gateway.postgresql.oids import may_differ
from primacy.routing.pgwire.queries import NO_DATA, Field, each_format, row_description
from primacy.sqlwire.lexer import Token, first_word, statements, tokens

ENGINE = "postgresql"
QUERY_WORDS = frozenset({"SELECT", "WITH", "VALUES", "TABLE", ""})
"""The first words of queries. "" is for one that starts with a parenthesis."""
PLANNED_WORDS = QUERY_WORDS | {"INSERT", "UPDATE", "DELETE", "MERGE", "EXPLAIN", "SHOW", "CALL"}
"""The statements that can have parameters or return rows."""

_BLANKS = " \t\r\n\f\v"
_PLACEHOLDER = re.compile(r"\$([0-9]{1,9})")


@dataclass(frozen=True)
class Signature:
    """The types of a statement's parameters and columns, with the first shard's OIDs."""

    types: tuple[int, ...] = ()
    fields: tuple[Field, ...] | None = None
    _messages: dict[tuple[int, ...], bytes] = field(default_factory=dict, compare=False)

    @cached_property
    def is_portable(self) -> bool:
        """Whether its parameters and rows are the same bytes on every shard."""
        return not any(map(may_differ, (*self.types, *(each.type for each in self.fields or ()))))

    def description(self, formats: tuple[int, ...]) -> bytes:
        """The answer to Describe, with the result formats of a Bind message."""
        if self.fields is None:
            return NO_DATA
        if (message := self._messages.get(formats)) is None:
            codes = each_format(formats, len(self.fields)) if self.fields else ()
            fields = [f._replace(format=code) for f, code in zip(self.fields, codes, strict=True)]
            self._messages.clear()
            message = self._messages[formats] = row_description(fields)
        return message


@dataclass
class Statement:
    """One statement of a client."""

    source: str
    declared: tuple[int, ...] = ()
    """The types that the client has given for the parameters. 0 leaves one to the server."""
    is_named: bool = False
    """Whether it is worth preparing on the shards."""
    is_repeated: bool = False
    """The client has sent it before. If its key confines it, it is prepared on the shards too."""
    signature: Signature | None = None
    epoch: object = None
    """Identifies the schema for which `signature` is known to hold."""
    verb: str = field(init=False)
    sql: str = field(init=False)
    """The text for the shards."""

    def __post_init__(self) -> None:
        self.sql = source = self.source
        self.verb = first_word(source, ENGINE)
        if self.verb in QUERY_WORDS:
            self.sql = without_own_objects(source)

    @property
    def fields(self) -> tuple[Field, ...] | None:
        """Its columns, if it has been described and returns rows."""
        return None if self.signature is None else self.signature.fields

    @property
    def cannot_be_in_block(self) -> bool:
        is_concurrent = self.verb not in PLANNED_WORDS and "concurrently" in self.sql.lower()
        return is_concurrent or self.verb in ("VACUUM", "DISCARD")

    @cached_property
    def template(self) -> str:
        """The text with `%(1)s` for `$1`, or "" if it has no parameters.

        Given the original, the planner would take the operator `?` for a placeholder too.
        """
        sql = self.sql
        parts = []
        end = 0
        for token in tokens(sql, ENGINE):
            if token.text == "$" and (placeholder := _PLACEHOLDER.match(sql, token.start)):
                parts += [sql[end : token.start].replace("%", "%%"), f"%({int(placeholder[1])})s"]
                end = placeholder.end()
        return "".join(parts) + sql[end:].replace("%", "%%") if parts else ""


def decoded(text: bytes) -> str:
    try:
        return text.decode()
    except UnicodeDecodeError as error:
        shown = " ".join(f"0x{each:02x}" for each in text[error.start : error.end])
        raise SqlError("22021", f'invalid byte sequence for encoding "UTF8": {shown}') from None


def split(text: str) -> list[tuple[int, str]]:
    """The statements of a Query message that are not empty, each with its offset."""
    single = text.rstrip(_BLANKS + ";")
    # Most messages have one plain statement, which needs no lexer.
    if ";" not in single and "--" not in single and single[:1].isalpha():
        return [(0, single)]
    return list(statements(text, ENGINE))


def outline(found: list[Token]) -> str:
    """Keywords in upper case, and other tokens as they are, with a space after each."""
    return "".join(
        f"{each.keyword or (each.text if each.kind != 'group' else '()')} " for each in found
    )
