"""The check `versions`: which version of the database server each node runs.

It reports a server whose programs a package update has *replaced* while it runs, replicas that are
too old to follow the primary, mixed or untested versions, and changed collations. A *series* is a
major version. A finding with `is_problem` makes `primacy status` fail.
"""

import shlex
from collections.abc import Iterator

from primacy.cluster.control.node_health import is_reporting
from primacy.cluster.versions import unable_to_follow
from primacy.codes import FindingCode
from primacy.health.doctor.collations import collation_findings
from primacy.health.doctor.results import ok, warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence
from primacy.operations.upgrade.update_plan import (
    UNDER_WAY,
    UPDATE_GROUP,
    Wait,
    is_minor_update,
    next_step,
    restart_by_hand,
)
from primacy.replication.records import NodeStatus
from primacy.replication.upgrade import numbers_of, series_name, series_of

_UPGRADE = "Run `primacy upgrade --bin-dir PATH` with the directory of the newer programs."


def check_versions(evidence: Evidence) -> Iterator[Finding]:
    snapshot = evidence.status
    nodes = {
        name: status
        for name, status in snapshot.nodes.items()
        if status.version and is_reporting(snapshot, name)
    }
    # Automatic minor updates are jobs of the same kind, in `UPDATE_GROUP`, and do not count.
    is_upgrading = any(
        job.kind == "upgrade" and job.state == "running" and job.group != UPDATE_GROUP
        for job in evidence.jobs
    )
    replaced_nodes = [status for status in nodes.values() if _is_replaced(status)]
    if not is_upgrading:
        yield from (_of_replaced(evidence, status) for status in replaced_nodes)
    versions = {status.version for status in nodes.values()}
    primary = snapshot.primary and snapshot.primary.node
    if primary in nodes and (older_nodes := unable_to_follow(nodes, primary)):
        # The latest change of primary.
        change = snapshot.last
        is_forced = change is not None and change.kind == "failover" and change.node == primary
        why = "was the only node that was safe to promote, and " if is_forced else ""
        message = (
            f"{primary} {why}runs version {nodes[primary].version}, which {', '.join(older_nodes)}"
            " cannot follow reliably"
        )
        remedy = "Wait: the upgrade in progress continues with them." if is_upgrading else _UPGRADE
        yield warning(
            message, remedy, is_problem=True, code=FindingCode.VERSION_TOO_NEW, node=primary
        )
    elif len(versions) > 1 and not (is_upgrading or replaced_nodes):
        remedy = _UPGRADE
        if evidence.config.updates_servers:
            is_minor = len(set(map(series_of, versions))) == 1
            remedy = "Install the same update on every host." if is_minor else _UPGRADE
        yield warning(f"the nodes run different versions: {', '.join(sorted(versions))}", remedy)
    yield from _of_untested(versions, evidence.config.engine.newest_tested)
    yield from collation_findings(nodes)
    yield ok(_summary(versions, evidence))


def _of_untested(versions: set[str], newest_tested: str) -> Iterator[Finding]:
    tested = numbers_of(newest_tested)
    if newer := sorted(each for each in versions if numbers_of(each)[: len(tested)] > tested):
        yield warning(
            f"this release of primacy is tested with servers up to version {newest_tested},"
            f" but not with {', '.join(newer)}",
            "Upgrade to a release of primacy that is tested with that version. Until then, check"
            " failover with `primacy drill`, and restores with `primacy backup verify`.",
        )


def _is_replaced(status: NodeStatus) -> bool:
    """Whether other programs are installed than those that run.

    If the installed ones report no version, they are broken, which the check `processes` reports.
    """
    has_changed = status.replacement is not None or status.installed_version != status.version
    return has_changed and bool(status.installed_version)


def _of_replaced(evidence: Evidence, status: NodeStatus) -> Finding:
    """Report replaced programs, with the first remedy that applies.

    - Another major version: put the old one back, or upgrade if the engine can do so node by node.
    - An automatic minor update: wait for it, or remove what delays it.
    - The only node that can be primary: restart it by hand.
    - A newer version: upgrade. Any other: restart the servers in turn.
    """
    running, installed = status.version, status.installed_version
    successor = "another build of it" if installed == running else f"version {installed}"
    message = (
        f"{status.node} runs version {running}, but its programs have been replaced by {successor},"
        " so functions that load a library may fail"
    )
    bin_dir = shlex.quote(status.replacement.bin_dir) if status.replacement else "PATH"
    upgrade = f"Once every host has that version, run `primacy upgrade --bin-dir {bin_dir}`."
    if series_of(installed) != series_of(running):
        message += ", and it could not start again"
        remedy = f"Install version {series_name(running)} on its host again."
        is_newer = series_of(installed) > series_of(running)
        if is_newer and evidence.config.engine.capabilities.replicates_across_versions:
            remedy = upgrade
    elif evidence.config.updates_servers and is_minor_update(status):
        step = next_step(evidence)
        remedy = step.remedy if isinstance(step, Wait) else UNDER_WAY
        if isinstance(step, Wait) and remedy != UNDER_WAY:
            message += f"; the update waits because {step.reason}"
    elif list(evidence.config.candidates) == [status.node]:
        remedy = restart_by_hand(evidence, status.node)
    elif numbers_of(installed) > numbers_of(running):
        remedy = upgrade
    else:
        remedy = "Run `primacy restart --rolling --databases`."
    code = FindingCode.UPDATE_UNDER_WAY if remedy == UNDER_WAY else FindingCode.PROGRAMS_REPLACED
    return warning(message, remedy, is_problem=True, code=code, node=status.node)


def _summary(versions: set[str], evidence: Evidence) -> str:
    """Name the running versions. That of SQLite is in the vitals, and not in the node's status."""
    if versions:
        return f"the servers run version {', '.join(sorted(versions))}"
    usages = (each.usage for each in evidence.vitals)
    measured = {usage.activity.version for usage in usages if usage and usage.activity}
    if measured:
        return f"the servers run {', '.join(sorted(measured))}"
    return "no server has reported its version yet"
