"""Gives each tick of a schedule to one of several hosts.

One key holds the time of the last claimed tick and only moves forward. Clock differences therefore
change when a tick starts, but never start it twice. The key also lists the long gaps between
claims, so that the schedule goes on after a clock that was far ahead has been corrected.

A *tick* is one time at which the schedule fires, and a host *claims* it by writing the key. A
tick's *token* is the store's revision of that write, so it rises with each claim.
"""

import re
import uuid
from collections.abc import AsyncGenerator, Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from primacy.clock import Clock
from primacy.coordination.api import Put, Store, Txn, unchanged
from primacy.coordination.contention import line_prefix
from primacy.coordination.recipes.operations import CLOCK, RETRY_S, get
from primacy.errors import OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.model import Revision
from primacy.runtime.timeofday import Gaps, is_in_gap, used_until, with_gap

SCHEDULE_CHARS_MAX = 1000
SLEEP_MAX_S = 10.0
"""The wall clock is read at least this often, because it can jump."""
GAP_MIN_S = 300
"""The shortest time between two claims that is recorded as a gap."""

_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_EVERY = re.compile(r"@every +(?:[0-9]{1,6}[smhd]){1,4}")
_UNIT_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_HINT = "Use five cron fields, six with seconds first, an alias such as @daily, or '@every 1h30m'."


class Schedule:
    """A cron expression in a time zone. Raises `Rejected` if it is invalid.

    When the clocks change, a time of day that occurs twice fires the first time, and one that is
    skipped fires when the gap ends. A schedule for every hour follows the time that has elapsed.
    """

    def __init__(self, text: str, timezone: str = "UTC") -> None:
        if len(text) > SCHEDULE_CHARS_MAX:
            raise Rejected(f"a schedule has at most {SCHEDULE_CHARS_MAX} characters", hint=_HINT)
        try:
            self._zone = UTC if timezone == "UTC" else ZoneInfo(timezone)
        except (ZoneInfoNotFoundError, ValueError, OSError) as error:
            hint = "Use a name such as Europe/Berlin."
            raise Rejected(f"unknown time zone {timezone!r}", hint=hint) from error
        self._text = _ALIASES.get(text.strip(), text.strip())
        # This raises if the schedule is invalid.
        self.after(0)

    def after(self, time_s: float) -> int:
        """Return the first tick after `time_s`. Both are in seconds since 1970."""
        if self._text.startswith("@"):
            period_s = self._period_s()
            return (int(time_s) // period_s + 1) * period_s
        try:
            return next(each for each in self._ticks_near(time_s) if each > time_s)
        except (CronSimError, ValueError, StopIteration) as error:
            raise self._invalid(str(error).lower() or "it never matches") from error

    def _period_s(self) -> int:
        if not _EVERY.fullmatch(self._text):
            raise self._invalid(
                "it is not a known alias, or @every with a duration in d, h, m or s"
            )
        parts = re.findall(r"([0-9]+)([smhd])", self._text)
        if not (period_s := sum(int(count) * _UNIT_S[unit] for count, unit in parts)):
            raise self._invalid("the duration is zero")
        return period_s

    def _ticks_near(self, time_s: float) -> Iterator[int]:
        """Yield the ticks from about `time_s` on.

        A schedule for every hour is computed in the time zone. Any other is computed in times of
        day, each of which is then placed at its first occurrence.
        """
        now = datetime.fromtimestamp(time_s, self._zone)
        times_of_day = CronSim(self._text, now.replace(tzinfo=None))
        minute, hour = self._text.split()[-5:-3]  # A field for seconds may come first.
        # As in cron, a schedule counts as hourly only if its minute or hour begins with `*`.
        if len(times_of_day.hours) == 24 and "*" in (minute[0], hour[0]):
            return (int(each.timestamp()) for each in CronSim(self._text, now))
        return map(self._first_occurrence_s, times_of_day)

    def _first_occurrence_s(self, local: datetime) -> int:
        """Return when the clocks first show `local`, or the next minute that they do not skip."""
        while True:
            time_s = int(local.replace(tzinfo=self._zone, fold=0).timestamp())
            if datetime.fromtimestamp(time_s, self._zone).replace(tzinfo=None) == local:
                return time_s
            local = local.replace(second=0) + timedelta(minutes=1)

    def _invalid(self, reason: str) -> Rejected:
        return Rejected(f"invalid schedule {self._text!r}: {reason}", hint=_HINT)


class Tick(NamedTuple):
    time: datetime
    token: int


async def claimed_ticks(
    store: Store,
    name: str,
    schedule: Schedule,
    *,
    on_error: Callable[[PrimacyError], None] = lambda _: None,
    clock: Clock = CLOCK,
) -> AsyncGenerator[Tick]:
    """Yield the ticks that this caller wins. A tick is skipped once the next one is due."""
    key = line_prefix("cron", name)
    await get(store, key)  # Report a wrong address or name now, not at the first tick.
    claims = _Claims(store, key, schedule)
    tick_s = schedule.after(clock.wall_s())
    while True:
        while (left_s := tick_s - clock.wall_s()) > 0:
            await clock.sleep(min(left_s, SLEEP_MAX_S))
            if tick_s - clock.wall_s() > left_s:  # The clock was set back.
                tick_s = schedule.after(clock.wall_s())
        if schedule.after(tick_s) <= clock.wall_s():
            tick_s = schedule.after(clock.wall_s())
            continue
        try:
            token = await claims.claim(tick_s)
        except (Unavailable, OutcomeUnknown) as error:
            on_error(error)
            await clock.sleep(RETRY_S)
            continue
        if token is not None:
            yield Tick(datetime.fromtimestamp(tick_s, UTC), token)
        tick_s = schedule.after(min(tick_s, clock.wall_s()))


class _Claims:
    """One host's claims. The key holds the latest tick, the claim's id, and gaps as `LOW-HIGH`."""

    def __init__(self, store: Store, key: str, schedule: Schedule) -> None:
        self._store = store
        self._key = key
        self._schedule = schedule
        self._attempt = (0, "")
        """The tick and id of a claim whose outcome is not known yet."""
        # The latest claimed tick when this host last looked.
        self._latest_seen_s: int | None = None

    async def claim(self, tick_s: int) -> int | None:
        """Return the tick's token if this host has won it."""
        if self._attempt[0] != tick_s:
            self._attempt = (tick_s, uuid.uuid4().hex)
        token = await self._claim(*self._attempt)
        self._attempt = (0, "")
        return token

    async def _claim(self, tick_s: int, claim_id: str) -> int | None:
        """Claim a tick and return its token, or None if this host must not run it.

        A tick after the latest claim can always be claimed, and a long gap before it is recorded.
        An earlier tick can be claimed only if it lies in such a gap and the latest claim has not
        moved since this host last looked.
        """
        while True:
            last = await get(self._store, self._key)
            latest_s, last_id, gaps = _parsed(last.value if last else b"")
            # An earlier attempt has succeeded, although its answer was lost.
            if last is not None and last_id == claim_id:
                return last.mod
            if tick_s > latest_s:
                if tick_s - latest_s > GAP_MIN_S and self._schedule.after(latest_s) < tick_s:
                    gaps = with_gap(gaps, latest_s, tick_s)
            elif latest_s == self._latest_seen_s and is_in_gap(gaps, tick_s):
                gaps = used_until(gaps, tick_s)
            else:  # While the host that is ahead goes on claiming, a gap would double the runs.
                self._latest_seen_s = latest_s
                return None
            latest_s = max(latest_s, tick_s)
            words = [f"{latest_s:012d}", claim_id, *(f"{low}-{high}" for low, high in gaps)]
            guard = unchanged(self._key, last.mod if last else Revision(0))
            claim = Put(self._key, " ".join(words).encode())
            if (result := await self._store.txn(Txn((guard,), (claim,)))).is_success:
                self._latest_seen_s = latest_s
                return result.revision


def _parsed(value: bytes) -> tuple[int, str, Gaps]:
    """Return the latest tick, the claim's id and the gaps from a key's value.

    A missing key, or one that something else has written, counts as a claim of time 0.
    """
    text = value.decode(errors="replace")
    if (match := re.match(r"([0-9]{12}) (\w+)", text)) is None:
        return 0, "", ()
    gaps = re.findall(r" ([0-9]{1,12})-([0-9]{1,12})", text)
    return int(match[1]), match[2], tuple((int(low), int(high)) for low, high in gaps)
