"""Control messages round-trip, and invalid ones are rejected with their request number."""

import contextlib
from typing import get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from primacy.engines.sqlite import control
from primacy.engines.sqlite.control import (
    CONTROL_VERSION,
    REQUEST_BYTES_MAX,
    Copied,
    Cut,
    Done,
    ErrorBranch,
    Failed,
    Observe,
    Reply,
    Request,
    SetDelay,
    Shown,
    Snapshot,
    Sums,
    failed,
    raised,
    reply_frame,
    reply_in,
    request_frame,
    request_in,
)
from primacy.errors import (
    Conflict,
    Corrupt,
    LeaseLost,
    OutcomeUnknown,
    PrimacyError,
    Rejected,
    Unavailable,
)
from primacy.model import NodeId
from primacy.replication.log.record import ORIGIN_POINT
from primacy.wire import FrameDecoder

NUMBERS = st.integers(0, 2**63 - 1)
REQUESTS = st.one_of(
    *(st.from_type(kind) for kind in get_args(Request) if kind is not SetDelay),
    st.builds(SetDelay, delay_s=st.integers(min_value=1)),  # Hypothesis ignores msgspec's bounds.
)
REPLIES = st.one_of(*map(st.from_type, get_args(Reply)))


def payload_of(frame: bytes) -> bytes:
    (payload,) = FrameDecoder().feed(frame)
    return payload


def is_whole(message: object) -> bool:
    """Return whether the message can be encoded, which limits integers to 64 bits."""
    try:
        return bool(msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=type(message)))
    except OverflowError, UnicodeEncodeError:
        return False


def same(first: object, second: object) -> bool:
    """Compare by `repr`, so that NaN equals NaN."""
    return type(first) is type(second) and repr(first) == repr(second)


@given(NUMBERS, REQUESTS.filter(is_whole))
def test_requests_round_trip(number: int, request: Request) -> None:
    got_number, got = request_in(payload_of(request_frame(number, request)))
    assert got_number == number
    assert same(got, request)


@given(NUMBERS, REPLIES.filter(is_whole))
def test_replies_round_trip(number: int, reply: Reply) -> None:
    if isinstance(reply, Shown):
        newer = msgspec.structs.replace(reply, version=CONTROL_VERSION + 1)
        assert isinstance(reply_in(payload_of(reply_frame(number, newer)))[1], Failed)
        reply = msgspec.structs.replace(reply, version=CONTROL_VERSION)
    got_number, got = reply_in(payload_of(reply_frame(number, reply)))
    assert got_number == number
    assert same(got, reply)


@given(st.binary(max_size=200))
def test_random_bytes_are_rejected_cleanly(noise: bytes) -> None:
    for read in (request_in, reply_in):
        with contextlib.suppress(Corrupt):
            read(noise)


@pytest.mark.parametrize(
    "message",
    [
        {"type": "from-a-later-release"},
        {"type": "cut"},
        {"type": "cut", "after": "ten"},
        {"type": "done", "index": 1},
        7,
    ],
    ids=["unknown", "incomplete", "of another type", "a reply", "no message"],
)
def test_unknown_request_gets_error_with_its_number(message: object) -> None:
    number, reply = request_in(msgspec.msgpack.encode((41, message)))
    assert number == 41
    assert isinstance(reply, Failed)
    assert reply.branch is ErrorBranch.REJECTED
    assert "same release" in reply.hint


def test_unknown_field_is_ignored() -> None:
    message = {"type": "cut", "after": 5, "why": "later"}
    assert request_in(msgspec.msgpack.encode((1, message))) == (1, Cut(after=5))


def test_message_without_number_ends_connection() -> None:
    with pytest.raises(Corrupt, match="cannot be read"):
        request_in(msgspec.msgpack.encode(Observe()))


def test_unknown_reply_is_corrupt() -> None:
    with pytest.raises(Corrupt, match="cannot be read"):
        reply_in(msgspec.msgpack.encode((1, {"type": "from-a-later-release"})))


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (Unavailable("it is away", hint="Wait."), Unavailable),
        (OutcomeUnknown("the answer is lost", hint="Read."), OutcomeUnknown),
        (Conflict("it is the primary", hint="Demote it."), Conflict),
        (LeaseLost("it ended", hint="Stop."), Conflict),
        (Rejected("no such thing", hint="Fix it."), Rejected),
        (Corrupt("byte 7", hint="Clone it."), Rejected),
    ],
)
def test_error_keeps_its_class_and_message(error: PrimacyError, kind: type[PrimacyError]) -> None:
    (_, reply) = reply_in(payload_of(reply_frame(3, failed(error))))
    assert isinstance(reply, Failed)
    again = raised(reply)
    assert type(again) is kind
    assert (again.what, again.hint) == (error.what, error.hint)


def test_a_request_larger_than_its_limit_is_not_sent() -> None:
    with pytest.raises(Rejected, match="exceeds the limit"):
        request_frame(1, Snapshot(name="x", path="y" * REQUEST_BYTES_MAX))


def test_every_request_is_documented_and_uniquely_named() -> None:
    kinds = get_args(Request)
    tags = [each.__struct_config__.tag for each in (*kinds, *get_args(Reply))]
    assert len(set(tags)) == len(tags)
    assert all(kind.__doc__ for kind in kinds)
    for reply in {*get_args(Reply)} - {control.Done, control.Failed}:
        assert any(f"`{reply.__name__}`" in kind.__doc__ for kind in kinds), reply


def test_minimal_status_is_that_of_idle_server() -> None:
    shown = Shown(
        cluster="shop",
        node=NodeId("a"),
        role=control.RoleNow.RESTING,
        first=ORIGIN_POINT,
        end=ORIGIN_POINT,
        durable=ORIGIN_POINT,
        applied=ORIGIN_POINT,
        position_text="",
    )
    assert (shown.write_access, shown.writes) == (control.WriteAccess.CLOSED, control.Writes.NONE)
    assert (shown.upstream, shown.attached, shown.waits_at) == (None, (), 0)
    assert {Done, Copied, Sums} < set(get_args(Reply))
