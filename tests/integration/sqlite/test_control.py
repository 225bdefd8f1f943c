"""Servers that are driven through their control sockets only, from the first epoch to a rejoin."""

import resource
import stat
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import apsw
import pytest
from tests.integration.sqlite.controls import WAIT_S, Controlled, Line, nodes
from tests.integration.sqlite.statements import CREATE, INSERT, insert
from tests.polling import until

import primacy.driver as db
from primacy.engines.sqlite.control import (
    Acknowledge,
    Admit,
    Beat,
    BecomePrimary,
    Copied,
    Cut,
    Demote,
    DisableWrites,
    Done,
    Drain,
    EnableWrites,
    Exclude,
    Failed,
    Follow,
    Marker,
    Observe,
    Receiving,
    Release,
    Request,
    Rest,
    Rewind,
    RoleNow,
    SetAcks,
    Shown,
    Snapshot,
    Sums,
    TableSums,
    WriteAccess,
    Writes,
)
from primacy.errors import Conflict, PrimacyError, Rejected, Unavailable
from primacy.model import Epoch, NodeId

pytestmark = pytest.mark.integration


@contextmanager
def waiting_insert(node: Controlled, number: int, *, at: int) -> Iterator[Future[Exception | None]]:
    """Start an insert that is logged at index `at` and waits for an acknowledgement."""
    with ThreadPoolExecutor(1) as threads:
        writing = threads.submit(insert, node, number)
        until(lambda: node.shown().waits_at == at)
        assert not writing.done()
        yield writing


class Background:
    """A request that is not waited for."""

    def __init__(self, node: Controlled, request: Request) -> None:
        self._line = Line(node.control)
        self._number = self._line.send(request)

    def answer(self) -> object:
        try:
            return self._line.receive(self._number)
        finally:
            self._line.close()


def test_a_cluster_fails_over_and_the_old_primary_comes_back(tmp_path: Path) -> None:
    with nodes(tmp_path) as (a, b, c):
        assert a.shown().role is RoleNow.RESTING
        assert a.lead(1, b, c, acks=2) == 1
        writer = a.connect()
        writer.execute(CREATE)
        for number in range(10):
            writer.execute(INSERT, (number,))
        writer.close()
        for each in (b, c):
            each.do(Rest())
        with waiting_insert(a, 99, at=13) as writing:
            assert a.shown().waiting_commits == 1
            a.kill()
            assert isinstance(writing.result(), db.OutcomeUnknown)

        sealed = {each.name: each.do(Rest()) for each in (b, c)}
        assert sealed == {b.name: 12, c.name: 12}
        assert b.do(Drain()) == 12
        assert b.lead(2, c, acks=1) == 13
        assert insert(b, 10) is None

        a.start()
        shown = a.shown()
        assert (shown.role, shown.durable.index, shown.applied.index) == (RoleNow.RESTING, 13, 12)
        a.follow(b, 2)
        until(lambda: diverged_at(a) == 12)
        assert a.shown().applied.index == 12
        assert a.do(Rest()) == 13
        assert a.do(Cut(after=12)) == 12
        a.follow(b, 2)
        until(lambda: a.shown().applied == b.shown().applied)
        b.do(SetAcks(acks=2, ack_on="applied"))
        assert insert(b, 11) is None
        assert [each.rows() for each in (a, b, c)] == [list(range(12))] * 3
        until(lambda: {each.node for each in b.shown().attached} == {"a", "c"})
        assert a.stop() == 0
        assert not a.control.exists()


def diverged_at(node: Controlled) -> int | None:
    upstream = node.shown().upstream
    if upstream is None or upstream.state is not Receiving.DIVERGED:
        return None
    return upstream.parted_after.index if upstream.parted_after is not None else -1


def test_writes_can_be_disabled_and_reenabled_and_switchover_loses_nothing(tmp_path: Path) -> None:
    with nodes(tmp_path, "ab") as (a, b):
        a.lead(1, b, acks=1)
        writer = a.connect()
        writer.execute(CREATE)
        open_transaction = a.connect()
        open_transaction.execute("BEGIN")
        open_transaction.execute(INSERT, (7,))
        assert a.do(DisableWrites(within_s=WAIT_S)) == 2
        assert a.do(DisableWrites(within_s=WAIT_S)) == 2
        assert a.shown().write_access is WriteAccess.CLOSED
        assert insert(a, 1, within_s=0.3) is not None
        with pytest.raises(Conflict, match="writes are disabled"):
            a.do(Beat())
        a.do(EnableWrites())
        a.do(EnableWrites())
        with pytest.raises(db.Error):
            open_transaction.execute("COMMIT")
        assert insert(a, 1) is None
        assert a.rows() == [1]
        with pytest.raises(Conflict, match="write access is open"):
            a.do(Demote(index=3))
        end = a.do(DisableWrites(within_s=WAIT_S))
        with pytest.raises(Conflict, match=f"the log ends at {end}, not at 2"):
            a.do(Demote(index=2))
        until(lambda: b.shown().durable.index == end)
        a.do(Demote(index=end))
        a.do(Demote(index=end))
        with pytest.raises(Conflict, match="has stepped down from epoch 1"):
            a.do(BecomePrimary(epoch=Epoch(1)))
        assert b.do(Rest()) == end
        b.lead(2, a, acks=1)
        assert insert(b, 2) is None
        assert a.shown().role is RoleNow.FOLLOWING
        for each in (writer, open_transaction):
            each.close()


def test_writes_stay_enabled_when_disabling_times_out(tmp_path: Path) -> None:
    with nodes(tmp_path, "ab") as (a, b):
        a.lead(1, b, acks=1)
        a.execute(CREATE)
        b.do(Rest())
        with waiting_insert(a, 1, at=3) as writing:
            orders = (
                DisableWrites(within_s=2.0),
                Observe(),
                DisableWrites(within_s=60.0),
                EnableWrites(),
            )
            numbers = a.line.send_at_once(*orders)
            closing, seen, asked_again, opening = (a.line.receive(each) for each in numbers)
            assert isinstance(seen, Shown)
            assert seen.write_access is WriteAccess.CLOSING
            for failed, why in (
                (closing, "record 3 waits for acknowledgements"),
                (asked_again, "record 3 waits for acknowledgements"),
                (opening, "are being disabled"),
            ):
                assert isinstance(failed, Failed)
                assert why in failed.what
            assert a.shown().write_access is WriteAccess.OPEN
            with pytest.raises(Conflict, match="1 commits wait for 1"):
                a.do(SetAcks(acks=0))
            assert a.do(Marker()) == 3
            beating = Background(a, Beat())
            b.follow(a, 1)
            beat = beating.answer()
            assert isinstance(beat, Done)
            assert writing.result() is None
        assert insert(a, 2) is None
        until(lambda: b.shown().heartbeat == a.shown().heartbeat == beat.index)
        assert a.do(DisableWrites(within_s=WAIT_S)) == a.shown().end.index


def test_only_acknowledging_admitted_replicas_count(tmp_path: Path) -> None:
    with nodes(tmp_path) as (a, b, c):
        a.lead(1, b, c, acks=1)
        a.execute(CREATE)
        a.do(Exclude(node=NodeId("b")))
        shown = a.shown()
        assert shown.excluded == ("b",)
        assert "b" not in {each.node for each in shown.attached}
        until(lambda: refusal_of(b) == "EXCLUDED")
        until(lambda: acknowledging(a) == {"c": True})  # Until now only one had to be attached.
        c.do(Acknowledge(wanted=False))
        until(lambda: acknowledging(a) == {"c": False})
        with waiting_insert(a, 1, at=3) as writing:
            a.do(Admit(node=NodeId("b")))
            assert writing.result() is None
        assert a.shown().waiting_commits == 0
        assert a.rows() == [1]
        until(lambda: a.do(Marker()) == 4)  # A busy writer returns the end of the log instead.
        until(lambda: a.holders(4) == 1)


def acknowledging(node: Controlled) -> dict[str, bool]:
    """Map each attached replica to whether it acknowledges."""
    return {each.node: each.acknowledges for each in node.shown().attached}


def refusal_of(node: Controlled) -> str:
    upstream = node.shown().upstream
    return upstream.refusal if upstream is not None else ""


def test_applied_records_are_rewound_and_compared_at_one_position(tmp_path: Path) -> None:
    with nodes(tmp_path) as (a, b, c):
        a.lead(1, b, c, acks=1)
        writer = a.connect()
        writer.execute(CREATE)
        writer.execute(INSERT, (1,))
        until(lambda: b.shown().applied == c.shown().applied == a.shown().applied)
        c.do(Rest())
        b.do(Acknowledge(wanted=True))
        writer.execute(INSERT, (2,))
        writer.close()
        until(lambda: b.shown().applied.index == 4)
        a.kill()
        b.do(Rest())  # c is promoted although it lacks the last record.
        c.lead(2, acks=0)
        assert insert(c, 3) is None
        b.follow(c, 2)
        until(lambda: diverged_at(b) == 3)
        b.do(Rest())
        with pytest.raises(Conflict, match="1/4 is applied"):
            b.do(Cut(after=3))
        assert b.do(Rewind(to=3)) == 3
        assert (b.rows(), b.shown().applied.index) == ([1], 3)
        theirs = c.ask(TableSums(tables=("t", "none")))
        assert isinstance(theirs, Sums)
        assert insert(c, 4) is None
        b.follow(c, 2, acknowledge=False, apply_until=theirs.point.index)
        until(lambda: b.shown().durable == c.shown().durable)
        until(lambda: b.shown().applied == theirs.point)
        ours = b.ask(TableSums(tables=("t", "none"), at=theirs.point.index))
        assert ours == theirs
        assert [each.rows for each in theirs.sums] == [2, -1]
        with pytest.raises(Conflict, match="requested at record 3, but"):
            b.ask(TableSums(tables=("t",), at=3))
        b.follow(c, 2)
        until(lambda: b.rows() == [1, 3, 4])


def test_copy_retains_log_until_released(tmp_path: Path) -> None:
    with nodes(tmp_path, "a") as (a,):
        path = tmp_path / "copies" / "clone-1"
        path.parent.mkdir()
        request = Snapshot(name="clone-1", path=str(path))
        with pytest.raises(Conflict, match="a is not replicating"):
            a.ask(request)
        a.lead(1, acks=0)
        a.execute(CREATE)
        copied = a.ask(request)
        assert isinstance(copied, Copied)
        assert (copied.point, copied.gtids) == (a.shown().applied, "a@1:1-2")
        assert path.stat().st_size == copied.size_bytes > 0
        slow = Background(a, Snapshot(name="slow", path=str(path.with_name("slow")), bytes_per_s=1))
        until(lambda: path.with_name("slow").exists())
        for _ in range(2):
            a.do(Release(name="slow"))
            a.do(Release(name="clone-1"))
        given_up = slow.answer()
        assert isinstance(given_up, Failed)
        assert "cancelled" in given_up.what
        with pytest.raises(Rejected, match="cannot be made at"):
            a.ask(Snapshot(name="x", path="x"))


def test_invalid_request_is_rejected_with_message(tmp_path: Path) -> None:
    with nodes(tmp_path, "ab") as (a, b):
        only_on_primary: list[Request] = [
            SetAcks(acks=1),
            EnableWrites(),
            DisableWrites(within_s=1.0),
            Demote(index=7),
            Marker(),
            Beat(),
            Exclude(node=b.name),
            Admit(node=b.name),
        ]
        for request in only_on_primary:
            with pytest.raises(Conflict, match="a is resting, not primary"):
                a.do(request)
        with pytest.raises(Conflict, match="a is resting, not following"):
            a.do(Acknowledge(wanted=True))
        with pytest.raises(Rejected, match="'nowhere' is not HOST:PORT"):
            a.do(
                Follow(
                    upstream=b.name,
                    upstream_address="nowhere",
                    epoch=Epoch(1),
                    incarnation=a.shown().node,  # type: ignore[arg-type]  # Any name will do.
                    acknowledge=True,
                )
            )
        a.do(BecomePrimary(epoch=Epoch(5)))
        assert a.do(BecomePrimary(epoch=Epoch(5))) == 1
        with pytest.raises(Conflict, match="acknowledgements is not set"):
            a.do(EnableWrites())
        with pytest.raises(Rejected, match="is negative"):
            a.do(SetAcks(acks=-1))
        for request in (Drain(), Cut(after=0), Rewind(to=0), Rest(), BecomePrimary(epoch=Epoch(6))):
            with pytest.raises(Conflict, match="a is primary, not resting"):
                a.do(request)
        with pytest.raises(Conflict, match="a is primary, not resting"):
            a.follow(b, 6)
        b.follow(a, 5)
        for epoch, why in ((4, "epoch 4 is over"), (6, "b is following, not resting")):
            with pytest.raises(Conflict, match=why):
                b.do(BecomePrimary(epoch=Epoch(epoch))) if epoch > 5 else b.follow(a, epoch)
        until(lambda: b.shown().durable.index == 1)
        b.do(Rest())
        with pytest.raises(Conflict, match="epoch 5 belongs to a"):
            b.do(BecomePrimary(epoch=Epoch(5)))
        assert b.do(Cut(after=9)) == 1
        assert b.shown().role is RoleNow.RESTING


def test_malformed_control_message_does_not_affect_server(tmp_path: Path) -> None:
    with nodes(tmp_path, "a") as (a,):
        assert stat.S_IMODE(a.control.stat().st_mode) == 0o600
        noise = Line(a.control)
        noise.socket.sendall(b"GET / HTTP/1.1\r\n\r\n" * 4)
        assert noise.socket.recv(100) == b""
        noise.close()
        assert "sql-control-refused" in a.events
        many = [a.line.send(Observe()) for _ in range(200)]
        answers = [a.line.receive(number) for number in many]
        assert any(isinstance(each, Shown) for each in answers)
        assert all(isinstance(each, Shown | Failed) for each in answers)


def test_agent_disconnect_undoes_nothing(tmp_path: Path) -> None:
    with nodes(tmp_path, "a") as (a,):
        line = Line(a.control)
        line.send(BecomePrimary(epoch=Epoch(1)))
        line.close()
        until(lambda: a.shown().row == 1)
        assert a.shown().role is RoleNow.PRIMARY


def test_disk_failure_is_reported_and_stops_process(tmp_path: Path) -> None:
    with nodes(tmp_path, "a") as (a,):
        a.lead(1, acks=0)
        a.execute(CREATE)
        assert a.shown().writes is Writes.TAKING
        assert a.shown().log_failure == ""
        break_disk(a)
        assert isinstance(insert(a, 1), db.Error)
        assert a.wait() == 1  # It exits even though it cannot log the reason.


def break_disk(node: Controlled) -> None:
    """Simulate a broken disk with a file size limit, so that the next write fails."""
    process = node._process  # noqa: SLF001 - whose limits are set from outside.
    assert process is not None
    resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (1, 1))


def test_mismatched_database_is_reported_in_every_role(tmp_path: Path) -> None:
    with nodes(tmp_path, "ab") as (a, b):
        a.lead(1, b, acks=1)
        a.execute(CREATE)
        until(lambda: b.shown().applied.index == 2)
        b.follow(a, 1, apply_until=2)
        damage(b)
        assert insert(a, 1) is None
        until(lambda: b.shown().durable.index == 3)
        b.do(Rest())
        assert b.shown().trouble == ""
        for request in (Drain(), BecomePrimary(epoch=Epoch(2)), Drain()):
            with pytest.raises(Rejected, match="t"):
                b.do(request)
            shown = b.shown()
            assert (shown.role, shown.must_clone) == (RoleNow.RESTING, True)
            assert shown.trouble
        with pytest.raises(Conflict, match="has stopped applying"):
            b.follow(a, 1)
        b.do(Cut(after=2))
        assert not b.shown().must_clone


def damage(node: Controlled) -> None:
    """Write directly into the replica's file the row that the primary will insert next."""
    connection = apsw.Connection(str(node.folder / "data" / "db.sqlite"))
    connection.execute("INSERT INTO t VALUES (1)")
    connection.close()


def test_an_observation_is_answered_while_the_role_changes(tmp_path: Path) -> None:
    with nodes(tmp_path, "ab") as (a, b):
        a.lead(1, b, acks=1)
        a.execute("CREATE TABLE t (n INTEGER PRIMARY KEY, text)")
        b.follow(a, 1, apply_until=2)
        for first in range(0, 100_000, 20_000):
            a.execute(
                "WITH RECURSIVE i(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM i WHERE n < 20000)"
                f" INSERT INTO t SELECT {first} + n, 'x' FROM i"
            )
        until(lambda: b.shown().durable == a.shown().durable)
        b.do(Rest())
        with closing(apsw.Connection(str(b.folder / "data" / "db.sqlite"))) as holder:
            holder.execute("BEGIN IMMEDIATE")  # Keep the promotion waiting until it is observed.
            promotion = Background(b, BecomePrimary(epoch=Epoch(2)))
            until(lambda: b.shown().under_way == "promote")
            seen = [b.shown()]
        while seen[-1].role is not RoleNow.PRIMARY:
            seen.append(b.shown())
        assert isinstance(promotion.answer(), Done)
        applied = [each.applied.index for each in seen]
        assert applied == sorted(applied)


def test_error_classes_survive_control_protocol(tmp_path: Path) -> None:
    with nodes(tmp_path, "ab") as (a, b):
        a.do(BecomePrimary(epoch=Epoch(1)))
        b.follow(a, 1)
        until(lambda: b.shown().applied.index == 1)
        b.do(Rest())
        assert b.do(Drain(within_s=0.0)) == 1  # Nothing is left to be applied.
        with pytest.raises(PrimacyError) as caught:
            b.do(Marker())
        assert type(caught.value) is Conflict
        assert "current role" in caught.value.hint
        assert not isinstance(caught.value, Unavailable)


def test_heartbeat_ages_if_a_transaction_begins_before_the_first_one(tmp_path: Path) -> None:
    with nodes(tmp_path) as (a, _, _):
        a.lead(1, acks=0)
        with closing(a.connect()) as writer:
            writer.execute("BEGIN IMMEDIATE")
            writer.execute(CREATE)
            shown = a.shown()
        assert (shown.heartbeat, shown.is_held) == (0, True)
        assert shown.heartbeat_age_s >= shown.held_s > 0
