"""The check `jobs`. Base backups are left to the check `backup`, which knows their schedule."""

from collections.abc import Iterator

from primacy.codes import FindingCode
from primacy.coordination.jobs import Job
from primacy.health.doctor.results import critical, ok, warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence
from primacy.operations.membership.change import JOB_GROUP

_BACKUP = "backup"
_RESTORE = "restore"


def check_jobs(evidence: Evidence) -> Iterator[Finding]:
    snapshot = evidence.status
    # `stores` has the members that have answered.
    absent = ", ".join(node for node in snapshot.members if node not in snapshot.stores)
    findings = list(filter(None, (_finding(job, absent) for job in evidence.jobs)))
    yield from findings or [ok("no job has failed")]


def _finding(job: Job, absent: str) -> Finding | None:
    """Return what is wrong with a job, if anything. `absent` names the nodes that are down."""
    name = f"job {job.id} ({job.title})"
    stops_writes = job.kind == _RESTORE or job.params.get("action") == "rollback"
    if job.state == "failed" and job.kind != _BACKUP:
        remedy = f"Remove the cause and run `primacy jobs resume {job.id}`"
        remedy += f", or run `primacy jobs cancel {job.id}`." if job.can_cancel else "."
        cause = job.error.rstrip(".")
        if stops_writes:
            message = f"{name} has failed, and writes stay stopped: {cause}"
            return critical(
                message, remedy, is_problem=True, code=FindingCode.JOB_FAILED, item=job.id
            )
        return warning(
            f"{name} has failed: {cause}", remedy, code=FindingCode.JOB_FAILED, item=job.id
        )
    # This group has the jobs that involve all nodes: restores, upgrades and changes of nodes.
    if absent and job.group == JOB_GROUP and job.can_cancel:
        doing = f": {job.progress}" if job.progress else ""
        remedy = f"Start {absent}. To give up the job instead, run `primacy jobs cancel {job.id}`."
        return warning(f"{name} may be waiting for {absent}{doing}", remedy)
    if stops_writes:
        return warning(f"{name} stops writes until it ends", "Follow it with `primacy jobs`.")
    return None
