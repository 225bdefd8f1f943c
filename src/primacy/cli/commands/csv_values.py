"""How the SQL shell writes a value in CSV, and what a value means to the column that it fills.

CSV has no types, so quotation marks carry the difference. A *bare* value, which has none, can be
NULL, a number, or a BLOB such as `x'00ff'`. Text that could be taken for one of these is quoted.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, Self

from primacy.cli.commands.csv_reader import SEPARATORS, Quoted
from primacy.cli.format import complain, printable
from primacy.driver.dump import literal
from primacy.errors import Rejected
from primacy.sqlwire.protocol import Value

_BLOB = re.compile("x'([0-9a-f]*)'")
_PYTHON_NUMBER = re.compile(r"-?(?:([0-9]{1,19})|[0-9]+(?:\.[0-9]+)?(?:e[+-][0-9]+)?|inf)")
# What a reader would take for the file's syntax or layout, or for another program's NULL.
_SPECIAL = re.compile(rf'["\r\n{SEPARATORS}]|\A[\s\ufeff]|\s\Z|\A(?:\\N|NULL|)\Z')

_NUMERIC_TYPE = re.compile("INT|REAL|FLOA|DOUB|NUMERIC|DECIMAL")
_TEXT_TYPE = re.compile("(?!.*INT).*(?:CHAR|CLOB|TEXT)", re.DOTALL)
# A number that SQLite accepts, such as `-1.5e3`.
_PLAIN_NUMBER = re.compile(r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
# A number as a spreadsheet shows it, such as `$1,234.50`, `(12)` or `15 %`.
_FORMATTED_NUMBER = re.compile(
    r"[-+\u2212(\s$\u20ac\u00a3]*\d[\d.,'\u2019\uff0c\uff0e\s]*+[-)%$\u20ac\u00a3\s]*"
)
# The common case, which needs no further check.
_SAFE_NUMBER = re.compile(r"-?[0-9]{1,12}(?:\.[0-9]{1,2})?")
_LONG_INTEGER = re.compile(r"[+-]?[0-9]{19,}")
# Such as `1.234`, which means 1234 in some countries.
_MAYBE_THOUSANDS = re.compile(r"[+-]?[1-9][0-9]{0,2}\.[0-9]{3}")
# Such as `1,5` or `1.234,50`.
_COMMA_NUMBER = re.compile(
    r"[+-]?(?:[0-9]+|[1-9][0-9]{0,2}(?:[.\s][0-9]{3})+)(?:,[0-9]+)?(?:[eE][+-]?[0-9]+)?"
)

DecimalMark = Literal["point", "comma", "unknown"]


def csv_line(row: Iterable[object], separator: str, null: str) -> str:
    """Format a row, without a line end, so that `Column.value_of` returns each value."""
    cells = []
    for value in row:
        text = null if value is None else plain(value)
        is_quoted = separator in text or '"' in text
        if value is not None:
            is_quoted |= text == null or (isinstance(value, str) and needs_quotes(text))
        cells.append('"' + text.replace('"', '""') + '"' if is_quoted else text)
    return separator.join(cells)


def plain(value: object) -> str:
    return literal(value) if isinstance(value, bytes) else str(value)


def needs_quotes(text: str) -> bool:
    return bool(_SPECIAL.search(text) or _BLOB.fullmatch(text)) or _number(text) is not None


def _number(text: str) -> int | float | None:
    """Return the number that is exported as exactly this text. There is none for `007`."""
    if not (match := _PYTHON_NUMBER.fullmatch(text)):
        return None
    number = int(text) if match[1] else float(text)
    is_storable = isinstance(number, float) or -(1 << 63) <= number < 1 << 63
    return number if is_storable and str(number) == text else None


@dataclass(slots=True)
class Notation:
    """How one file writes its values."""

    null: str | None
    """The text of `.nullvalue`, if the user has set one."""
    decimal_mark: DecimalMark
    quotes_freely: bool = False
    """Whether it quotes values without need, so that `""` may be no more than an empty cell."""
    quotes_everything: bool = False
    """Whether it quotes even its header and its empty cells."""


@dataclass(slots=True)
class Column:
    name: str
    kind: Literal["text", "untyped", "number", "other"]
    """The other declared types include BLOB, BOOLEAN and DATETIME."""
    is_required: bool = False
    _noted: tuple[str, ...] = ()

    @classmethod
    def declared(cls, name: str, type_name: str, *, is_required: bool) -> Self:
        type_name = type_name.upper()
        if _TEXT_TYPE.match(type_name):
            return cls(name, "text", is_required)
        if type_name in ("", "ANY"):
            return cls(name, "untyped", is_required)
        return cls(name, "number" if _NUMERIC_TYPE.search(type_name) else "other", is_required)

    def value_of(self, written: str, notation: Notation, place: str) -> Value:
        """Return what to store. `place` names the file and the line, for messages."""
        is_for_text = self.kind in ("text", "untyped")
        is_bare = type(written) is not Quoted or (notation.quotes_freely and not is_for_text)
        is_bare |= notation.quotes_everything and not written
        text = str(written) if is_for_text or not is_bare else written.strip()
        if is_bare:
            if not text:
                # In a column of numbers or dates, empty text would take part in comparisons.
                return "" if is_for_text and (self.is_required or notation.null) else None
            if notation.null in (text, written):
                return None
            if notation.null is None and (text == "\\N" or (text == "NULL" and not is_for_text)):
                raise self._refusal(
                    place,
                    f"gets {text}, which may mean NULL",
                    f"If it does, run .nullvalue {text} first. If it is text, run .nullvalue ''.",
                )
            if (blob := _BLOB.fullmatch(text)) and len(blob[1]) % 2 == 0:
                return bytes.fromhex(blob[1])
        if self.kind == "text":
            return text
        return self._number_or_text(str(written), notation.decimal_mark, place, is_bare=is_bare)

    def _number_or_text(self, text: str, mark: DecimalMark, place: str, *, is_bare: bool) -> Value:
        digits = text.strip()
        if mark == "comma" and not digits.isdigit() and _COMMA_NUMBER.fullmatch(digits):
            digits = re.sub(r"[.\s]", "", digits).replace(",", ".")
            return float(digits) if (number := _number(digits)) is None else number
        if not is_bare and self.kind != "number":
            return text
        if mark == "comma" and "." in digits and _PLAIN_NUMBER.fullmatch(digits):
            what = f"gets {text[:60]!r}, which has a decimal point"
            raise self._refusal(place, what, "Correct it, or leave --decimal-comma out.")
        if self.kind == "number" and _SAFE_NUMBER.fullmatch(text):
            return text  # SQLite converts it.
        if mark == "unknown" and _MAYBE_THOUSANDS.fullmatch(digits):
            what = f"gets {text!r}, whose point may separate thousands"
            raise self._refusal(place, what, "Add --decimal-point or --decimal-comma.")
        if is_bare and (number := _number(text)) is not None:
            return number
        if self.kind == "number":
            self._check_number(digits, place)
        return text

    def _check_number(self, text: str, place: str) -> None:
        """Refuse a formatted number. Report each other doubt once."""
        if _LONG_INTEGER.fullmatch(text) and (len(text) > 30 or abs(int(text)) >= 1 << 63):
            how = "rounded to about 15 digits"
        elif _PLAIN_NUMBER.fullmatch(text):
            return
        elif _FORMATTED_NUMBER.fullmatch(text):
            hint = "Save numbers without formatting, as in 1234.5. For 1234,5, add --decimal-comma."
            raise self._refusal(place, f"would store {text[:60]!r} as text", hint)
        else:
            how = "as text, because it is not a number"
        if how not in self._noted:
            self._noted += (how,)
            complain(printable(f"note: {place}: the column {self.name} stores {text[:60]!r} {how}"))

    def _refusal(self, place: str, what: str, hint: str) -> Rejected:
        what = printable(f"{place}: the column {self.name} {what}")
        return Rejected(what, hint=f"Nothing was loaded. {hint}")
