"""When a stalled receiver is disconnected."""

import asyncio
from dataclasses import replace

import pytest
from tests.unit.engines.mariadb.server_status import status

from primacy.clock import SystemClock
from primacy.engines.mariadb.observe import Status
from primacy.engines.mariadb.stalled_receiver import HANDLING, TIMEOUT_S, StalledReceiver
from primacy.model import Address, NodeId
from primacy.telemetry import Event

PRIMARY = Address("127.0.0.1", 3306)


class SetClock(SystemClock):
    """A clock that the test sets."""

    def __init__(self) -> None:
        self.at_s = 100.0

    def now_s(self) -> float:
        return self.at_s


class Connections:
    """Fake server connections, some of which have undelivered data."""

    def __init__(self, clogged_count: int) -> None:
        self.clogged_count = clogged_count
        self.cuts: list[Address] = []

    def cut_outgoing(self, to: Address, *, only_undelivered: bool = False) -> int:
        assert only_undelivered, "a receiver that waits for its disk keeps its connection"
        self.cuts.append(to)
        return self.clogged_count


def handling(read_to: str, *, state: str = HANDLING, acknowledges: bool = True) -> Status:
    seen = status("Yes", in_effect=acknowledges, switch=acknowledges)
    assert seen.upstream is not None
    return replace(seen, upstream=replace(seen.upstream, io_state=state, read_to=read_to))


def looked_at(connections: Connections, *looks: Status, every_s: float) -> list[Event]:
    clock, events = SetClock(), list[Event]()
    receiver = StalledReceiver(NodeId("c"), connections, clock, events.append)

    async def look() -> None:
        for each in looks:
            await receiver.wake(each)
            clock.at_s += every_s

    asyncio.run(look())
    return events


def test_stalled_receiver_is_woken_periodically() -> None:
    connections = Connections(clogged_count=1)
    looks = [handling("binlog.000001:4096")] * 9
    events = looked_at(connections, *looks, every_s=TIMEOUT_S / 4)
    assert connections.cuts == [PRIMARY, PRIMARY]
    assert [event.name for event in events] == ["receiver-cut"] * 2


def test_receiver_with_clear_connection_is_not_reported_as_disconnected() -> None:
    """The receiver is waiting for its own disk."""
    connections = Connections(clogged_count=0)
    assert not looked_at(connections, *[handling("f:1")] * 3, every_s=TIMEOUT_S)


OTHERS = {
    "it gets on": [handling("f:1"), handling("f:2"), handling("f:3")],
    "it waits for its primary": [handling("f:1", state="Waiting for master to send event")] * 3,
    "it acknowledges nothing": [handling("f:1", acknowledges=False)] * 3,
    "it has no upstream": [replace(handling("f:1"), upstream=None)] * 3,
}


@pytest.mark.parametrize("looks", OTHERS.values(), ids=OTHERS.keys())
def test_other_receivers_are_left_alone(looks: list[Status]) -> None:
    connections = Connections(clogged_count=1)
    assert not looked_at(connections, *looks, every_s=TIMEOUT_S)
    assert not connections.cuts
