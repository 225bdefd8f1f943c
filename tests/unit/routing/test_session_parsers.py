"""The parts of session mode that do no I/O, for PostgreSQL."""

import random

import pytest
from tests.unit.routing.fuzzing import SALT, TARGETS, VERIFIER

from primacy.errors import Corrupt
from primacy.model import Incarnation, Member
from primacy.replication.records import DurabilityRecord, HistoryRecord
from primacy.routing.moving.postgresql import tracker
from primacy.routing.moving.reasons import Alarm
from primacy.routing.pgwire import sasl
from primacy.routing.pgwire.messages import SYNC, describe, execute, fatal, message, parse
from primacy.routing.view import RouterView

QUERY = message(b"Q", b"SELECT 1\0")
IDLE, IN_TRANSACTION = message(b"Z", b"I"), message(b"Z", b"T")
EXTENDED = parse(b"", b"COPY t FROM STDIN") + execute(b"") + SYNC


@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.__name__)
def test_mutated_input_is_handled_or_refused(target):
    rng = random.Random(1)
    for _ in range(400):
        data = bytearray(rng.choice(TARGETS[target]))
        for _ in range(rng.randrange(4)):
            start = rng.randrange(len(data) + 1)
            data[start : start + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        target(bytes(data))


@pytest.mark.parametrize(
    "steps",
    [
        [(QUERY + QUERY, IDLE), (b"", IDLE)],
        [(QUERY, IN_TRANSACTION), (QUERY, IDLE[:3]), (b"", IDLE[3:])],
        [(parse(b"s", b"SELECT") + describe(b"s"), message(b"1")), (b"", message(b"n"))],
        [(EXTENDED, message(b"G")), (message(b"d", b"1\n") + message(b"c"), b""), (SYNC, IDLE)],
    ],
    ids=["pipeline", "transaction", "prepare-without-sync", "copy-ignores-sync"],
)
def test_a_session_is_idle_only_after_the_last_answer(steps):
    session = tracker.Tracker()
    states = []
    for request, answer in steps:
        session.from_client(request)
        session.from_server(answer)
        states.append(session.is_idle)
    assert states == [False] * (len(steps) - 1) + [True]


def test_draining_lets_a_transaction_finish_and_holds_the_next():
    session = tracker.Tracker()
    session.from_client(QUERY)
    assert session.from_client(EXTENDED, is_draining=True) == b""
    session.from_server(IN_TRANSACTION)
    assert session.from_client(EXTENDED + QUERY, is_draining=True) == EXTENDED
    session.from_server(IDLE)
    assert session.from_client(QUERY, is_draining=True) == b""


@pytest.mark.parametrize("ready", [IDLE, IN_TRANSACTION, message(b"Z", b"E")])
def test_a_shutdown_is_held_back_only_from_a_client_that_awaits_no_answer(ready):
    idle, busy = tracker.Tracker(), tracker.Tracker()
    for session in (idle, busy):
        session.from_client(QUERY)
    error = fatal("57P01", "terminating")
    assert (idle.from_server(ready + error), idle.alarm) == (ready, Alarm.SHUTDOWN)
    assert (busy.from_server(error), busy.alarm) == (error, None)


def test_a_proof_reveals_the_key_for_another_server():
    keys = sasl.keys_of(b"secret", SALT)
    client, server = sasl.ClientExchange(b"C"), sasl.ServerExchange(SALT, b"S", None)
    assert client.receive_challenge(server.challenge(client.initial_response)) == SALT
    server.receive_proof(client.proof(keys))
    assert server.keys(VERIFIER) == keys
    client.check_final(server.final(keys))
    assert "\\x" not in repr(keys)


def test_removing_the_offer_of_channel_binding_is_noticed():
    with pytest.raises(Corrupt, match="negotiation"):
        sasl.ServerExchange(SALT, b"S", b"hash").challenge(b"SCRAM-SHA-256\0\0\0\0\x09y,,n=,r=C")


def test_a_session_continues_only_through_epochs_that_are_known_to_be_lossless():
    def history(kind, steps=("claiming",), **more):
        times = dict.fromkeys(steps, 0.0)
        record = HistoryRecord(
            epoch=1, node="a", kind=kind, reason="", steps_s=times, wall_s=0, **more
        )
        return record.is_lossless

    assert history("failover")
    assert history("switchover", ())
    assert not any([history("restore"), history("failover", ())])
    assert not any(
        [history("failover", accepted_loss=("b",)), history("failover", may_have_lost="x")]
    )
    record = DurabilityRecord(epoch=4, primary=Member("a", Incarnation("1")), acks=1, members=())
    for lossless, expected in [
        ({3: True, 4: True}, True),
        ({3: True}, None),
        ({}, None),
        ({3: False}, False),
        ({4: True}, False),
    ]:
        assert RouterView(durability=record, lossless=lossless).has_writes_of(2) is expected
    assert RouterView(durability=record, first_epoch=6).has_writes_of(4) is False
