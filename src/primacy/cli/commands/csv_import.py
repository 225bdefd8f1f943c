"""The SQL shell's `.import`: loads a CSV file into a table in one transaction.

A missing table is created with TEXT columns, named by the first line. For an existing table, that
line is a header only if it names the table's columns. `csv_values.py` interprets the values.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path

from primacy.cli.commands.csv_reader import LINES_EXAMINED, CsvReader, Quoted, Record
from primacy.cli.commands.csv_values import Column, DecimalMark, Notation, needs_quotes
from primacy.cli.format import complain, printable
from primacy.cli.progress import progress_printer
from primacy.driver.connection import Connection
from primacy.driver.exceptions import Error, IntegrityError
from primacy.errors import NotFound, Rejected
from primacy.sqlwire.protocol import TIME_LIMIT, TIME_LIMIT_MAX_S, Value
from primacy.sqlwire.quoting import quoted

BATCH_ROWS = 5000
BATCH_CHARS = 1 << 20
LEADING_EMPTY_ROWS_MAX = 1000
"""After this many empty rows, the file is taken to have no header."""
USAGE = (
    "Write .import [--csv] [--skip LINES] [--encoding NAME] [--decimal-point | --decimal-comma]"
    " [--empty-rows keep|skip] [--keep-spaces] FILE TABLE"
)

_DIGITS = re.compile(r"-?[0-9]+(?:\.[0-9]+)?")
_SKIP_TITLE = "If the file begins with a title, leave that out with --skip LINES."

_Row = tuple[int, list[Value]]
"""The number of its line, and the values to insert."""


@dataclass(frozen=True, slots=True)
class ImportRequest:
    path: Path
    table: str
    skipped_lines: int = 0
    encoding: str = ""
    is_csv: bool = False
    decimal_mark: DecimalMark = "unknown"
    empty_rows: str = ""
    """What to do with a row of empty values: "keep", "skip", or "" if the user has not said."""
    keeps_spaces: bool = False


def parse_import(words: list[str]) -> ImportRequest:
    """Read the arguments of `.import`. An option has one or two dashes, as in `sqlite3`."""
    names, options, rest = [], {}, iter(words)
    for word in rest:
        option = word.lstrip("-") if word.startswith("-") else ""
        if option in ("skip", "encoding", "empty-rows"):
            options[option] = next(rest, "")
        elif option in ("csv", "v", "decimal-point", "decimal-comma", "keep-spaces"):
            options[option] = ""
        else:
            names.append(word)
    skip, empty_rows = options.get("skip", "0"), options.get("empty-rows", "")
    marks: list[DecimalMark] = ["point", "comma"]
    marks = [each for each in marks if f"decimal-{each}" in options] or ["unknown"]
    if (
        len(names) != 2
        or names[0].startswith(("|", "-"))
        or not re.fullmatch("[0-9]{1,9}", skip)
        or empty_rows not in ("", "keep", "skip")
        or len(marks) > 1
    ):
        raise Rejected("the arguments of .import are invalid", hint=USAGE)
    path, encoding = Path(names[0]).expanduser(), options.get("encoding", "")
    is_csv, keeps_spaces = "csv" in options, "keep-spaces" in options
    return ImportRequest(
        path, names[1], int(skip), encoding, is_csv, marks[0], empty_rows, keeps_spaces
    )


def import_csv(
    connection: Connection,
    request: ImportRequest,
    separator: str,
    null: str | None,
    *,
    is_fixed: bool,
) -> int:
    """Return the number of rows. `is_fixed` says that the user has chosen this separator."""
    name = printable(str(request.path))
    try:
        with request.path.open("rb") as file:
            reader = CsvReader(file, name, encoding=request.encoding)
            reader.skip(request.skipped_lines)
            mark = request.decimal_mark
            reader.choose_separator(
                separator, is_fixed=is_fixed, has_decimal_commas=mark == "comma"
            )
            if reader.separator != separator:
                complain(f"note: the values in {name} are separated by {reader.separator!r}")
            reader.is_spaced &= not request.keeps_spaces
            if reader.is_spaced:
                complain(f"note: spaces around the values in {name} are dropped; see --keep-spaces")
            if null and set(null) & {reader.separator, '"'}:
                raise Rejected(
                    "the null value contains the separator or a quotation mark",
                    hint="Change it with .nullvalue.",
                )
            # Spreadsheets separate by semicolons where the comma is the decimal mark.
            if mark == "unknown" and reader.separator != ";":
                mark = "point"
            with _atomically(connection):
                return _Loader(connection, request, name, Notation(null, mark)).load(reader)
    except OSError as error:
        kind = NotFound if isinstance(error, FileNotFoundError) else Rejected
        raise kind(f"cannot read {name}: {error.strerror}", hint="Check the path.") from error


@contextmanager
def _atomically(connection: Connection) -> Iterator[None]:
    """Use a transaction without the usual time limits, or a savepoint in the user's own."""
    is_own = not connection.in_transaction
    limit_s = connection.session_state.pragmas.get(TIME_LIMIT, 0)
    connection.execute(f"PRAGMA {TIME_LIMIT} = {TIME_LIMIT_MAX_S}")
    connection.execute("SAVEPOINT import")
    try:
        yield
        connection.execute("RELEASE import")
    except BaseException:
        with suppress(Error):  # The server has rolled the transaction back itself.
            if is_own:
                connection.rollback()
            else:
                connection.execute("ROLLBACK TO import")
                connection.execute("RELEASE import")
        raise
    finally:
        with suppress(Error):
            connection.execute(f"PRAGMA {TIME_LIMIT} = {limit_s}")


class _Loader:
    """Matches records to a table's columns, and inserts them in batches."""

    def __init__(
        self, connection: Connection, request: ImportRequest, name: str, notation: Notation
    ) -> None:
        self._connection = connection
        self._table = request.table
        self._empty_rows = request.empty_rows
        self._name = name
        self._notation = notation
        self._columns: list[Column] = []
        self._keys: set[str] = set()
        """The names of the columns of the primary key."""

    def load(self, reader: CsvReader) -> int:
        """Insert all records, and return the number of rows."""
        records = iter(reader)
        head: list[Record] = []
        first = None
        for record in islice(records, LEADING_EMPTY_ROWS_MAX):
            head.append(record)
            if any(map(str.strip, record[1])):
                first = record
                break
        head += islice(records, LINES_EXAMINED)
        is_header = self._choose_columns(first)
        self._notation.quotes_freely = any(
            self._quotes_freely(v, reader.separator) for _, v in head
        )
        if first is not None and is_header:
            self._notation.quotes_everything = self._notation.quotes_freely and all(
                isinstance(each, Quoted) for _, values in head if values != [""] for each in values
            )
            del head[: head.index(first) + 1]
        else:
            self._check_no_late_header(head)
        show = progress_printer()
        batch: list[_Row] = []
        count = chars = left_out = 0
        for line, values in chain(head, records):
            if not any(map(str.strip, values)) and not self._is_row(line, values, reader):
                left_out += len(values) > 1  # A blank line is not worth a note.
                continue
            batch.append((line, self._fitted(line, values)))
            chars += sum(map(len, values)) + len(values)
            if len(batch) >= BATCH_ROWS or chars >= BATCH_CHARS:
                count += self._insert(batch)
                show(f"{count} rows of {self._name} are loaded")
                batch, chars = [], 0
        if not (count or batch or is_header):
            raise self._no_rows()
        if left_out:
            complain(f"note: {left_out} empty row(s) of {self._name} were left out")
        return count + self._insert(batch)

    def _no_rows(self) -> Rejected:
        return Rejected(f"{self._name} has no rows", hint="Check that it is the right file.")

    def _quotes_freely(self, values: list[str], separator: str) -> bool:
        """Whether a value is quoted that the shell would not quote in an export of this table."""
        return any(
            isinstance(value, Quoted)
            and value not in (self._notation.null, column.name)
            and separator not in value
            and (not needs_quotes(value) or (column.kind == "number" and _DIGITS.fullmatch(value)))
            for column, value in zip(self._columns, values, strict=False)
        )

    def _is_row(self, line: int, values: list[str], reader: CsvReader) -> bool:
        """Whether a record of empty values is a row of the table, and not a gap in a sheet."""
        if len(values) < len(self._columns):
            return False
        kinds = set(map(type, values))  # A sheet's gap has quotation marks everywhere or nowhere.
        if Quoted in kinds and (len(kinds) > 1 or not self._notation.quotes_freely):
            return True
        may_be_exported = (
            reader.has_line_feeds
            and not (self._notation.null or self._notation.quotes_freely)
            and values == [""] * len(self._columns)
            and not any(each.is_required or each.name in self._keys for each in self._columns)
        )
        if may_be_exported and not self._empty_rows:
            raise Rejected(
                f"{self._name}, line {line} is empty, which may be a gap or a row of NULLs",
                hint="Nothing was loaded. Add --empty-rows skip or --empty-rows keep.",
            )
        return self._empty_rows == "keep"

    def _choose_columns(self, first: Record | None) -> bool:
        """Create the table if it is missing. Return whether the first record is a header."""
        sql = 'SELECT name, type, "notnull", pk FROM pragma_table_info(?)'
        for name, type_name, not_null, key in self._connection.execute(sql, (self._table,)):
            self._columns.append(Column.declared(name, type_name, is_required=bool(not_null)))
            self._keys |= {name} if key else set()
        if self._notation.decimal_mark == "comma" and {c.kind for c in self._columns} <= {"text"}:
            raise Rejected(
                printable(f"--decimal-comma needs a numeric column, but {self._table} has none"),
                hint="Create the table first, with the types of its columns.",
            )
        if first is None:
            if not self._columns:
                raise self._no_rows()
            return False
        line, values = first
        header = [each.strip() for each in values]
        while len(header) > 1 and not header[-1]:
            header.pop()
        if not self._columns:
            self._create_table(line, header)
            return True
        by_name = {each.name.strip().lower(): each for each in self._columns}
        named = [each.lower() for each in header if each.lower() in by_name]
        is_header = len(set(named)) == len(header)
        # If at least half of the values name columns, the line is probably a faulty header.
        if not is_header and len(named) * 2 >= len(header):
            unknown = next((each for each in header if each.lower() not in by_name), named[0])
            raise Rejected(
                printable(
                    f"{self._name}, line {line} looks like a header, but {unknown[:60]!r} is"
                    f" repeated or is no column of {self._table}"
                ),
                hint="Correct it, or leave the line out with --skip to fill the columns in order.",
            )
        if is_header:
            self._columns = [by_name[each] for each in named]
            complain(f"note: line {line} of {self._name} names the columns, and is not a row")
        return is_header

    def _check_no_late_header(self, head: list[Record]) -> None:
        """Refuse a file whose header follows a title.

        The title could pass for a row, because a spreadsheet pads it with empty values.
        """
        names = {each.name.lower() for each in self._columns}
        for line, values in head:
            if len(names) > 1 and {each.strip().lower() for each in values} >= names:
                raise Rejected(
                    f"{self._name}, line {line} names the columns, but is not the first line",
                    hint=f"Leave out the lines before it with --skip {line - 1}.",
                )

    def _create_table(self, line: int, header: list[str]) -> None:
        names = [each or f"column_{place}" for place, each in enumerate(header, 1)]
        self._columns = [Column(each, "text") for each in names]
        seen = set()
        for name in names:
            if name.lower() in seen:
                raise Rejected(
                    f"{self._name}, line {line}: two columns are named {name[:60]!r}",
                    hint="Rename one, or create the table first and use --skip 1.",
                )
            seen.add(name.lower())
        columns = ", ".join(f"{quoted(each)} TEXT" for each in names)
        self._connection.execute(f"CREATE TABLE {quoted(self._table)} ({columns})")

    def _fitted(self, line: int, values: list[str]) -> list[Value]:
        """Return the row to insert, after checking its width.

        Empty values beyond the last column are dropped. Spreadsheets add them for cells that were
        once used.
        """
        width = len(self._columns)
        if len(values) < width or any(map(str.strip, values[width:])):
            raise Rejected(
                f"{self._name}, line {line} has {len(values)} value(s) for {width} column(s)",
                hint=f"Nothing was loaded. Check that line and the separator. {_SKIP_TITLE}",
            )
        place = f"{self._name}, line {line}"
        return [
            column.value_of(value, self._notation, place)
            for column, value in zip(self._columns, values, strict=False)
        ]

    def _insert(self, batch: list[_Row]) -> int:
        """Insert the rows, and return their number.

        A batch that breaks a constraint is undone, and its halves are then tried to find the line.
        """
        columns = ", ".join(quoted(each.name) for each in self._columns)
        marks = ", ".join("?" * len(self._columns))
        sql = f"INSERT INTO {quoted(self._table)} ({columns}) VALUES ({marks})"
        try:
            self._connection.executemany(sql, (values for _, values in batch))
        except IntegrityError as error:
            if len(batch) == 1:
                what = f"{self._name}, line {batch[0][0]}: {error.what}"
                raise Rejected(what, hint="Nothing was loaded.") from error
            middle = len(batch) // 2
            self._insert(batch[:middle])
            self._insert(batch[middle:])
        return len(batch)
