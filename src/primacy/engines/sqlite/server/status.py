"""Builds the status that a server reports to its agent, without touching the disk.

The status is a `Shown` message. It is collected from the current role (`Roles`), the log, and the
*pull server*, which sends the log to the replicas that are *attached* to it. The *pipeline* runs a
primary's writes, and is *held* while one client's open transaction has the only writer.
"""

from primacy.clock import Clock
from primacy.engines.sqlite.control import (
    Attached,
    Receiving,
    RoleNow,
    Shown,
    Upstream,
    WriteAccess,
    Writes,
)
from primacy.engines.sqlite.server.failures import DamageErrors
from primacy.engines.sqlite.server.primary import PrimaryRole
from primacy.engines.sqlite.server.replica import Replica
from primacy.engines.sqlite.server.roles import Roles
from primacy.engines.sqlite.server.spec import Spec
from primacy.engines.sqlite.server.state import ServerState
from primacy.engines.sqlite.storage.failures import ChangedByOthers, Mismatch
from primacy.errors import Corrupt
from primacy.model import NodeId
from primacy.replication.pull.server import PullServer


class StatusReporter:
    """Builds `Shown` messages, and tracks for how long the log's disk has been unresponsive."""

    def __init__(self, spec: Spec, roles: Roles, state: ServerState, *, clock: Clock) -> None:
        self._spec = spec
        self._roles = roles
        self._state = state
        self._clock = clock
        self._at_disk: dict[object, float] = {}
        """When each of the log's pending disk operations was first seen."""

    def shown(self) -> Shown:
        roles = self._roles
        state = self._state
        log = self._roles.log
        primary_role, pull_server = roles.primary_role, roles.pull_server
        replica = roles.replica if roles.now is RoleNow.FOLLOWING else None
        requirement = primary_role.requirement if primary_role is not None else None
        log_sender = primary_role.log_sender if primary_role is not None else None
        now_s = self._clock.now_s()
        failure = roles.failure if roles.must_clone else None
        durable, pipeline = log.durable, state.pipeline
        return Shown(
            cluster=self._spec.cluster,
            node=NodeId(self._spec.node),
            role=roles.now,
            under_way=roles.under_way,
            epoch=state.epoch if primary_role is None else primary_role.epoch,
            # The index of the epoch's first record.
            row=0 if primary_role is None else primary_role.row,
            first=log.first,
            end=log.end,
            durable=durable,
            applied=state.applied,
            position_text=str(log.gtids_until(durable.index)),
            write_access=WriteAccess.CLOSED if primary_role is None else primary_role.write_access,
            writes=Writes.NONE if primary_role is None else primary_role.writes,
            writes_reason=_reason(primary_role),
            acks=requirement.acks if requirement is not None else 0,
            ack_on=requirement.ack_on if requirement is not None else "received",
            attached=_attached(pull_server),
            excluded=tuple(sorted(pull_server.excluded)) if pull_server is not None else (),
            waiting_commits=log_sender.waiting_count if log_sender is not None else 0,
            waits_at=log_sender.waits_at if log_sender is not None else 0,
            upstream=_upstream(replica) if replica is not None else None,
            trouble=roles.trouble,
            must_clone=roles.must_clone,
            mismatch=failure.what if isinstance(failure, Mismatch) else "",
            damage=failure.what if isinstance(failure, Corrupt | ChangedByOthers) else "",
            damage_errors=DamageErrors.count,
            log_failure=log.failure,
            log_damage=pull_server.counts.damage if pull_server is not None else "",
            connections=state.connection_count(),
            held_s=now_s - pipeline.held_since_s if pipeline and pipeline.is_held else 0.0,
            heartbeat=state.heartbeat,
            heartbeat_age_s=now_s - state.heartbeat_at_s,
            is_held=pipeline is not None and pipeline.is_held and not pipeline.inbox.is_wanted,
            delay_s=roles.delay_s,
            disk_stuck_s=self._stuck_s(now_s),
        )

    def _stuck_s(self, now_s: float) -> float:
        """How long the oldest pending disk operation has been observed to wait."""
        since_s = self._at_disk
        self._at_disk = {step: since_s.get(step, now_s) for step in self._roles.log.steps_at_disk}
        return now_s - min(self._at_disk.values(), default=now_s)


def _reason(primary_role: PrimaryRole | None) -> str:
    """Return why a primary's writes have ended in doubt or by a failure, or ""."""
    is_over = primary_role is not None and primary_role.writes in (Writes.IN_DOUBT, Writes.BROKEN)
    return primary_role.why if primary_role is not None and is_over else ""


def _attached(pull_server: PullServer | None) -> tuple[Attached, ...]:
    if pull_server is None:
        return ()
    return tuple(
        Attached(
            node=each.node,
            incarnation=each.incarnation,
            peer=each.peer,
            received=each.received,
            applied=each.applied,
            acknowledges=each.acknowledges,
            lag_transactions=each.lag.transactions,
            lag_bytes=each.lag.size_bytes,
            lag_s=each.lag.delay_s,
        )
        for each in pull_server.receivers
    )


def _upstream(replica: Replica) -> Upstream:
    status = replica.receiver.status
    return Upstream(
        state=Receiving[status.state.name],
        node=status.upstream,
        epoch=status.epoch,
        acknowledges=replica.acknowledges,
        reason=status.reason,
        refusal=status.refusal.name if status.refusal is not None else "",
        end=status.source_end,
        lag_transactions=status.lag.transactions,
        lag_bytes=status.lag.size_bytes,
        lag_s=status.lag.delay_s,
        path=status.path,
        # The last common record if the logs have diverged.
        parted_after=status.parted.common if status.parted is not None else None,
        purged_to=status.purged,
    )
