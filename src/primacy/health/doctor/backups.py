"""The check `backup`: whether the cluster could be restored from its archive.

It reads only what the nodes have published, above all the primary's `BackupState`. A *proof* is a
test restore that a replica runs by itself, and a *verification* is that or a run of `primacy backup
verify`. Their age is reported only if the backups have no other fault.

A finding with `is_problem` is a present fault, which makes `primacy status` fail. The others are
risks. The limits are those of the alert rules.

`state.failing` names the archiver's duty that has `state.error`, such as "log" or "proof". A
*restore point* is a matching set of positions in the archives of all shards.
`evidence.archive_access` is each node's own test of the archive.
"""

from collections.abc import Iterator

from primacy.backup.state import LAG_MAX_S, MOVED, BackupState, newer_archive
from primacy.cluster.control.display import when
from primacy.codes import FindingCode, ReasonCode
from primacy.health.doctor.results import DAY_S, HOUR_S, NO_STORE, critical, ok, warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence

VERIFIED_AGE_MAX_S = 8 * DAY_S
ARCHIVE_LAG_MAX_S = LAG_MAX_S
FAILING_MIN_S = 5.0
"""A switchover interrupts archiving for less than this."""
BASE_GRACE_S = HOUR_S
GAP_SHOWN_S = DAY_S
RESTORE_POINT_AGE_MAX_S = 180

_VERIFY = (
    "Run `primacy backup verify` at least weekly, or let a replica do it with backup.prove_every_s."
)
# By `BackupState.failing`, which names the duty of the archiver that has an error.
_REMEDIES = {
    "schedule": "Remove the cause, then run `primacy backup create`.",
    "contents": "Put the objects back from a copy, and run `primacy backup verify`. Otherwise run"
    " `primacy backup create`, then `primacy backup prune --retention-days 0` to give up the"
    " earlier restore points.",
}
_UNPROVEN = (
    "The cluster takes a new base backup, from another node if it can. If no replica proves that"
    " one, run `primacy backup verify`. If it fails too, compare the nodes with `primacy verify`."
)
_ROLL_FORWARD = (
    "Before anything else, run `primacy restore --in-place` to roll forward to there. To go on"
    " without those writes, or if another copy of the cluster made them, set a new backup.url."
)
_IF_MOVED = (
    "If this is a copy of a cluster, set a new backup.url or remove it. If it is the original, or"
    " replaces it for good, run `primacy backup resume`."
)
_STORAGE = "Remove that cause. If it is the storage, check backup.url and the primary's access."


def check_backups(evidence: Evidence) -> Iterator[Finding]:
    state = evidence.backup
    now_s = evidence.status.read_at_s
    if not evidence.config.backup.url:
        remedy = "Set backup.url with `primacy config apply`; see docs/manual/backups.md."
        yield warning("backups are not configured", remedy)
    elif not evidence.has_store:
        yield NO_STORE
    elif state is None or state.url not in ("", evidence.config.backup.url):
        remedy = (
            "Archiving starts once there is a primary. If there is one, finish any interrupted"
            " `primacy config apply`, or restart the agents."
        )
        yield critical("archiving has not started, so nothing can be restored", remedy)
    elif state.error.startswith(MOVED) and now_s - (state.failing_since_s or 0) >= FAILING_MIN_S:
        message = f"backups have stopped, because {MOVED}"
        yield critical(message, _IF_MOVED, is_problem=True, code=FindingCode.BACKUPS_FAILING)
    elif end := newer_archive(evidence.archive_access, state, now_s):
        message = (
            f"the archive is newer than all nodes: it has the log up to {when(end.time_s)} UTC"
            f" ({end.position}), so their disks have probably been put back to an earlier state"
        )
        yield critical(message, _ROLL_FORWARD, is_problem=True, code=FindingCode.ARCHIVE_NEWER)
    else:
        problems = [*_archiving(state, now_s), *_bases(state, now_s), *_nodes(evidence, state)]
        problems += [*_restore_points(evidence, now_s), *_lost_restore(evidence)]
        problems += _unreplicated(evidence, state)
        yield from problems or [_proof(evidence, state) or _verification(state, now_s)]
        yield from map(_shared_fault, state.faults)


def _shared_fault(fault: Finding) -> Finding:
    message = f"a test restore has found a fault that the live database has too: {fault.message}"
    remedy = f"{fault.remedy} The next proof, or `primacy backup verify`, then clears this."
    return Finding(  # `checks.py` fills in the name of the check.
        "", fault.status, message, remedy, fault.is_problem, FindingCode.FAULT_IN_DATABASE
    )


def _archiving(state: BackupState, now_s: float) -> Iterator[Finding]:
    """Report a failed verification, an archiver that fails or lags, and a recent gap in the log."""
    if message := state.failed_verification:
        if (attempt := state.proofs.attempt) and attempt.failure and attempt.backup in message:
            message += f" on {attempt.node}: {attempt.failure.rstrip('.')}"
        yield critical(message, _UNPROVEN, is_problem=True, code=FindingCode.BACKUP_UNPROVEN)
    is_failing = state.error and state.failing != "proof"
    if is_failing and now_s - (state.failing_since_s or 0) >= FAILING_MIN_S:
        remedy = _REMEDIES.get(state.failing, _STORAGE)
        yield critical(
            f"backups are failing: {state.error.rstrip('.')}",
            remedy,
            is_problem=True,
            code=FindingCode.BACKUPS_FAILING,
        )
    elif (lag_s := state.lag_s(now_s)) > ARCHIVE_LAG_MAX_S:
        remedy = "Check the speed of the storage at backup.url, and the primary's log."
        yield critical(
            f"the archive is {lag_s:.0f} s behind",
            remedy,
            is_problem=True,
            code=FindingCode.ARCHIVE_BEHIND,
        )
    if state.last_gap_s is not None and now_s - state.last_gap_s < GAP_SHOWN_S:
        message = f"the archive has a gap before {when(state.last_gap_s)} UTC"
        # A base backup after the gap makes the later writes restorable again.
        is_closed = (state.last_backup_s or 0) > state.last_gap_s
        remedy = (
            ""
            if is_closed
            else "Run `primacy backup create`, since no later write can be restored. "
        )
        remedy += (
            "`primacy backup list` shows what can be restored. Give the nodes room for the log of"
            " a longer outage. The gap is reported for a day."
        )
        yield critical(message, remedy, is_problem=not is_closed, code=FindingCode.ARCHIVE_GAP)


def _bases(state: BackupState, now_s: float) -> Iterator[Finding]:
    """Report that there is no base backup yet, or that the newest is overdue."""
    if state.every_s is None:
        return
    age_s = now_s - (state.last_backup_s or state.enabled_s or now_s)
    is_overdue = age_s > 2 * state.every_s + BASE_GRACE_S
    remedy = "See `primacy jobs` for the backup in progress, or run `primacy backup create`."
    if state.error and state.failing == "log":
        remedy = "Remove the cause of the failing backups. A base backup then follows."
    if state.last_backup_s is None:
        message = "there is no base backup yet, so nothing can be restored"
        yield critical(message, remedy, is_problem=is_overdue, code=FindingCode.BACKUP_OVERDUE)
    elif is_overdue:
        message = f"the newest base backup is from {when(state.last_backup_s)} UTC"
        yield critical(message, remedy, is_problem=True, code=FindingCode.BACKUP_OVERDUE)


def _unreplicated(evidence: Evidence, state: BackupState) -> Iterator[Finding]:
    """A write that bypassed the log is missing from the archive until the next base backup."""
    for mark in evidence.status.unreplicated:
        if mark.wall_s > (state.last_backup_s or 0):
            message = f"a restore would differ from the data of {mark.node}: {mark.detail}"
            yield critical(
                message,
                "Run `primacy backup create`.",
                is_problem=True,
                code=FindingCode.RESTORE_WOULD_DIFFER,
            )


def _restore_points(evidence: Evidence, now_s: float) -> Iterator[Finding]:
    if (state := evidence.restore_point) is None:
        return
    if now_s - state.since_s > RESTORE_POINT_AGE_MAX_S:
        message = f"there has been no restore point of all shards since {when(state.since_s)} UTC"
        remedy = "See `primacy shard status`, and `primacy status` on each shard."
        yield critical(
            f"{message}: {state.error or 'no node records one'}",
            remedy,
            is_problem=True,
            code=FindingCode.RESTORE_POINT_OVERDUE,
        )
    elif state.warning:
        yield warning(state.warning, "Give the shards the archives URL/NAME, with the same key.")


def _lost_restore(evidence: Evidence) -> Iterator[Finding]:
    """Report a cluster without a primary whose running nodes all have only discarded data."""
    status = evidence.status
    running = [each for name, each in status.nodes.items() if name in status.stores]
    is_waiting = all(each.doing_code == ReasonCode.DATA_DISCARDED for each in running)
    is_restoring = any(each.kind in ("restore", "upgrade") for each in evidence.jobs)
    if running and is_waiting and status.primary is None and not is_restoring:
        yield critical(
            "no running node has the data with which a restore or an upgrade began this history",
            "Start the last primary. If it is lost for good, run `primacy restore --in-place` again"
            " with a position from `primacy backup list`.",
            is_problem=True,
            code=FindingCode.RESTORED_DATA_LOST,
        )


def _nodes(evidence: Evidence, state: BackupState) -> Iterator[Finding]:
    """Report the nodes that could not continue the archive after a failover.

    A node that is down is left out, since other findings are about it.
    """
    if state.archived is None or state.failing == "log":
        return
    access = {each.node: each for each in evidence.archive_access if each.url == state.url}
    running = [each for each in evidence.config.data_nodes if each in evidence.status.nodes]
    remedy = "Give every data node the same storage at backup.url, with the same key and access."
    for node in running:
        if node in access and access[node].error:
            message = f"{node} cannot continue the backups: {access[node].error}"
            yield critical(
                message, remedy, is_problem=True, code=FindingCode.ARCHIVE_INACCESSIBLE, node=node
            )
    if unchecked_nodes := [each for each in running if each not in access]:
        message = f"access to the archive has not been checked by {', '.join(unchecked_nodes)}"
        yield warning(message, "If this lasts, upgrade or restart their agents.")


def _proof(evidence: Evidence, state: BackupState) -> Finding | None:
    """Say why backups are not being proven, or else when the last one was.

    Returns None if proofs are off or impossible, or if only a manual verification has succeeded.
    """
    every_s = evidence.config.backup.prove_every_s
    success, attempt = state.proofs.success, state.proofs.attempt
    age_s = evidence.status.read_at_s - (state.last_verified_s or state.enabled_s or 0)
    if not every_s or len(evidence.config.data_nodes) == 1:
        return None
    # An obstacle, such as a lack of space, says nothing about the backup itself.
    if attempt is not None and attempt.obstacle and age_s > (every_s if success else 0.0):
        message = f"{attempt.node} could not prove a backup: {attempt.obstacle.rstrip('.')}"
        return warning(
            message, "Remove that cause, or run `primacy backup verify` on another host."
        )
    if age_s > every_s + DAY_S or (success is None and state.last_verified_s is None):
        message = "no backup has been proven " + ("recently" if success else "yet")
        remedy = (
            "A replica proves the first backup after about ten minutes. If this lasts, check in"
            " `primacy status` that one is up to date, or run `primacy backup verify`."
        )
        return warning(message, remedy)
    if success is None:
        return None
    return ok(f"a restore was proven at {when(success.finished_s)} UTC; it {success.outcome}")


def _verification(state: BackupState, now_s: float) -> Finding:
    if state.last_verified_s is None:
        return warning("no backup has been verified", _VERIFY)
    message = f"last verified at {when(state.last_verified_s)} UTC"
    is_old = now_s - state.last_verified_s > VERIFIED_AGE_MAX_S
    return warning(message, _VERIFY) if is_old else ok(message)
