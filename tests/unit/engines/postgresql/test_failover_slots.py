"""Which standbys the consumers of failover slots wait for, and when a slot counts as stalled."""

from pathlib import Path

import pytest

from primacy.engines.postgresql.config_file import Role
from primacy.engines.postgresql.failover_slots import awaited_slots
from primacy.engines.postgresql.sample import Sample, Sender
from primacy.engines.postgresql.settings import PostgresSettings, node_role
from primacy.engines.postgresql.slots import Slot
from primacy.engines.postgresql.user_slots import findings, stalls
from primacy.model import Address

SETTINGS = PostgresSettings(
    cluster="test",
    node="a",
    peers=dict.fromkeys("abcde", Address("127.0.0.1", 1)),
    upstreams={"e": "c"},
    state_dir=Path("a"),
    secret=b"",
)


def awaited(*, acknowledging="", streaming="", catching_up="", present="bcde", **role):
    senders = [Sender(ord(n), name=f"{n}:ack:7", is_caught_up=True) for n in acknowledging]
    senders += [Sender(ord(n), name=n, is_caught_up=True) for n in streaming]
    senders += [Sender(ord(n), name=n) for n in catching_up]
    slots = {
        node_role(node): Slot(is_active=True, is_logical=False, holds_vacuum=False, pid=ord(node))
        for node in present
    }
    sample = Sample(role=Role(**{"epoch": 7, "acks": 1} | role), senders=tuple(senders))
    return "".join(sorted(name[-1] for name in awaited_slots(SETTINGS, sample, slots)))


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        ({"acknowledging": "bc", "streaming": "d"}, "bc"),
        ({"acknowledging": "c"}, "c"),
        ({"acknowledging": "e"}, "e"),
        ({"acknowledging": "bc", "excluded": frozenset("b")}, "c"),
        ({"acks": 0, "streaming": "be", "catching_up": "c"}, "b"),
        ({"acks": 0}, ""),
    ],
)
def test_no_absent_node_holds_consumers_up_while_commits_succeed(situation, expected):
    assert awaited(**situation) == expected


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        ({"streaming": "d"}, "bcd"),
        ({"excluded": frozenset("bcd")}, "bcd"),
        ({"acks": 2, "acknowledging": "b"}, "bcd"),
        ({"acknowledging": "b", "epoch": 8}, "bcd"),
        ({"slots": frozenset({node_role("e")})}, "bcde"),
        ({"acknowledging": "b", "present": "c"}, "c"),
        ({"present": ""}, "bcd"),
    ],
)
def test_consumers_wait_for_every_candidate_while_commits_wait(situation, expected):
    assert awaited(**situation) == expected


@pytest.mark.parametrize(
    ("fields", "still_s", "expected"),
    [
        ({"is_active": False}, 29, ""),
        ({"is_active": False}, 30, "unused"),
        ({"awaits_standbys": True}, 29, ""),
        ({"awaits_standbys": True}, 30, "stalled until b can receive"),
        ({}, 299, ""),
        ({}, 300, "confirm nothing"),
        ({"confirmed": 0}, 300, ""),
    ],
)
def test_a_slot_that_stands_still_is_reported_with_its_cause(fields, still_s, expected):
    usual = {"is_active": True, "is_logical": True, "holds_vacuum": True, "confirmed": 1}
    slots, still = {"feed": Slot(**usual | fields)}, {"feed": still_s}
    reported = [*findings(slots, still, "a", is_standby=False), *stalls(slots, still, ["b"])]
    assert [expected in each.message for each in reported] == ([True] if expected else [])
