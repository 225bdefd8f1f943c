"""Gives each tick of a schedule to one of several hosts.

One key holds the time of the last claimed tick and only moves forward. Clock differences therefore
change when a tick starts, but never start it twice.
"""

import re
import uuid
from collections.abc import AsyncGenerator, Callable
from datetime import UTC, datetime
from typing import NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from primacy.clock import Clock
from primacy.coordination.api import Put, Store, Txn, unchanged
from primacy.coordination.contention import line_prefix
from primacy.coordination.recipes.operations import CLOCK, RETRY_S, get
from primacy.errors import OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.model import Revision

SCHEDULE_CHARS_MAX = 1000
SLEEP_MAX_S = 10.0
"""The wall clock is read at least this often, because it can jump."""

_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_EVERY = re.compile(r"@every +([1-9][0-9]{0,5})([smh])")
_UNIT_S = {"s": 1, "m": 60, "h": 3600}
_HINT = "Use five cron fields, six with seconds first, an alias such as @daily, or '@every 30s'."


class Schedule:
    """A cron expression in a time zone. Raises `Rejected` if it is invalid."""

    def __init__(self, text: str, timezone: str = "UTC") -> None:
        if len(text) > SCHEDULE_CHARS_MAX:
            raise Rejected(f"a schedule has at most {SCHEDULE_CHARS_MAX} characters", hint=_HINT)
        try:
            self._zone = UTC if timezone == "UTC" else ZoneInfo(timezone)
        except (ZoneInfoNotFoundError, ValueError, OSError) as error:
            hint = "Use a name such as Europe/Berlin."
            raise Rejected(f"unknown time zone {timezone!r}", hint=hint) from error
        self._text = _ALIASES.get(text.strip(), text.strip())
        self.after(0)

    def after(self, time_s: float) -> int:
        """Return the first tick after `time_s`. Both are in seconds since 1970."""
        if every := _EVERY.fullmatch(self._text):
            period_s = int(every[1]) * _UNIT_S[every[2]]
            return (int(time_s) // period_s + 1) * period_s
        try:
            ticks = CronSim(self._text, datetime.fromtimestamp(time_s, self._zone))
            return next(int(each.timestamp()) for each in ticks if each.timestamp() > time_s)
        except (CronSimError, ValueError, StopIteration) as error:
            reason = str(error).lower() or "it never matches"
            raise Rejected(f"invalid schedule {self._text!r}: {reason}", hint=_HINT) from error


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
) -> AsyncGenerator[Tick, None]:
    """Yield the ticks that this caller wins. A tick is skipped once the next one is due."""
    key, owner = line_prefix("cron", name), uuid.uuid4().hex
    await get(store, key)  # Report a wrong address or name now, not at the first tick.
    tick_s = schedule.after(clock.wall_s())
    while True:
        while (left_s := tick_s - clock.wall_s()) > 0:
            await clock.sleep(min(left_s, SLEEP_MAX_S))
        if schedule.after(tick_s) <= clock.wall_s():
            tick_s = schedule.after(clock.wall_s())
            continue
        try:
            token = await _claim(store, key, f"{tick_s:012d} {owner}".encode())
        except (Unavailable, OutcomeUnknown) as error:
            on_error(error)
            await clock.sleep(RETRY_S)
            continue
        if token is not None:
            yield Tick(datetime.fromtimestamp(tick_s, UTC), token)
        tick_s = schedule.after(tick_s)


async def _claim(store: Store, key: str, claim: bytes) -> int | None:
    while True:
        last = await get(store, key)
        if last is not None and last.value[:12] >= claim[:12]:
            return last.mod if last.value == claim else None
        guard = unchanged(key, last.mod if last else Revision(0))
        if (result := await store.txn(Txn((guard,), (Put(key, claim),)))).is_success:
            return result.revision
