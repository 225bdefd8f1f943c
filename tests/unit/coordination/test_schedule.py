"""Schedules on the days on which the clocks change."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from primacy.errors import Rejected
from primacy.recipes import Schedule

CHANGES = [
    ("Europe/Berlin", "2027-03-28"),
    ("Europe/Berlin", "2027-10-31"),
    ("America/Havana", "2027-03-14"),  # At midnight.
    ("America/Havana", "2027-11-07"),
    ("Australia/Lord_Howe", "2027-04-04"),  # By half an hour.
    ("Australia/Lord_Howe", "2027-10-03"),
]


def ticks(text, zone, day):
    start = datetime.fromisoformat(day).replace(tzinfo=ZoneInfo(zone))
    schedule, time_s, found = Schedule(text, zone), start.timestamp() - 1, []
    while (time_s := schedule.after(time_s)) < (start + timedelta(days=1)).timestamp():
        found.append(datetime.fromtimestamp(time_s, start.tzinfo).strftime("%H:%M:%S"))
    return found


@pytest.mark.parametrize(("zone", "day"), CHANGES)
def test_daily_schedule_fires_once(zone, day):
    daily = [f"{m} {h} * * *" for m in (0, 15, 45, "*/60") for h in (0, 1, 2, 3, "*/24")]
    for text in ["@daily", *daily, *(f"20 {each}" for each in daily)]:
        assert len(ticks(text, zone, day)) == 1, text


def test_skipped_times_fire_after_the_gap_and_repeated_ones_once():
    assert ticks("10 */30 2 * * *", *CHANGES[0]) == ["03:00:00"]
    assert ticks("10 */30 2 * * *", *CHANGES[1]) == ["02:00:10", "02:30:10"]


@pytest.mark.parametrize("text", ["@hourly", "5 0 * * * *", "@every 1h"])
def test_hourly_schedule_follows_elapsed_time(text):
    assert [len(ticks(text, *each)) for each in CHANGES[:2]] == [23, 25]


def test_durations_can_have_days_and_several_units():
    assert [Schedule(f"@every {each}").after(0) for each in ("1h30m", "1d")] == [5400, 86_400]
    for text in ("@every 1.5h", "@every", "@reboot", "@every 0h0m"):
        with pytest.raises(Rejected, match="duration"):
            Schedule(text)
