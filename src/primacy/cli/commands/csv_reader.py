"""Reads a CSV file as spreadsheets save it, one record at a time."""

import csv
import io
import re
from collections.abc import Iterator
from itertools import chain, islice

import webencodings

from primacy.errors import Rejected

RECORD_CHARS_MAX = 17 << 20
"""Enough for the server's largest row, of 8 MiB, written as a BLOB in hexadecimal."""
SEPARATORS = ",;\t|"
LINES_EXAMINED = 20

_OTHER_FORMATS = {
    b"PK\x03\x04": "an Excel or OpenDocument workbook, or a ZIP archive",
    b"\xd0\xcf\x11\xe0": "an Excel workbook",
    b"\x1f\x8b": "compressed",
    b"SQLite format 3": "a SQLite database",
}
# Excel's way to name the separator in the first line, such as `sep=;`.
_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?[\r\n]*', re.IGNORECASE)
# A value in quotation marks, which may be cut off by the end of the text.
_QUOTED = re.compile(rf'(?<![^{SEPARATORS}\r\n])( *)"(?:[^"]++|"")*+(?:"|\Z)')
# With `surrogateescape`, each invalid byte becomes one of these characters.
_UNDECODED = re.compile("[\udc80-\udcff]")

Record = tuple[int, list[str]]
"""The number of its first line, and its values. A blank line has one empty value."""


class Quoted(str):
    """A value that stood in quotation marks."""

    __slots__ = ()


class CsvReader:
    """Iterates over the records. Raises `Rejected`, with the line's number."""

    def __init__(self, file: io.BufferedReader, name: str, *, encoding: str = "") -> None:
        self._name = name
        head = file.peek(16)
        for signature, what in _OTHER_FORMATS.items():
            if head.startswith(signature):
                raise Rejected(f"{name} is {what}", hint="Save or export its data as CSV.")
        marked = webencodings.decode(head, "windows-1252")[1].name.upper()
        has_mark = marked.startswith("UTF")
        self._encoding = marked if has_mark else encoding or "UTF-8"
        try:
            self._text = io.TextIOWrapper(file, self._encoding, "surrogateescape", newline="")
        except LookupError:
            raise Rejected(f"unknown encoding {encoding}", hint="Try windows-1252.") from None
        self._text.read(int(has_mark))
        self._lines: Iterator[str] = self._read_lines()
        self._skipped = 0
        """The lines before the first that the CSV parser sees, which line numbers must include."""
        self._record_chars = 0
        """The size of the current record so far, which may span several lines."""
        self.separator = ","
        self.is_spaced = False
        """Whether the file's author puts spaces after separators, which belong to no value."""
        self.has_line_feeds = False
        """Whether lines end in LF alone, as in the shell's exports and unlike in Excel's."""

    def skip(self, count: int) -> None:
        for _ in islice(self._lines, count):
            self._skipped += 1
            self._record_chars = 0

    def choose_separator(self, usual: str, *, is_fixed: bool, has_decimal_commas: bool) -> None:
        """Use the file's own `sep=` line, or else the separator that fits its first lines.

        `usual` applies if none fits, or if the user has chosen it (`is_fixed`) and there is no such
        line. Raises `Rejected` if several fit equally well.
        """
        head = []
        for line in islice(self._lines, LINES_EXAMINED):
            head.append(line)
            self._record_chars = 0
        self.separator = usual
        if head and (declared := _SEPARATOR_LINE.fullmatch(head[0])):
            self.separator = declared[1]
            self._skipped += 1
            del head[0]
        elif not is_fixed:
            fitting = _fitting_separators(head)
            if has_decimal_commas and len(fitting) > 1:
                fitting = [each for each in fitting if each != ","]
            if len(fitting) > 1:
                raise Rejected(
                    f"{self._name} may be separated by {fitting[0]!r} or by {fitting[1]!r}",
                    hint="Choose one with .separator before .import.",
                )
            self.separator = fitting[0] if fitting else usual
        unquoted = _without_quoted(head)
        gaps = re.findall(rf"{re.escape(self.separator)}( *)[^\s{SEPARATORS}]", unquoted)
        # Indented values follow a header without spaces.
        self.is_spaced = self.separator != " " and gaps.count("") * 2 < len(gaps) and bool(gaps[0])
        self.has_line_feeds = "\r" not in unquoted
        self._lines = chain(head, self._lines)

    def __iter__(self) -> Iterator[Record]:
        csv.field_size_limit(RECORD_CHARS_MAX)
        record_lines: list[str] = []

        def lines() -> Iterator[str]:
            for each in self._lines:
                record_lines.append(each)
                yield each

        reader = csv.reader(
            lines(), delimiter=self.separator, skipinitialspace=self.is_spaced, strict=True
        )
        line = self._skipped + 1
        try:
            for values in reader:
                text = "".join(record_lines)
                record_lines.clear()
                if self.is_spaced or '"' in text:
                    self._mark_quoted(values, text)
                yield line, values or [""]
                line = self._skipped + reader.line_num + 1
                self._record_chars = 0
        except csv.Error as error:
            problem = "is not closed" if "end of data" in str(error) else "is followed by text"
            raise Rejected(
                f"{self._name}, line {line}: a value in quotation marks {problem}",
                hint='Check the separator. Inside such a value, write "" for a quotation mark.',
            ) from None

    def _mark_quoted(self, values: list[str], text: str) -> None:
        """Find each value in its record's text, since `csv` does not say which were quoted."""
        start = 0
        for index, value in enumerate(values):
            while self.is_spaced and text.startswith(" ", start):
                start += 1
            if text.startswith('"', start):
                values[index] = Quoted(value)
                start += value.count('"') + 2
            elif self.is_spaced:
                values[index] = value.rstrip(" ")
            start += len(value) + 1

    def _read_lines(self) -> Iterator[str]:
        number = 0
        while True:
            number += 1
            try:
                line = self._text.readline(RECORD_CHARS_MAX + 1)
            except UnicodeError:
                line = "\udc80"  # `_check_line` reports this as an invalid byte.
            if not line or line == "\x1a":  # DOS programs end a file with Ctrl-Z.
                return
            self._check_line(line, number)
            yield line

    def _check_line(self, line: str, number: int) -> None:
        place = f"{self._name}, line {number}"
        self._record_chars += len(line)
        if self._record_chars > RECORD_CHARS_MAX:
            raise Rejected(
                f"{place}: a row has more than {RECORD_CHARS_MAX} characters",
                hint="Look for a quotation mark that is not closed.",
            )
        if "\0" in line:
            raise Rejected(
                f"{place} has a NUL byte: the file is binary, or UTF-16 with no byte order mark",
                hint="Save it as UTF-8, or name its encoding, as in --encoding utf-16-le.",
            )
        if not line.isascii() and _UNDECODED.search(line):
            raise Rejected(
                f"{place} is not valid {self._encoding}",
                hint="Save it as UTF-8, or name its encoding, as in --encoding windows-1252.",
            )


def _without_quoted(lines: list[str]) -> str:
    return _QUOTED.sub(r"\1x", "".join(lines))


def _fitting_separators(lines: list[str]) -> list[str]:
    """Return the separators that give the most records the same width as the first two.

    It is not enough that a separator occurs, because values can contain one, as `1,5` does in a
    file separated by semicolons.
    """
    unquoted = _without_quoted(lines)
    records = [each for each in re.split(r"[\r\n]+", unquoted) if each.strip(SEPARATORS)]
    scores = {}
    for separator in SEPARATORS:
        counts = [each.count(separator) for each in records]
        if counts and counts[0] and len(set(counts[:2])) == 1:
            scores[separator] = counts.count(counts[0])
    if not scores and len(records) > 2:  # A title must not turn the rest into one column.
        return [each for each in SEPARATORS if all(each in record for record in records[1:])][:1]
    return [each for each, score in scores.items() if score == max(scores.values())]
