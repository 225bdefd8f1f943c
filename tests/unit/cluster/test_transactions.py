"""Effects of the store transactions that planner tests cannot show."""

from dataclasses import replace

from tests.unit.cluster.situations import (
    ACCEPTED,
    E1,
    E2,
    INC,
    A,
    B,
    C,
    durability,
    record,
    store,
)
from tests.unit.coordination.conftest import Log

from primacy.cluster.actions import BeginHandover, Claim, Swap
from primacy.cluster.transactions import begin_handover_txn, claim_txn, settle_txn, swap_txn
from primacy.cluster.view import StoreView
from primacy.cluster.view_builder import Records
from primacy.coordination.api import Delete, LeaseId, Put, Range, Txn, holds_value
from primacy.coordination.embedded.commands import Committed, Grant, Granted, Revoke
from primacy.model import Revision
from primacy.replication.records import (
    DURABILITY_KEY,
    EPOCH_KEY,
    FAILOVER_KEY,
    PAUSE_KEY,
    PREFIX,
    PRIMARY_KEY,
    SWITCHOVER_KEY,
    Pause,
    RequestOutcome,
    SwitchoverRequest,
    decoded,
    encoded,
)

SEEN = store(primary=None, failover=ACCEPTED, failover_mod=Revision(9))


def ends_acceptance(txn: Txn) -> bool:
    return Delete(FAILOVER_KEY) in txn.then


def test_a_claim_does_not_use_up_an_accepted_loss() -> None:
    """If the winner dies before enabling writes, the next one needs the acceptance too."""
    claim = Claim(epoch=E2, kind="failover", accepted_loss=(A,), reason="")
    assert not ends_acceptance(claim_txn(SEEN, claim, B, INC[B], LeaseId(3)))


def test_the_first_record_of_a_later_epoch_ends_an_accepted_loss_and_tells_the_operator() -> None:
    record = durability(E2, B, A)
    txn = swap_txn(SEEN, Swap(record=record, base_mod=Revision(5), reason=""))
    assert ends_acceptance(txn)
    told = [op for op in txn.then if isinstance(op, Put) and op.key == "cluster/outcomes/r"]
    assert decoded(RequestOutcome, told[0].value).is_done


def test_unseen_failover_request_is_also_ended() -> None:
    record = durability(E2, B, A)
    unaware = replace(SEEN, failover=None)
    assert ends_acceptance(swap_txn(unaware, Swap(record=record, base_mod=Revision(5), reason="")))


def test_a_change_of_the_sync_set_ends_no_request() -> None:
    record = durability(E1, A, B)
    assert not ends_acceptance(swap_txn(SEEN, Swap(record=record, base_mod=Revision(5), reason="")))


def shrinking(view: StoreView) -> Txn:
    """The swap that would leave B alone in the sync set."""
    swap = Swap(record=durability(E1, A, B), base_mod=view.durability_mod, reason="")
    return swap_txn(view, swap)


def led_by_a() -> Log:
    """A store in which A leads epoch 1, and B and C may acknowledge."""
    log = Log()
    written = (
        Put(EPOCH_KEY, encoded(E1)),
        Put(PRIMARY_KEY, encoded(record())),
        Put(DURABILITY_KEY, encoded(durability(E1, A, B, C))),
    )
    log.txn(Txn(then=written))
    return log


def looked_at(log: Log) -> StoreView:
    found = log.kv.range(Range(PREFIX, is_prefix=True))
    records = Records(A, 0.0)
    records.load(found.items, found.revision, 0.0)
    return records.view(0.0, 0.0)


def is_done(log: Log, txn: Txn) -> bool:
    reply = log.txn(txn).reply
    assert isinstance(reply, Committed)
    return reply.result.is_success


def test_swap_by_previous_agent_fails_after_successor_settles() -> None:
    """A delayed swap could apply after C is readmitted, leaving C acknowledging but unlisted."""
    log = led_by_a()
    late = shrinking(looked_at(log))

    adopted = looked_at(log)
    assert adopted.durability is not None
    assert is_done(log, settle_txn(adopted, adopted.durability))
    assert looked_at(log).durability == durability(E1, A, B, C)

    assert not is_done(log, late)
    assert is_done(log, shrinking(looked_at(log)))


def test_successor_that_loses_race_must_read_again() -> None:
    log = led_by_a()
    adopted = looked_at(log)
    assert adopted.durability is not None
    assert is_done(log, shrinking(adopted))
    assert not is_done(log, settle_txn(adopted, adopted.durability))


def vacant_log() -> tuple[Log, LeaseId]:
    """A has failed and its data loss is accepted. B has a lease with which to claim."""
    log = led_by_a()
    log.txn(Txn(then=(Delete(PRIMARY_KEY), Put(FAILOVER_KEY, encoded(ACCEPTED)))))
    granted = log.write(Grant(3.0)).reply
    assert isinstance(granted, Granted)
    return log, granted.lease.lease


def test_claim_fails_if_accepted_loss_was_withdrawn() -> None:
    """The operator was told that the request is withdrawn, and lets A come back instead."""
    log, lease = vacant_log()
    claim = Claim(epoch=E2, kind="failover", accepted_loss=(A,), reason="")
    late = claim_txn(looked_at(log), claim, B, INC[B], lease)
    withdrawn = Txn((holds_value(FAILOVER_KEY, encoded(ACCEPTED)),), (Delete(FAILOVER_KEY),))
    assert is_done(log, withdrawn)
    assert not is_done(log, late)


def test_claim_fails_after_pause_is_recorded() -> None:
    log, lease = vacant_log()
    claim = claim_txn(looked_at(log), Claim(epoch=E2, kind="failover", reason=""), B, INC[B], lease)
    log.txn(Txn(then=(Put(PAUSE_KEY, encoded(Pause())),)))
    assert not is_done(log, claim)


def test_lossless_claim_ignores_concurrently_accepted_loss() -> None:
    log, lease = vacant_log()
    claim = claim_txn(looked_at(log), Claim(epoch=E2, kind="failover", reason=""), B, INC[B], lease)
    log.txn(Txn(then=(Delete(FAILOVER_KEY),)))
    assert is_done(log, claim)


def test_begun_switchover_expires_with_requester_timeout() -> None:
    log = led_by_a()
    granted = log.write(Grant(30.0)).reply
    assert isinstance(granted, Granted)
    asked = Put(SWITCHOVER_KEY, encoded(SwitchoverRequest(request_id="x")), granted.lease.lease)
    log.txn(Txn(then=(asked,)))
    view = looked_at(log)
    begin = BeginHandover(mod=view.switchover_mod, target=B, reason="")
    assert is_done(log, begin_handover_txn(view, begin))
    begun = looked_at(log).switchover
    assert begun is not None
    assert begun.is_begun
    log.write(Revoke(granted.lease.lease))
    assert looked_at(log).switchover is None
