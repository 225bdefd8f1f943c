"""The rate limiter allows one burst and then a fixed number of requests per second."""

import asyncio

import pytest

from primacy.clock import SystemClock
from primacy.web.rate_limit import RateLimiter


class Still(SystemClock):
    """A clock that advances only on sleeps or when the test sets it."""

    def __init__(self) -> None:
        self.at_s = 100.0

    def now_s(self) -> float:
        return self.at_s

    async def sleep(self, delay_s: float) -> None:
        self.at_s += delay_s


def turns(pace: RateLimiter, count: int) -> None:
    async def take() -> None:
        for _ in range(count):
            await pace.turn()

    asyncio.run(take())


def test_burst_is_immediate_and_later_requests_are_paced() -> None:
    clock = Still()
    pace = RateLimiter(clock, per_s=100.0, burst=20.0)
    clock.at_s += 60.0  # A quiet minute allows one burst, no more.
    began_s = clock.at_s
    turns(pace, 21)
    assert clock.at_s == began_s
    turns(pace, 100)
    assert 0.99 < clock.at_s - began_s < 1.01


def test_idle_time_refills_allowance() -> None:
    clock = Still()
    pace = RateLimiter(clock, per_s=100.0, burst=20.0)
    turns(pace, 50)
    clock.at_s += 0.1
    began_s = clock.at_s
    turns(pace, 10)
    assert clock.at_s == pytest.approx(began_s)
