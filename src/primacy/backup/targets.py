"""Parses the times and positions that people give to `primacy restore`."""

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

from primacy.errors import Rejected

TEXT_MAX = 200

_UNITS = {
    name: seconds
    for seconds, names in {
        1: "s sec secs second seconds",
        60: "m min mins minute minutes",
        3600: "h hr hrs hour hours",
        86_400: "d day days",
        604_800: "w week weeks",
    }.items()
    for name in names.split()
}
_AMOUNT = re.compile(r"(\d+(?:\.\d+)?|an? ) ?([a-z]+)(?:,? (?:and )?)?")
"""One term of a duration such as `an hour and 10 minutes`, as an amount and a unit."""
_CLOCK = re.compile(
    r"(?:^|[ T_])(?:at )?(?P<hour>\d\d?)(?=:| ?[ap]m\b)"
    r"(?::(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?"
    r"(?: ?(?P<half>[ap]m)\b)?"
    r"(?: ?(?!today|yesterday)(?P<zone>[+-][\d:]+|[a-z][\w/+:-]*))?",
    re.IGNORECASE,
)
"""A time of day with an optional zone, such as `14:30:05.25Z` or `at 2pm Europe/Berlin`."""
_OFFSET = re.compile(r"(?:UTC|GMT)?([+-])(\d\d?)(?::?([0-5]\d))?")
"""An offset such as `+01:00`, `-0500` or `UTC+2`."""
_WEEKDAY = re.compile(r"^(mon|tue|wed|thu|fri|sat|sun)[a-z]* ")
_DATES = ("%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y")
_LOG_FORMS = (
    (r"^\[(.*)\]$", r"\1"),  # Django, nginx and Apache.
    (r"^(\d\d?)/([a-z]{3})/(\d{4})(?::|\b)", r"\1 \2 \3 "),  # 01/Mar/2026:14:30:05
    (r" m=[+-][\d.]+$", ""),  # Go adds the monotonic clock, and the zone's name after the offset.
    (r"( [+-]\d{4}) (?:[a-z]{2,5}|[+-]\d{2,4})$", r"\1"),
    (r"(?<=\d)(?:st|nd|rd|th)\b", ""),  # March 1st
    (r"\b([ap])\.m\.", r"\1m"),  # Django's templates.
    (r"\b(?:(sep)t\.?|([a-z]{3})\.)(?= \d)", r"\1\2"),  # Sept. 1 and Oct. 1
    (r"\bnoon\b", "12pm"),
    (r"\bmidnight\b", "12am"),
)
"""Rewrites what programs print into the forms that the rest of this module reads."""
_POSITION = re.compile(
    r"(?:(?P<epoch>[1-9]\d*)/|[\w-]+@(?P<gtid_epoch>\d+):|0-\d+-)?(?P<sequence>\d+)"
    r"|(?:lsn:)?(?P<high>[0-9a-f]{1,8})/(?P<low>[0-9a-f]{1,8})"
)
"""`3/1042`, SQLite's `n1@3:1042`, MariaDB's `0-1-1042`, a bare `1042`, or an LSN in hexadecimal."""


def parse_time(text: str, now_s: float) -> datetime:
    """Return an aware time. Without a zone, the text is in this machine's local time."""
    try:
        if len(text) > TEXT_MAX:
            raise ValueError("it is too long")
        found = _parse_time(" ".join(text.split()), datetime.fromtimestamp(now_s, UTC))
        found.astimezone(UTC)  # Raises at the ends of the calendar.
    except (ValueError, OverflowError, OSError) as error:
        raise Rejected(
            f"the time {text[:TEXT_MAX]!r} is not understood: {error}",
            hint='Use a form such as "2026-03-01 14:30:05", "14:30 UTC", "yesterday 2pm +01:00"'
            ' or "10 minutes ago".',
        ) from error
    return found


def _parse_time(text: str, now: datetime) -> datetime:
    """Parse a Unix time, a relative time, or a date and time of day. Raises `ValueError`."""
    lower = text.lower()
    if lower == "now":
        return now.astimezone()
    if re.fullmatch(r"@?\d{9,10}(\.\d+)?", text):  # Unix time in seconds.
        return datetime.fromtimestamp(float(text.lstrip("@")), UTC)
    if found := re.fullmatch(r"@?(\d{10})((?:\d{3}){1,3})", text):  # Milliseconds to nanoseconds.
        return datetime.fromtimestamp(int(found[1]), UTC).replace(
            microsecond=int(found[2].ljust(6, "0")[:6])
        )
    if lower.endswith(" ago") or lower.startswith("-"):
        return (now - _duration(lower.removesuffix(" ago").removeprefix("-"))).astimezone()
    if re.fullmatch(r"\d{8}T\d{6}Z", text):
        return datetime.fromisoformat(text)
    for pattern, replacement in _LOG_FORMS:
        text = re.sub(pattern, replacement, text, flags=re.IGNORECASE)
    clock = time()
    zone = None
    day = text
    if found := _CLOCK.search(text):
        clock = _clock(found)
        zone = _zone(found["zone"] or "", now)
        day = f"{text[: found.start()]} {text[found.end() :]}".strip() or "today"
    # This is naive only if the text has no zone, and then stands for local time.
    naive = datetime.combine(_date(day, now.astimezone(zone).date()), clock, zone)
    # The two differ for a time that a change of daylight saving time repeats or skips.
    if naive.timestamp() != naive.replace(fold=1).timestamp():
        raise ValueError("the clocks changed at that time, so it needs an offset from UTC")
    return naive.astimezone(zone)


def _duration(text: str) -> timedelta:
    amounts = _AMOUNT.findall(text)
    if not amounts or _AMOUNT.sub("", text) or any(unit not in _UNITS for _, unit in amounts):
        raise ValueError("the units are seconds, minutes, hours, days and weeks")
    # The amounts "a" and "an" mean 1.
    return timedelta(seconds=sum((1 if "a" in n else float(n)) * _UNITS[u] for n, u in amounts))


def _clock(found: re.Match[str]) -> time:
    hour, minute, second = (int(found[each] or 0) for each in ("hour", "minute", "second"))
    if found["half"]:
        if not 1 <= hour <= 12:
            raise ValueError("with am or pm, the hour is from 1 to 12")
        hour = hour % 12 + (12 if found["half"].lower() == "pm" else 0)
    return time(hour, minute, second, int((found["fraction"] or "").ljust(6, "0")[:6]))


def _zone(text: str, now: datetime) -> tzinfo | None:
    """Return the zone that `text` names, or None for local time if it is empty."""
    if not text:
        return None
    if text.upper() in ("Z", "UTC", "GMT"):
        return UTC
    if found := _OFFSET.fullmatch(text.upper()):
        offset = timedelta(hours=int(found[2]), minutes=int(found[3] or 0))
        return timezone(-offset if found[1] == "-" else offset)
    if text.upper() == now.astimezone().tzname():
        return now.astimezone().tzinfo
    if "/" in text:
        with suppress(KeyError):
            return ZoneInfo(text)
    raise ValueError(f"instead of {text}, give an offset or a zone such as Europe/Berlin")


def _date(text: str, today: date) -> date:
    """Parse a date. One without a year is in the current year."""
    text = _WEEKDAY.sub("", " ".join(text.lower().replace(",", " ").split()))
    if text in ("today", "yesterday"):
        return today - timedelta(days=text == "yesterday")
    for form in _DATES:
        for candidate in (text, f"{text} {today.year}"):
            with suppress(ValueError):
                return datetime.strptime(candidate, form).replace(tzinfo=UTC).date()
    raise ValueError("the date is invalid or ambiguous")


def parse_position(text: str) -> tuple[int | None, int]:
    """Return the epoch, if the text has one, and the sequence."""
    found = _POSITION.fullmatch(text.strip().lower()) if len(text) <= TEXT_MAX else None
    if found is None:
        raise Rejected(
            f"{text[:TEXT_MAX]!r} is not a position",
            hint="Use EPOCH/SEQUENCE as `primacy backup find` prints it, a SQLite GTID,"
            " a MariaDB GTID of domain 0, or lsn:0/16B3748.",
        )
    if found["high"]:
        return None, int(found["high"], 16) << 32 | int(found["low"], 16)
    epoch = found["epoch"] or found["gtid_epoch"]
    return int(epoch) if epoch else None, int(found["sequence"])


def format_time(time_s: float) -> str:
    """The exact instant in UTC, in a form that `parse_time` accepts."""
    return datetime.fromtimestamp(time_s, UTC).isoformat().replace("+00:00", "Z")
