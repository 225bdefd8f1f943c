"""The date and time functions that Django's SQLite backend calls in its queries.

Timestamps are ISO 8601 text in the connection's time zone, and durations are microseconds. A value
that is not a date or time gives NULL. Django itself is not needed on the server.

For example, `django_date_trunc('month', '2024-05-17 09:30:00', NULL, NULL)` is '2024-05-01'. Below,
`*value` is the text and its optional time zones, as `_parse` takes them, and `shown` selects the
date, the time or the whole of the resulting text.
"""

import operator
import re
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

_FIELDS = ("year", "month", "day", "hour", "minute", "second")
_PARTS: dict[str, Callable[[datetime], int]] = {
    **{name: operator.attrgetter(name) for name in (*_FIELDS, "microsecond")},
    "quarter": lambda moment: (moment.month + 2) // 3,
    "iso_year": lambda moment: moment.isocalendar()[0],
    "week": lambda moment: moment.isocalendar()[1],
    "iso_week_day": datetime.isoweekday,
    "week_day": lambda moment: int(f"{moment:%w}") + 1,  # Sunday is 1.
}
_OPERATORS = {"+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv}
# Splits a zone such as `UTC+05:30` or `+0530` into a name, a sign, hours and minutes.
_OFFSET = re.compile(r"(.*)([+-])(\d\d|\d(?=:)):?(\d\d)?")
# The parts of a text such as `2024-05-17 09:30:00`.
_DATE = slice(10)
_TIME = slice(11, None)
_WHOLE = slice(None)
_MICROSECOND = timedelta(microseconds=1)


def _parse(value: Any, zone: str | None = None, stored_zone: str | None = None) -> datetime | None:
    """Return the wall-clock time in `zone`. A time of day gets an arbitrary date."""
    try:
        if value[2:3] == ":":
            return datetime.fromisoformat(f"2000-01-01 {value}")
        moment = datetime.fromisoformat(value).replace(tzinfo=None)
    except TypeError, ValueError:
        return None
    if not zone or not stored_zone or zone == stored_zone:
        return moment
    if offset := _OFFSET.fullmatch(zone):
        zone, sign, hours, minutes = offset.groups("0")
        moment += timedelta(hours=int(sign + hours), minutes=int(sign + minutes))
    aware = moment.replace(tzinfo=ZoneInfo(stored_zone))
    return aware.astimezone(ZoneInfo(zone or stored_zone)).replace(tzinfo=None)


def _extract(part: str, *value: Any) -> int | None:
    moment = _parse(*value)
    return None if moment is None else _PARTS[part](moment)


def _cast(shown: slice, *value: Any) -> str | None:
    moment = _parse(*value)
    return None if moment is None else str(moment)[shown]


def _truncate(shown: slice, unit: str, *value: Any) -> str | None:
    if (moment := _parse(*value)) is None:
        return None
    if unit == "week":
        moment = moment - timedelta(moment.weekday())
        unit = "day"
    elif unit == "quarter":
        moment = moment.replace(month=3 * _PARTS[unit](moment) - 2, day=1)
        unit = "month"
    kept = {name: getattr(moment, name) for name in _FIELDS[: _FIELDS.index(unit) + 1]}
    return str(datetime.min.replace(**kept))[shown]  # noqa: DTZ901 - a wall-clock time.


def _difference(left: Any, right: Any) -> int | None:
    end = _parse(left)
    start = _parse(right)
    return None if end is None or start is None else (end - start) // _MICROSECOND


def _operand(value: Any) -> Any:
    """Convert an integer to a duration, and text to a date or a timestamp."""
    if isinstance(value, int):
        return value * _MICROSECOND
    moment = _parse(value)
    return moment.date() if moment and value == value[_DATE] else moment


def _arithmetic(symbol: str, *values: Any) -> Any:
    operation = _OPERATORS[symbol.strip()]
    if operation in (operator.mul, operator.truediv):
        return operation(*values) if all(isinstance(v, int | float) for v in values) else None
    operands = [_operand(value) for value in values]
    return None if None in operands else str(operation(*operands))


FUNCTIONS: dict[str, tuple[int, Callable[..., Any]]] = {
    "django_date_extract": (2, _extract),
    "django_time_extract": (2, _extract),
    "django_datetime_extract": (4, _extract),
    "django_date_trunc": (4, partial(_truncate, _DATE)),
    "django_time_trunc": (4, partial(_truncate, _TIME)),
    "django_datetime_trunc": (4, partial(_truncate, _WHOLE)),
    "django_datetime_cast_date": (3, partial(_cast, _DATE)),
    "django_datetime_cast_time": (3, partial(_cast, _TIME)),
    "django_time_diff": (2, _difference),
    "django_timestamp_diff": (2, _difference),
    "django_format_dtdelta": (3, _arithmetic),
}
"""Name -> (argument count, function)."""
