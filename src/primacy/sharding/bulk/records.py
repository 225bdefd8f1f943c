"""Reads and writes the rows of COPY in the text and CSV formats. No I/O.

Reading finds only where each row ends and what its shard key is. The shards parse the rest.

For speed, one regular expression finds all rows of a block. With the key in the second column, it
turns the line `7,"a,b",x` into a `Record` of that line and `"a,b"`. `decode_field` later removes
the key's quotes and escapes. Whatever follows the last complete row is the *rest*, which is kept
for the next block unless it is the end marker or can never become a row.

The writers at the end of the module format rows for COPY TO.
"""

import re
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from operator import call

from primacy.driver.exceptions import DataError
from primacy.sharding.bulk.syntax import Format, unescaped
from primacy.sharding.query.refusal import refused

BLOCK_BYTES = 1 << 20
ROW_BYTES_MAX = 64 << 20

Record = tuple[bytes, bytes, bytes]
"""A row with its line ending, its key as it is written, and an empty string.

These are the groups of `Reader`'s pattern. The third is filled only by a final match of the rest.
"""

_END = re.compile(rb"\\\.\r?\n")
"""The end marker, a line with only a backslash and a dot."""
_ESCAPED = {b"\b": b"b", b"\f": b"f", b"\n": b"n", b"\r": b"r", b"\t": b"t", b"\v": b"v"}


class BadFormat(DataError):
    sqlstate = "22P04"


def _hex(character: bytes) -> bytes:
    """Write a byte as a hexadecimal escape, which has no special meaning in a pattern."""
    return b"\\x%02x" % character[0]


def _text_pattern(layout: Format, stop: bytes) -> bytes:
    """Return a pattern that matches up to the row's end, or to an unquoted, unescaped `stop`."""
    stop = rb"\r\n" + (stop and _hex(stop))
    if not layout.is_csv:
        return rb"(?>(?:[^\\%b]++|\\[^.])*)" % stop
    mark, escape = _hex(layout.quote), _hex(layout.escape)
    inside = rb"(?>(?:[^%b%b]++|%b[%b%b]?+)*)" % (mark, escape, escape, mark, escape)
    if mark == escape:
        inside = rb"[^%b]*+" % mark
    return rb"(?>(?:[^%b%b]++|%b%b%b)*)" % (mark, stop, mark, inside, mark)


class Reader:
    """Divides the input into blocks of whole rows."""

    def __init__(self, layout: Format, key_index: int, *, block_bytes: int = BLOCK_BYTES) -> None:
        self._layout = layout
        self._block_bytes = block_bytes
        self._text = text = _text_pattern(layout, b"")
        field = _text_pattern(layout, layout.delimiter)
        before = (field + _hex(layout.delimiter)) * key_index
        # Either a row that is not the end marker, with its key as a group, or else the rest.
        row = rb"(?!\\\.\r?\n)(%b(%b)%b\r?\n)|(.+)" % (before, field, text)
        self._rows = re.compile(row, re.DOTALL).findall
        # The first row's line ending, which is given to a last row that lacks one.
        self._newline = b""
        self._has_ended = False
        self.line = 1
        """The number of the first row of the current block. A header counts as a row."""

    def blocks(self, chunks: Iterable[bytes]) -> Iterator[list[Record]]:
        """Yield the rows of `chunks`, which may be divided anywhere, about a block at a time."""
        parts: list[bytes] = []
        size = 0
        split_at_bytes = self._block_bytes
        for chunk in chunks:
            if self._has_ended:
                continue
            parts.append(chunk)
            if (size := size + len(chunk)) >= split_at_bytes:
                parts = [rest := (yield from self._split(b"".join(parts)))]
                if (size := len(rest)) > ROW_BYTES_MAX:
                    raise refused(
                        f"line {self.line} of COPY is longer than {ROW_BYTES_MAX} bytes",
                        "Check for a quote that is not closed.",
                    )
                # Doubling keeps a very long row from being scanned again for every chunk.
                split_at_bytes = max(self._block_bytes, min(2 * size, ROW_BYTES_MAX + 1))
        rest = yield from self._split(b"".join(parts))
        # The last row may lack its line ending. Add one, and fail if something is still left.
        if rest and (yield from self._split(rest + (self._newline or b"\n"))):
            what = "unterminated CSV quoted field" if self._layout.is_csv else "incomplete row"
            raise self._bad(what, "Check the end of the input.")

    def _split(self, data: bytes) -> Generator[list[Record], None, bytes]:
        """Yield the complete rows, and return the rest."""
        if self._layout.has_header and self.line == 1:
            if not (header := re.match(self._text + rb"\r?\n", data, re.DOTALL)) or _END.match(
                data
            ):
                return self._checked_rest(data)
            data = data[header.end() :]
            self.line += 1
        rows = self._rows(data)
        # The last match is the rest if its third group is filled.
        rest = rows.pop()[2] if rows and rows[-1][2] else b""
        if rows:
            self._newline = self._newline or self.newline_of(rows[0][0])
            yield rows
            self.line += len(rows)
        return self._checked_rest(rest)

    def newline_of(self, row: bytes) -> bytes:
        """Return the row's line ending. An escaped carriage return belongs to the data."""
        before = row[:-2]
        # An odd number of backslashes precedes the carriage return.
        is_escaped = not self._layout.is_csv and (len(before) - len(before.rstrip(b"\\"))) % 2
        return b"\r\n" if row.endswith(b"\r\n") and not is_escaped else b"\n"

    def _checked_rest(self, rest: bytes) -> bytes:
        """Return the rest if more input can make it a row, or b"" at the end marker, or raise."""
        if _END.match(rest):
            self._has_ended = True
            return b""
        # The bytes at which the text of the row stops tell why it did not match.
        stop = re.sub(self._text, b"", rest, count=1, flags=re.DOTALL)[:4]
        if stop.startswith((b"\n", b"\r\n")):
            raise self._bad("missing data for the shard key", "Check the delimiter.")
        if stop.startswith(b"\r") and len(stop) > 1:
            raise self._bad("carriage return found in data", "Quote or escape it.")
        if stop.startswith(b"\\.") and rest not in (b"\\.", b"\\.\r"):
            raise self._bad("end-of-copy marker corrupt", "Put it on a line of its own.")
        return rest

    def _bad(self, what: str, hint: str) -> BadFormat:
        return BadFormat(f"{what} in line {self.line} of COPY", hint=hint)


def decode_field(layout: Format, written: bytes, *, may_be_null: bool = True) -> bytes | None:
    """Remove a field's quotes and escapes. Returns None for NULL."""
    if may_be_null and written == layout.null:
        return None
    if not layout.is_csv:
        return unescaped(written) if b"\\" in written else written
    if layout.quote not in written:
        return written
    mark, escape = _hex(layout.quote), _hex(layout.escape)
    escaped = rb"%b([%b%b])" % (escape, mark, escape)
    quoted = rb"(?s)%b((?>(?:%b|[^%b])*))%b" % (mark, escaped, mark, mark)
    return re.sub(quoted, lambda found: re.sub(escaped, rb"\1", found[1]), written)


def field_writer(
    layout: Format, *, is_forced: bool = False, is_alone: bool = False
) -> Callable[[bytes | None], bytes]:
    """Return a function that formats one value, or None for NULL.

    `is_forced` quotes every CSV value. `is_alone` says that the rows have one column, in which case
    a value that looks like the end marker is quoted too.
    """
    null, mark = layout.null, layout.quote
    controls = re.compile(rb"[\\\x08-\x0d%b]" % _hex(layout.delimiter))
    special = re.compile(rb"[\r\n%b%b]" % (_hex(layout.delimiter), _hex(mark))).search
    marks = re.compile(rb"[%b%b]" % (_hex(mark), _hex(layout.escape)))
    ambiguous = (null, b"\\.") if is_alone else (null,)

    def escaped(found: re.Match[bytes]) -> bytes:
        return (
            layout.escape + found[0] if layout.is_csv else b"\\" + _ESCAPED.get(found[0], found[0])
        )

    def as_text(value: bytes | None) -> bytes:
        return null if value is None else controls.sub(escaped, value)

    def as_csv(value: bytes | None) -> bytes:
        if value is None:
            return null
        if is_forced or value in ambiguous or special(value):
            return mark + marks.sub(escaped, value) + mark
        return value

    return as_csv if layout.is_csv else as_text


def row_writer(
    layout: Format, names: Sequence[str], *, is_header: bool = False
) -> Callable[[Sequence[bytes | None]], bytes]:
    """Return a function that formats one row of the columns `names`, with its line ending."""
    forced = () if is_header else names if layout.force_quote == ("*",) else layout.force_quote
    writers = [field_writer(layout, is_forced=n in forced, is_alone=len(names) == 1) for n in names]
    join = layout.delimiter.join
    return lambda row: join(map(call, writers, row, strict=False)) + b"\n"
