"""The durability policy of a running cluster, against the memory store: set, refused, awaited."""

import asyncio
from dataclasses import replace

import msgspec
import pytest
from tests.unit.cluster.control.compacted_store import Forgetful
from tests.unit.cluster.control.contexts import CONFIGURED, ROSTER, A, B, C, context

from primacy.clock import SystemClock
from primacy.cluster.control.answers import PolicyAnswer
from primacy.cluster.control.durability import (
    EffectivePolicy,
    PolicyChange,
    merged,
    missing,
    policy_problems,
    reset_policy,
    resolved,
    set_policy,
    show,
)
from primacy.cluster.control.requests import ControlContext
from primacy.cluster.control.roster import Placement
from primacy.cluster.policy import AcksWord, Policy
from primacy.config import ENGINES
from primacy.coordination.api import Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.errors import OutcomeUnknown, Rejected
from primacy.model import Epoch, Incarnation, Member, NodeId, Revision
from primacy.replication.records import (
    DURABILITY_KEY,
    NODES_PREFIX,
    POLICY_KEY,
    PRIMARY_KEY,
    DurabilityPolicy,
    DurabilityRecord,
    NodeStatus,
    PrimaryRecord,
    decoded,
    encoded,
)

LIFE = Incarnation("1")
E1 = Epoch(1)
MARIADB = ENGINES["mariadb"]
SAFE = DurabilityRecord(
    epoch=E1, primary=Member(A, LIFE), acks=1, members=(Member(B, LIFE), Member(C, LIFE))
)
LOSSY = DurabilityRecord(epoch=E1, primary=Member(A, LIFE), acks=0, members=(), is_lossy=True)
LEADING = PrimaryRecord(node=A, incarnation=LIFE, epoch=E1)


async def act(at: ControlContext, stands: DurabilityRecord, policy_revision: int) -> None:
    """Publish the primary's applied policy revision and its durability record."""
    status = NodeStatus(node=A, incarnation=LIFE, policy_revision=policy_revision)
    await at.store.txn(
        Txn(
            then=(
                Put(PRIMARY_KEY, encoded(LEADING)),
                Put(DURABILITY_KEY, encoded(stands)),
                Put(f"{NODES_PREFIX}{A}", encoded(status)),
            )
        )
    )


async def set_and_brought_about(
    at: ControlContext, wish: PolicyChange, stands: DurabilityRecord
) -> PolicyAnswer:
    """Set a policy while a simulated primary applies it."""
    await act(at, SAFE, 0)
    async with asyncio.timeout(10), asyncio.TaskGroup() as tasks:
        setting = tasks.create_task(set_policy(at, wish, MARIADB, within_s=8))
        while not (held := (await at.store.range(POLICY_KEY)).items):
            await asyncio.sleep(0)
        await act(at, SAFE, held[0].mod)
        await act(at, stands, held[0].mod)
        return await setting


async def test_without_a_record_the_files_values_are_in_force() -> None:
    at = context()
    await act(at, SAFE, 0)
    answer = await show(at)
    assert (answer.acks, answer.source, answer.is_in_force) == (1, "configuration", True)
    assert answer.differs_from_configuration == []


async def test_set_waits_until_durability_record_meets_policy() -> None:
    at = context()
    answer = await set_and_brought_about(at, PolicyChange(acks=0), LOSSY)
    assert (answer.acks, answer.source, answer.is_in_force) == (0, "operator", True)
    assert answer.differs_from_configuration == ["acks: 0, the file says 1"]
    held = decoded(DurabilityPolicy, (await at.store.range(POLICY_KEY)).items[0].value)
    assert (held.on_timeout, held.timeout_s) == ("block", 10.0), "what was not wished stays"


def test_set_keeps_waiting_after_history_compaction() -> None:
    async def scenario() -> PolicyAnswer:
        clock = SystemClock()
        at = ControlContext(Forgetful(clock), ROSTER, clock)
        return await set_and_brought_about(at, PolicyChange(acks=0), LOSSY)

    assert asyncio.run(scenario()).is_in_force


async def test_overrides_accumulate_and_reset_clears_them() -> None:
    at = context()
    await set_and_brought_about(at, PolicyChange(on_timeout="degrade"), SAFE)
    held = (await at.store.range(POLICY_KEY)).items[0]
    await act(at, SAFE, held.mod)
    with pytest.raises(OutcomeUnknown, match="has not read it"):
        await set_policy(at, PolicyChange(timeout_s=2.0), MARIADB, within_s=0.05)
    record = decoded(DurabilityPolicy, (await at.store.range(POLICY_KEY)).items[0].value)
    assert (record.on_timeout, record.timeout_s) == ("degrade", 2.0)
    with pytest.raises(OutcomeUnknown):
        await reset_policy(at, within_s=0.05)
    assert not (await at.store.range(POLICY_KEY)).items
    await act(at, SAFE, 0)
    assert (await reset_policy(at, within_s=5)).is_in_force


REFUSED = {
    "nothing at all": (PolicyChange(), "nothing to set"),
    "what MariaDB does not keep": (PolicyChange(acks=2), "mariadb supports 0 or 1.*sqlite"),
    "a word that is none": (PolicyChange(on_timeout="pray"), "block or degrade"),
    "another": (PolicyChange(degrade_failover="maybe"), "refuse or lossy"),
    "no patience": (PolicyChange(timeout_s=0.0), "more than 0"),
    "all of it at once": (PolicyChange(acks=9, timeout_s=-1.0), "supports 0 or 1.*timeout_s"),
}


@pytest.mark.parametrize(("wish", "why"), REFUSED.values(), ids=REFUSED)
async def test_unsupported_policy_is_rejected_and_not_written(wish: PolicyChange, why: str) -> None:
    at = context()
    await act(at, SAFE, 0)
    with pytest.raises(Rejected, match=why):
        await set_policy(at, wish, MARIADB)
    assert not (await at.store.range(POLICY_KEY)).items


async def test_single_data_node_cannot_require_acks() -> None:
    clock = SystemClock()
    alone = replace(ROSTER, data_nodes=(A,), durability=CONFIGURED)
    with pytest.raises(Rejected, match="one data node has no replica"):
        await set_policy(
            ControlContext(MemoryStore(clock), alone, clock), PolicyChange(acks=1), MARIADB
        )


ACTING = NodeStatus(node=A, policy_revision=7)
DEGRADED = DurabilityRecord(epoch=E1, primary=Member(A, LIFE), acks=0, members=(), is_degraded=True)
STANDINGS = {
    "no primary": (EffectivePolicy(), "no primary"),
    "not enabled writes": (EffectivePolicy(primary=LEADING), "not enabled writes"),
    "not taken up": (
        EffectivePolicy(primary=LEADING, durability=SAFE, policy_mod=Revision(7)),
        "not read it",
    ),
    "degraded": (
        EffectivePolicy(
            primary=LEADING,
            durability=DEGRADED,
            policy_mod=Revision(7),
            primary_status=ACTING,
        ),
        "1 replica.s. must acknowledge",
    ),
    "in force": (
        EffectivePolicy(
            primary=LEADING, durability=SAFE, policy_mod=Revision(7), primary_status=ACTING
        ),
        "^$",
    ),
}


@pytest.mark.parametrize(("standing", "why"), STANDINGS.values(), ids=STANDINGS)
def test_reasons_why_policy_is_not_in_force(standing: EffectivePolicy, why: str) -> None:
    with pytest.raises(AssertionError, match=why):
        raise AssertionError(missing(standing, CONFIGURED))


def test_degraded_cluster_follows_a_policy_that_allows_it() -> None:
    standing = STANDINGS["degraded"][0]
    assert missing(standing, msgspec.structs.replace(CONFIGURED, on_timeout="degrade")) == ""
    assert missing(standing, CONFIGURED).startswith("a still waits for no replica (degraded)")


async def test_refused_count_names_the_replicas_that_do_not_count() -> None:
    d = NodeId("d")
    roster = replace(ROSTER, data_nodes=(A, B, C, d), placements={d: Placement(purpose="backup")})
    with pytest.raises(Rejected, match=r"2 replicas, not counting d \(.* if it has a purpose"):
        await set_policy(replace(context(), roster=roster), PolicyChange(acks=3), ENGINES["sqlite"])


def test_stored_policy_overrides_configuration_file() -> None:
    policy = Policy(data_nodes=(A, B, C), timeout_s=3.0)
    assert policy.under(None) is policy
    own = DurabilityPolicy(
        request_id="x", acks=0, on_timeout="degrade", timeout_s=1.0, degrade_failover="lossy"
    )
    under = policy.under(own)
    assert (under.acks, under.on_timeout, under.timeout_s, under.degrade_failover) == (
        0,
        "degrade",
        1.0,
        "lossy",
    )
    assert under.data_nodes == policy.data_nodes


WORDS: dict[str, tuple[int | AcksWord, int]] = {
    "a quorum": ("quorum", 1),
    "all replicas": ("all", 2),
    "a number": (2, 2),
}


@pytest.mark.parametrize(("wished", "number"), WORDS.values(), ids=WORDS)
def test_ack_keyword_resolves_to_node_count(wished: int | AcksWord, number: int) -> None:
    assert resolved(PolicyChange(acks=wished), ENGINES["sqlite"], (A, B, C)).acks == number


def test_single_ack_engine_rejects_ack_keywords() -> None:
    with pytest.raises(Rejected, match="acks = quorum: mariadb supports 0 or 1; for any number"):
        resolved(PolicyChange(acks="quorum"), MARIADB, (A, B, C))


def test_two_acks_can_be_set_if_engine_supports_them() -> None:
    record = merged(CONFIGURED, PolicyChange(acks=2), wall_s=1.0)
    assert policy_problems(record, ENGINES["sqlite"], (A, B, C)) == []
    assert policy_problems(record, ENGINES["sqlite"], (A, B)) == [
        "acks = 2: 2 data nodes have 1 replica"
    ]


def test_ack_on_is_validated_and_awaited() -> None:
    once_applied = PolicyChange(ack_on="applied")
    record = merged(CONFIGURED, once_applied, wall_s=1.0)
    assert policy_problems(record, ENGINES["sqlite"], (A, B, C)) == []
    assert "mariadb supports received" in policy_problems(record, MARIADB, (A, B, C))[0]
    status = NodeStatus(node=A, incarnation=LIFE)
    standing = EffectivePolicy(
        policy=record, primary=LEADING, durability=SAFE, primary_status=status
    )
    assert missing(standing, record) == "a still uses ack_on = received"
    applied = replace(standing, primary_status=msgspec.structs.replace(status, ack_on="applied"))
    assert missing(applied, record) == ""
    policy = Policy(data_nodes=(A, B, C), ack_on="applied")
    assert policy.under(CONFIGURED).ack_on == "applied", "a record from before says nothing of it"
    assert (
        policy.under(merged(CONFIGURED, PolicyChange(ack_on="received"), wall_s=1.0)).ack_on
        == "received"
    )
