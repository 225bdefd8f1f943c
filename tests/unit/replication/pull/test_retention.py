"""For which receivers the log is retained, and for how long."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

from primacy import telemetry
from primacy.model import NodeId
from primacy.replication.pull.retention import Retention
from primacy.telemetry import Event

B, C = NodeId("b"), NodeId("c")


class NoLog:
    holds: dict[str, int] = {}  # noqa: RUF012  # Nothing changes it.

    def hold(self, name: str, index: int) -> None:
        raise AssertionError(name, index)

    def release(self, name: str) -> None:
        raise AssertionError(name)


def kept() -> Retention:
    return Retention(
        NoLog(), ThreadPoolExecutor(1), kept_s=10.0, now_s=0.0, events=telemetry.ignore
    )


def test_hold_of_absent_replica_expires() -> None:
    known = kept()
    known.left(B, 0.0)
    known.left(C, 5.0)
    assert known.overdue(set(), 9.9) == []
    assert known.overdue(set(), 10.0) == [B]
    assert known.overdue(set(), 20.0) == [C]
    assert known.overdue(set(), 99.0) == []


def test_reconnecting_resets_hold_expiry() -> None:
    known = kept()
    known.left(B, 0.0)
    assert known.overdue({B}, 10.0) == []
    known.left(C, 11.0)
    known.left(C, 15.0)
    assert known.overdue(set(), 21.0) == []
    assert known.overdue(set(), 25.0) == [C]


class HeldLog:
    """A log that starts with holds for two receivers and a backup."""

    def __init__(self) -> None:
        self.holds = {"receiver b": 5, "receiver c": 7, "backup": 3}

    def hold(self, name: str, index: int) -> None:
        self.holds[name] = index

    def release(self, name: str) -> None:
        del self.holds[name]


class Jumping:
    """A clock whose sleeps return at once. The third sleep ends the test."""

    def __init__(self) -> None:
        self.waits: list[float] = []

    def now_s(self) -> float:
        return sum(self.waits)

    boottime_s = wall_s = now_s

    async def sleep(self, delay_s: float) -> None:
        if len(self.waits) == 2:
            raise asyncio.CancelledError
        self.waits.append(delay_s)


def test_holds_from_before_restart_expire_without_any_receiver() -> None:
    """Otherwise a node that never returns would make its source retain the log forever."""
    log, clock, events = HeldLog(), Jumping(), list[Event]()
    known = Retention(log, ThreadPoolExecutor(1), kept_s=10.0, now_s=0.0, events=events.append)
    with contextlib.suppress(asyncio.CancelledError):
        asyncio.run(known.release_overdue(lambda: {C}, clock))
    assert log.holds == {"receiver c": 7, "backup": 3}
    assert clock.waits == [10.0, 10.0]
    assert [(each.name, each.fields["node"]) for each in events] == [("pull-hold-released", B)]
