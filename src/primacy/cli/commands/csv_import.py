"""The SQL shell's `.import`: loads a CSV file into a table in one transaction.

A missing table is created with TEXT columns, named by the first line. For an existing table, that
line is a header only if it names the table's columns. In a numeric column, an empty value becomes
NULL, and a formatted number such as `1,234.50` is refused, since SQLite would store it as text.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path

from primacy.cli.commands.csv_reader import LINES_EXAMINED, CsvReader, Record
from primacy.cli.format import complain, printable
from primacy.cli.progress import progress_printer
from primacy.driver.connection import Connection
from primacy.driver.dump import quoted_name
from primacy.driver.exceptions import Error, IntegrityError
from primacy.errors import NotFound, Rejected
from primacy.sqlwire.protocol import TIME_LIMIT, TIME_LIMIT_MAX_S
from primacy.textfile import path_named

BATCH_ROWS = 5000
BATCH_CHARS = 1 << 20
USAGE = "Write .import [--csv] [--skip LINES] [--encoding NAME] [--decimal-point] FILE TABLE"

# A number that SQLite accepts, such as `-1.5e3`.
_PLAIN_NUMBER = re.compile(r"\s*[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?\s*", re.ASCII)
# A number as a spreadsheet shows it, such as `$1,234.50`, `(12)` or `15 %`.
_FORMATTED_NUMBER = re.compile(
    r"[-+\u2212(\s$\u20ac\u00a3]*\d[\d.,'\u2019\s]*[-)%$\u20ac\u00a3\s]*"
)
# The common case, which needs no further check.
_SAFE_NUMBER = re.compile(r"-?[0-9]{1,15}(?:\.[0-9]{1,2})?")
_LONG_INTEGER = re.compile(r"\s*[+-]?[0-9]{19,}\s*")
# Such as `1.234`, which means 1234 in some countries.
_MAYBE_THOUSANDS = re.compile(r"\s*[+-]?[1-9][0-9]{0,2}\.[0-9]{3}\s*")
_NUMERIC_TYPE = re.compile("INT|REAL|FLOA|DOUB|NUMERIC|DECIMAL", re.IGNORECASE)
_SKIP_TITLE = "If the file begins with a title, leave that out with --skip LINES."

_Row = tuple[int, list[str | None]]
"""The number of its line, and the values to insert."""


@dataclass(frozen=True, slots=True)
class ImportRequest:
    path: Path
    table: str
    skipped_lines: int = 0
    encoding: str = ""
    is_csv: bool = False
    has_decimal_points: bool = False


def parse_import(words: list[str]) -> ImportRequest:
    """Read the arguments of `.import`. An option has one or two dashes, as in `sqlite3`."""
    names, options, rest = [], {}, iter(words)
    for word in rest:
        option = word.lstrip("-") if word.startswith("-") else ""
        if option in ("skip", "encoding"):
            options[option] = next(rest, "")
        elif option in ("csv", "v", "decimal-point"):
            options[option] = ""
        else:
            names.append(word)
    skip = options.get("skip", "0")
    if len(names) != 2 or names[0].startswith(("|", "-")) or not re.fullmatch("[0-9]{1,9}", skip):
        raise Rejected("the arguments of .import are invalid", hint=USAGE)
    path = path_named(names[0])
    flags = ("csv" in options, "decimal-point" in options)
    return ImportRequest(path, names[1], int(skip), options.get("encoding", ""), *flags)


def import_csv(
    connection: Connection, request: ImportRequest, separator: str, *, is_fixed: bool
) -> int:
    """Return the number of rows. `is_fixed` says that the user has chosen this separator."""
    name = printable(str(request.path))
    try:
        with request.path.open("rb") as file:
            reader = CsvReader(file, name, encoding=request.encoding)
            reader.skip(request.skipped_lines)
            reader.choose_separator(separator, is_fixed=is_fixed)
            if reader.separator != separator:
                complain(f"note: the values in {name} are separated by {reader.separator!r}")
            # Spreadsheets separate by semicolons where the comma is the decimal mark.
            is_ambiguous = reader.separator == ";" and not request.has_decimal_points
            loader = _Loader(connection, request.table, name, is_point_ambiguous=is_ambiguous)
            with _atomically(connection):
                count = loader.load(iter(reader))
            if reader.empty_rows:
                complain(f"note: {reader.empty_rows} empty row(s) of {name} were left out")
            return count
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
        self, connection: Connection, table: str, name: str, *, is_point_ambiguous: bool
    ) -> None:
        self._connection = connection
        self._table = table
        self._name = name
        self._columns: list[str] = []
        self._numeric_places: list[int] = []
        """The indexes of the numeric columns in `_columns`."""
        self._is_point_ambiguous = is_point_ambiguous
        self._noted: set[tuple[int, str]] = set()

    def load(self, records: Iterator[Record]) -> int:
        """Insert all records, and return the number of rows. A record is (line number, values)."""
        if (first := next(records, None)) is None:
            raise Rejected(f"{self._name} has no rows", hint="Check that it is the right file.")
        if not self._choose_columns(*first):
            head = [first, *islice(records, LINES_EXAMINED)]
            self._check_no_late_header(head)
            records = chain(head, records)
        show = progress_printer()
        batch: list[_Row] = []
        count = chars = 0
        for line, values in records:
            batch.append((line, self._fitted(line, values)))
            chars += sum(map(len, values)) + len(values)
            if len(batch) >= BATCH_ROWS or chars >= BATCH_CHARS:
                count += self._insert(batch)
                show(f"{count} rows of {self._name} are loaded")
                batch, chars = [], 0
        return count + self._insert(batch)

    def _choose_columns(self, line: int, values: list[str]) -> bool:
        """Create the table if it is missing. Return whether this first record is a header."""
        types = dict(
            self._connection.execute("SELECT name, type FROM pragma_table_info(?)", (self._table,))
        )
        header = [each.strip() for each in values]
        while len(header) > 1 and not header[-1]:
            header.pop()
        if not types:
            self._create_table(line, header)
            return True
        by_name = {name.lower(): name for name in types}
        named = [by_name[each.lower()] for each in header if each.lower() in by_name]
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
        self._columns = named if is_header else list(types)
        self._numeric_places = [
            place for place, name in enumerate(self._columns) if _NUMERIC_TYPE.search(types[name])
        ]
        if is_header:
            complain(f"note: line {line} of {self._name} names the columns, and is not a row")
        return is_header

    def _check_no_late_header(self, head: list[Record]) -> None:
        """Refuse a file whose header follows a title.

        The title could pass for a row, because a spreadsheet pads it with empty values.
        """
        names = {each.lower() for each in self._columns}
        for line, values in head:
            if len(names) > 1 and {each.strip().lower() for each in values} >= names:
                raise Rejected(
                    f"{self._name}, line {line} names the columns, but is not the first line",
                    hint=f"Leave out the lines before it with --skip {line - 1}.",
                )

    def _create_table(self, line: int, header: list[str]) -> None:
        self._columns = [each or f"column_{place}" for place, each in enumerate(header, 1)]
        seen = set()
        for name in self._columns:
            if name.lower() in seen:
                raise Rejected(
                    f"{self._name}, line {line}: two columns are named {name[:60]!r}",
                    hint="Rename one, or create the table first and use --skip 1.",
                )
            seen.add(name.lower())
        columns = ", ".join(f"{quoted_name(each)} TEXT" for each in self._columns)
        self._connection.execute(f"CREATE TABLE {quoted_name(self._table)} ({columns})")

    def _fitted(self, line: int, values: list[str]) -> list[str | None]:
        """Return the row to insert, after checking its width and its numbers.

        Empty values beyond the last column are dropped. Spreadsheets add them for cells that were
        once used.
        """
        width = len(self._columns)
        if len(values) < width or any(map(str.strip, values[width:])):
            raise Rejected(
                f"{self._name}, line {line} has {len(values)} value(s) for {width} column(s)",
                hint=f"Nothing was loaded. Check that line and the separator. {_SKIP_TITLE}",
            )
        row: list[str | None] = [*values[:width]]
        for place in self._numeric_places:
            if not (value := values[place].strip()):
                row[place] = None  # As empty text, it would be greater than every number.
            elif not _SAFE_NUMBER.fullmatch(value):
                self._check_number(line, place, values[place])
        return row

    def _check_number(self, line: int, place: int, value: str) -> None:
        """Refuse a formatted number. Report other doubts once for each column."""
        is_plain = _PLAIN_NUMBER.fullmatch(value)
        where = f"{self._name}, line {line}: the column {self._columns[place]}"
        if not is_plain and _FORMATTED_NUMBER.fullmatch(value):
            raise Rejected(
                printable(f"{where} would store {value[:60]!r} as text"),
                hint="Nothing was loaded. Save numbers without formatting, as in 1234.5.",
            )
        if not is_plain:
            how = "as text, because it is not a number"
        elif _LONG_INTEGER.fullmatch(value) and (len(value) > 30 or abs(int(value)) >= 1 << 63):
            how = "rounded to about 15 digits"
        elif self._is_point_ambiguous and _MAYBE_THOUSANDS.fullmatch(value):
            raise Rejected(
                printable(f"{where} gets {value!r}, whose point may separate thousands"),
                hint="Nothing was loaded. Save numbers without formatting. If it is a decimal"
                " point, add --decimal-point.",
            )
        else:
            return
        if (place, how) not in self._noted:
            self._noted.add((place, how))
            complain(printable(f"note: {where} stores {value[:60]!r} {how}"))

    def _insert(self, batch: list[_Row]) -> int:
        """Insert the rows, and return their number.

        A batch that breaks a constraint is undone, and its halves are then tried to find the line.
        """
        columns = ", ".join(map(quoted_name, self._columns))
        marks = ", ".join("?" * len(self._columns))
        sql = f"INSERT INTO {quoted_name(self._table)} ({columns}) VALUES ({marks})"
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
