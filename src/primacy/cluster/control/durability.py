"""Read and change the durability policy of a running cluster.

A policy set here overrides every node's configuration file until it is reset. The primary applies
it through the usual transition of the durability record.

A change raises `Rejected` if the engine does not support it, `Conflict` after a concurrent change,
and `OutcomeUnknown` if it was saved but did not take effect in time.

The *policy* is what the operator wants, and the *durability record* is the sync set and the number
of acknowledgements that the primary really uses. The policy is *in force* once the two agree.
`context.roster` has the nodes and the policy of the configuration file.
"""

import asyncio
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, get_args

import msgspec

from primacy.cluster.control.answers import PolicyAnswer
from primacy.cluster.control.display import when
from primacy.cluster.control.requests import ControlContext, Report, ignore_progress
from primacy.cluster.policy import AcksWord, acks_of
from primacy.coordination.api import Delete, Put, Store, Txn, unchanged
from primacy.coordination.records import read
from primacy.engines.api import Capabilities
from primacy.errors import Compacted, Conflict, OutcomeUnknown, Rejected, Unavailable
from primacy.model import NodeId, Revision
from primacy.replication.durability import shown
from primacy.replication.records import (
    DURABILITY_KEY,
    NODES_PREFIX,
    POLICY_KEY,
    PREFIX,
    PRIMARY_KEY,
    SITE_KEY,
    DurabilityPolicy,
    DurabilityRecord,
    NodeStatus,
    PrimaryRecord,
    encoded,
)

OnTimeout = Literal["block", "degrade"]
DegradeFailover = Literal["refuse", "lossy"]

SETTINGS = ("acks", "ack_on", "on_timeout", "timeout_s", "degrade_failover")
"""The policy's settings, named as in the configuration file."""

_SITE_NEEDS_ACKS = "acks = 0: a linked site with replicas needs acks >= 1"

WITHIN_S = 30.0
"""The default timeout. A change can take longer if a replica must first catch up."""
TIMEOUT_MAX_S = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyChange:
    """The requested settings. None leaves a setting unchanged."""

    acks: int | AcksWord | None = None
    ack_on: str | None = None
    on_timeout: str | None = None
    timeout_s: float | None = None
    degrade_failover: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EffectivePolicy:
    """The records that show which policy is set and whether it is in effect."""

    policy: DurabilityPolicy | None = None
    policy_mod: Revision = Revision(0)
    primary: PrimaryRecord | None = None
    durability: DurabilityRecord | None = None
    primary_status: NodeStatus | None = None


async def show(context: ControlContext) -> PolicyAnswer:
    return policy_answer(await read_effective_policy(context.store), _configured(context))


async def set_policy(
    context: ControlContext,
    requested: PolicyChange,
    capabilities: Capabilities,
    *,
    within_s: float = WITHIN_S,
    report: Report = ignore_progress,
) -> PolicyAnswer:
    """Save the requested settings and wait until they take effect."""
    if requested == PolicyChange():
        raise Rejected(
            "nothing to set", hint="Name acks, ack_on, on_timeout, timeout_s or degrade_failover."
        )
    requested = resolved(requested, capabilities, context.roster.voting_data_nodes)
    effective = await read_effective_policy(context.store)
    configured = _configured(context)
    record = merged(effective.policy or configured, requested, wall_s=context.clock.wall_s())
    # Only these nodes count towards `acks`. The others are named in the error message.
    voting_nodes = context.roster.voting_data_nodes
    other_nodes = [node for node in context.roster.data_nodes if node not in voting_nodes]
    problems = policy_problems(record, capabilities, voting_nodes, other_nodes)
    if record.acks == 0 and await _is_site_with_replicas(context):
        problems.append(_SITE_NEEDS_ACKS)
    # `ack_sites` is set if acknowledgements must come from another location than the primary's.
    if context.roster.ack_sites and record.acks > (acks_max := context.roster.acks_max):
        problems.append(f"acks = {record.acks}: only {acks_max} can come from other sites")
    if problems:
        raise Rejected("; ".join(problems), hint="Nothing was changed.")
    stamps = {"request_id": record.request_id, "wall_s": record.wall_s}
    if effective.policy and record == msgspec.structs.replace(effective.policy, **stamps):
        report("nothing changed: the policy has these settings")
    else:
        await _write(context.store, effective, Put(POLICY_KEY, encoded(record)))
    return await wait_until_in_force(context, within_s=within_s, report=report)


async def _is_site_with_replicas(context: ControlContext) -> bool:
    """Whether the cluster has replicas and is linked to others for multi-primary replication."""
    return len(context.roster.voting_data_nodes) > 1 and bool(
        (await context.store.range(SITE_KEY)).items
    )


async def reset_policy(
    context: ControlContext, *, within_s: float = WITHIN_S, report: Report = ignore_progress
) -> PolicyAnswer:
    """Return to the configured policy and wait until it takes effect."""
    effective = await read_effective_policy(context.store)
    if effective.policy is not None:
        if await _is_site_with_replicas(context) and _configured(context).acks == 0:
            raise Rejected(_SITE_NEEDS_ACKS, hint="Change durability.acks in the file first.")
        await _write(context.store, effective, Delete(POLICY_KEY))
    else:
        report("nothing changed: the file's policy applies")
    return await wait_until_in_force(context, within_s=within_s, report=report)


async def wait_until_in_force(
    context: ControlContext, *, within_s: float, report: Report
) -> PolicyAnswer:
    """Wait until the primary applies the stored policy, or raise `OutcomeUnknown` on timeout."""
    obstacles: list[str] = []
    try:
        async with asyncio.timeout(within_s):
            while True:
                try:
                    return await _watch_until_in_force(context, obstacles, report)
                except Compacted:  # A restarted member has no older history. Read again.
                    continue
    except TimeoutError:
        waits_for = obstacles[-1] if obstacles else "the store has not answered yet"
        raise OutcomeUnknown(
            f"the policy was saved but did not take effect within {within_s:.0f} s: {waits_for}",
            hint="It takes effect once that is resolved. Check with `primacy durability show`.",
        ) from None


async def _watch_until_in_force(
    context: ControlContext, obstacles: list[str], report: Report
) -> PolicyAnswer:
    """Wait for the policy to take effect. Each new obstacle is reported and kept."""
    revision = (await context.store.range(POLICY_KEY)).revision
    answer = await show(context)
    if answer.is_in_force:
        return answer
    async with context.store.watch(
        PREFIX, is_prefix=True, from_revision=Revision(revision + 1)
    ) as batches:
        _report_obstacle(answer, obstacles, report)
        async for _ in batches:
            answer = await show(context)
            if answer.is_in_force:
                return answer
            _report_obstacle(answer, obstacles, report)
    raise Unavailable("the watch of the store has ended", hint="See `primacy durability show`.")


def _report_obstacle(answer: PolicyAnswer, obstacles: list[str], report: Report) -> None:
    if not obstacles or obstacles[-1] != answer.waits_for:
        obstacles.append(answer.waits_for)
        report(answer.waits_for)


# ---- pure functions


def resolved(
    requested: PolicyChange, capabilities: Capabilities, data_nodes: tuple[NodeId, ...]
) -> PolicyChange:
    """Convert a named `acks` value to a number. Raises `Rejected` if the engine lacks support."""
    if requested.acks is None or isinstance(requested.acks, int):
        return requested
    why = capabilities.acks_problem(requested.acks, replica_count=len(data_nodes) - 1)
    if why:
        raise Rejected(f"acks = {requested.acks}: {why}", hint="Nothing was changed.")
    return replace(requested, acks=acks_of(requested.acks, data_node_count=len(data_nodes)))


def merged(base: DurabilityPolicy, requested: PolicyChange, *, wall_s: float) -> DurabilityPolicy:
    """Apply the requested settings to `base`. Validate the result with `policy_problems`."""
    changes = {name: value for name in SETTINGS if (value := getattr(requested, name)) is not None}
    return msgspec.structs.replace(base, request_id=secrets.token_hex(8), wall_s=wall_s, **changes)


def policy_problems(
    record: DurabilityPolicy,
    capabilities: Capabilities,
    data_nodes: tuple[NodeId, ...],
    uncounted: Sequence[NodeId] = (),
) -> list[str]:
    """Return every reason why the policy is invalid."""
    problems: list[str] = []
    why = capabilities.acks_problem(
        record.acks, replica_count=len(data_nodes) - 1, uncounted=uncounted
    )
    if why:
        problems.append(f"acks = {record.acks}: {why}")
    if record.ack_on and record.ack_on not in capabilities.ack_on:
        supported = " or ".join(sorted(capabilities.ack_on))
        problems.append(f"ack_on = {record.ack_on!r}: {capabilities.name} supports {supported}")
    if record.on_timeout not in get_args(OnTimeout):
        problems.append(f"on_timeout = {record.on_timeout!r}: must be block or degrade")
    if record.degrade_failover not in get_args(DegradeFailover):
        problems.append(f"degrade_failover = {record.degrade_failover!r}: must be refuse or lossy")
    if not 0 < record.timeout_s <= TIMEOUT_MAX_S:
        problems.append(
            f"timeout_s = {record.timeout_s}: more than 0 and at most {TIMEOUT_MAX_S:.0f}"
        )
    return problems


def policy_answer(effective: EffectivePolicy, configured: DurabilityPolicy) -> PolicyAnswer:
    policy = effective.policy or configured
    policy = msgspec.structs.replace(policy, ack_on=policy.ack_on or configured.ack_on)
    waits_for = missing(effective, policy)
    return PolicyAnswer(
        acks=policy.acks,
        ack_on=policy.ack_on or "received",
        on_timeout=policy.on_timeout,
        timeout_s=policy.timeout_s,
        degrade_failover=policy.degrade_failover,
        source="configuration" if effective.policy is None else "operator",
        set_at_s=None if effective.policy is None else effective.policy.wall_s,
        is_in_force=not waits_for,
        waits_for=waits_for,
        differs_from_configuration=_differences(effective.policy, configured),
    )


def missing(effective: EffectivePolicy, policy: DurabilityPolicy) -> str:
    """Return why the policy is not yet in effect, or an empty string if it is."""
    primary = effective.primary
    durability = effective.durability
    if primary is None:
        return "there is no primary to apply it"
    if durability is None or durability.epoch != primary.epoch:
        return f"{primary.node} has not enabled writes yet"
    status = effective.primary_status
    if status is None or status.policy_revision != effective.policy_mod:
        return f"{primary.node} has not read it yet"
    if policy.acks == 0:
        return "" if durability.is_lossy else f"{primary.node} still waits for {shown(durability)}"
    # With `on_timeout = "degrade"`, the policy itself allows fewer acknowledgements while replicas
    # are missing. The record then has none, or requires all its members and still fewer than the
    # policy.
    is_lowered = (
        durability.is_degraded or 0 < len(durability.members) <= durability.acks < policy.acks
    )
    is_degraded_by_policy = is_lowered and policy.on_timeout == "degrade"
    if durability.acks != policy.acks and not is_degraded_by_policy:
        need = f"{policy.acks} replica(s) must acknowledge"
        return f"{primary.node} still waits for {shown(durability)}: {need}"
    if policy.ack_on and status.ack_on != policy.ack_on:
        return f"{primary.node} still uses ack_on = {status.ack_on}"
    return ""


def policy_line(answer: PolicyAnswer) -> str:
    """Describe the policy and its source in one line."""
    fallback = "; writes wait if too few replicas acknowledge"
    if not answer.acks:
        fallback = "; replication is asynchronous, so a failover can lose the latest writes"
    elif answer.on_timeout == "degrade":
        failover = "may lose writes" if answer.degrade_failover == "lossy" else "is refused"
        fewer = "as many as remain or " if answer.acks > 1 else ""
        fallback = (
            f"; {fewer}asynchronous after waiting {answer.timeout_s:g} s, then failover {failover}"
        )
    source = (
        "as configured"
        if answer.source == "configuration"
        else f"set {when(answer.set_at_s or 0.0)} by `primacy durability set`"
    )
    pending = "" if answer.is_in_force else f"; not in force yet: {answer.waits_for}"
    applied = " once applied" if answer.acks and answer.ack_on == "applied" else ""
    until = "" if answer.source == "configuration" else ", until `primacy durability reset`"
    return f"policy: acks {answer.acks}{applied}{fallback} ({source}{until}){pending}"


def _differences(record: DurabilityPolicy | None, configured: DurabilityPolicy) -> list[str]:
    if record is None:
        return []
    return [
        f"{name}: {getattr(record, name)}, the file says {getattr(configured, name)}"
        for name in SETTINGS
        # An empty `ack_on` stands for the configured value.
        if getattr(record, name) not in (getattr(configured, name), "")
    ]


# ---- store access


async def read_effective_policy(store: Store) -> EffectivePolicy:
    """Read the policy and related records. The reads do not form one snapshot."""
    policy, policy_mod = await read(store, POLICY_KEY, DurabilityPolicy)
    primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
    durability, _ = await read(store, DURABILITY_KEY, DurabilityRecord)
    status = None
    if primary is not None:
        status, _ = await read(store, f"{NODES_PREFIX}{primary.node}", NodeStatus)
    return EffectivePolicy(
        policy=policy,
        policy_mod=policy_mod,
        primary=primary,
        durability=durability,
        primary_status=status,
    )


async def _write(store: Store, effective: EffectivePolicy, op: Put | Delete) -> None:
    """Change the stored policy, or raise `Conflict` if it has changed since it was read."""
    written = await store.txn(
        Txn(compares=(unchanged(POLICY_KEY, effective.policy_mod),), then=(op,))
    )
    if not written.is_success:
        raise Conflict(
            "the policy was changed by another request",
            hint="Check `primacy durability show` and try again.",
        )


def _configured(context: ControlContext) -> DurabilityPolicy:
    configured = context.roster.durability
    if configured is None:
        raise Rejected("the configured durability is not known here", hint="Use --config.")
    return configured
