"""The router's reading of PostgreSQL's protocol, however the bytes are split."""

import random
import struct

import pytest

from primacy.routing.postgresql_wire import (
    CANCELLED_COMMIT,
    GSS_REQUEST,
    SSL_REQUEST,
    CancelledCommitDetector,
    RefusalDialogue,
)


def message(kind, body):
    return kind + struct.pack("!I", len(body) + 4) + body


def packet(body):
    return struct.pack("!I", len(body) + 4) + body


def pieces(data, rng):
    size_max = rng.choice([1, 3, 30, 3000])
    while data:
        size = rng.randint(1, size_max)
        yield data[:size]
        data = data[size:]


LOGGED_IN = message(b"R", bytes(4)) + message(b"Z", b"I")
WARNING = message(b"N", b"SWARNING\0Mcanceling wait\0Fsyncrep.c" + CANCELLED_COMMIT)
HARMLESS = [
    message(b"D", b"\0\1" + struct.pack("!I", len(WARNING)) + WARNING),
    message(b"d", WARNING),
    message(b"d", CANCELLED_COMMIT),
    message(b"N", b"SNOTICE\0MRSyncRepWaitForLSN\0Rexec_stmt_raise\0\0"),
    message(b"D", b"N" * 500),
    message(b"1", b""),
]
STARTUP = packet(b"\0\3\0\0user\0app\0\0")


@pytest.mark.parametrize("negotiation", [b"", b"N", b"NN"])
def test_only_the_real_warning_is_detected_and_before_it_has_passed(negotiation):
    for seed in range(200):
        rng = random.Random(seed)
        before = negotiation + LOGGED_IN + b"".join(rng.choices(HARMLESS, k=8)) + WARNING
        detector, passed = CancelledCommitDetector(), b""
        for piece in pieces(before + message(b"C", b"COMMIT\0"), rng):
            if detector.feed(piece):
                assert len(passed) < len(before) <= len(passed + piece), seed
                break
            passed += piece
        else:
            pytest.fail(f"the warning was missed with seed {seed}")


@pytest.mark.parametrize("start", [b"S", b"NS", b"G", b"\x16\x03\x03"])
def test_encrypted_output_is_not_interpreted(start):
    detector = CancelledCommitDetector()
    assert not any(map(detector.feed, [start, WARNING, LOGGED_IN, WARNING]))


@pytest.mark.parametrize("requests", [[], [SSL_REQUEST], [GSS_REQUEST, SSL_REQUEST]])
def test_the_error_answers_the_last_byte_of_the_startup_packet(requests):
    for seed in range(50):
        dialogue, sent = RefusalDialogue(b"error", None), b"".join(map(packet, requests)) + STARTUP
        answers = b"".join(map(dialogue.receive, pieces(sent[:-1], random.Random(seed))))
        assert (answers, dialogue.is_done) == (b"N" * len(requests), False)
        assert (dialogue.receive(sent[-1:]), dialogue.is_done) == (b"error", True)


@pytest.mark.parametrize("sent", [b"GET / HTTP/1.1\r\n", bytes(8), packet(SSL_REQUEST) * 9])
def test_a_client_that_breaks_the_protocol_is_not_waited_for(sent):
    dialogue = RefusalDialogue(b"error", None)
    assert dialogue.receive(sent).endswith(b"error")
    assert dialogue.is_done
