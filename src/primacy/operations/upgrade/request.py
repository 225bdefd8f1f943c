"""Works out what an upgrade would do and what blocks it, and creates its jobs.

`propose` serves `primacy upgrade`. The method is `rolling` (`rolling.py`), unless the engine cannot
replicate between the two major versions. It is then `convert` (`converting.py`), and one replica is
*held* at the old version for a rollback. Each `_of_...` function lists the blockers that it finds
in one subject.
"""

from collections.abc import Iterator, Mapping

import msgspec

from primacy.backup.state import read_state
from primacy.cluster.control.health import expected_members, health_problems
from primacy.cluster.control.switchover_check import WouldLeaveBehind, check_switchover
from primacy.cluster.features import require_current
from primacy.cluster.policy import DEGRADE_ADVICE, Policy
from primacy.cluster.upgrade import replica_to_hold
from primacy.cluster.view import StoreView
from primacy.cluster.view_builder import Records
from primacy.config import Config
from primacy.coordination.jobs import Job, Jobs, Report
from primacy.coordination.pagination import read_all
from primacy.engines.installations import check_path
from primacy.engines.upgrading import Assessment
from primacy.errors import Conflict, Rejected
from primacy.model import NodeId
from primacy.node.policy import policy as configured_policy
from primacy.node.store.access import roster
from primacy.operations.links.control import is_site
from primacy.operations.membership.change import JOB_GROUP
from primacy.operations.upgrade.orders import ask
from primacy.replication.records import PREFIX
from primacy.replication.upgrade import UpgradeRecord, numbers_of, series_of
from primacy.sharding import MAP_KEY

KIND = "upgrade"
VERIFIED_WITHIN_S = 86_400.0
SWITCHOVER_S = 1.0
REJOINED_WITHIN_S = 30.0
"""How long to wait for a replica that is attaching or catching up, as on a busy host."""
POLL_S = 0.2


class Proposal(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `--check`, and the parameters of the job."""

    bin_dir: str
    version: str = ""
    running: dict[NodeId, str] = {}
    """The version that each data node runs now."""
    method: str = ""
    """`rolling`, `convert`, or `none` if every node already runs these programs."""
    is_major: bool = False
    held: NodeId | None = None
    """In a conversion, the replica that keeps the old version, if one can be spared."""
    pause_s: float = 0.0
    """The estimated time for which writes pause."""
    blockers: list[str] = []
    warnings: list[str] = []


async def read_cluster(jobs: Jobs) -> StoreView:
    """Read the cluster's records as an agent sees them, but on behalf of no node."""
    found = await read_all(jobs.store, PREFIX)
    records = Records(NodeId(""), jobs.clock.now_s())
    records.load(found.items, found.revision, jobs.clock.now_s())
    return records.view(jobs.clock.now_s(), jobs.clock.wall_s())


def check_supported(config: Config) -> None:
    if config.engine.is_builtin or not config.data_nodes:
        raise Rejected(
            "this cluster has no database server of its own to upgrade",
            hint="SQLite is upgraded together with primacy; see docs/manual/upgrading.md.",
        )


async def unfinished_job(jobs: Jobs, action: str, bin_dir: str = "") -> Job | None:
    """Return the job that this request continues. Raises `Conflict` if another is in the way."""
    await require_current(jobs.store)
    for job in await jobs.unfinished():
        if job.group != JOB_GROUP:
            continue
        if job.kind == KIND and (job.params["action"], job.params["bin_dir"]) == (action, bin_dir):
            return job
        cancel = f" or `primacy jobs cancel {job.id}`" if job.can_cancel else ""
        raise Conflict(
            f"job {job.id} ({job.title}) has not finished",
            hint=f"Wait for it, or run `primacy jobs resume {job.id}`{cancel}.",
        )
    return None


async def propose(
    config: Config, jobs: Jobs, bin_dir: str, report: Report, *, force: bool = False
) -> Proposal:
    """Have every node run its checks. Nothing is changed. `force` is that of the switchover."""
    check_path(bin_dir)
    view = await _settled_cluster(config, jobs, report)
    running = {node: view.nodes[node].version for node in config.data_nodes if node in view.nodes}
    if obstacles := list(_of_cluster(config, view)):
        return Proposal(bin_dir=bin_dir, running=running, blockers=obstacles)

    async def show(line: str) -> None:
        report(line)

    answers = await ask(jobs, config.data_nodes, "check", report=show, bin_dir=bin_dir)
    versions = {node: each.version for node, each in answers.items() if each.version}
    blockers = [*_merged(answers, "blockers"), *_of_versions(running, versions)]
    if not versions or view.primary is None:
        return Proposal(bin_dir=bin_dir, running=running, blockers=blockers)
    version = max(versions.values(), key=numbers_of)
    is_major = any(series_of(each) != series_of(version) for each in running.values())
    # The configured policy with the operator's overrides, as it applies under this primary.
    policy = configured_policy(config).under(view.policy).led_by(view.primary.node)
    warnings = _merged(answers, "warnings")
    method, held, pause_s = "rolling", None, SWITCHOVER_S
    if all((view.nodes[n].version, view.nodes[n].bin_dir) == (version, bin_dir) for n in running):
        method, pause_s = "none", 0.0
    elif is_major and not config.engine.capabilities.replicates_across_versions:
        method, pause_s = "convert", answers[view.primary.node].pause_s
        held = replica_to_hold(policy, view.primary.node)
        blockers += await _of_backups(config, jobs, has_fallback=held is not None)
        warnings += [f"{node} is delayed, and will be copied again." for node in config.delays_s]
    else:
        blockers += [
            *_of_rolling(config, policy),
            *([] if force else await _of_switchover(config, jobs)),
        ]
    if is_major and ((await jobs.store.range(MAP_KEY)).items or await is_site(jobs.store, config)):
        warnings.append("other shards or sites keep their version. Upgrade each of them in turn.")
    return Proposal(
        bin_dir=bin_dir,
        version=version,
        running=running,
        method=method,
        is_major=is_major,
        held=held,
        pause_s=round(pause_s, 1),
        blockers=blockers,
        warnings=warnings,
    )


async def _settled_cluster(config: Config, jobs: Jobs, report: Report) -> StoreView:
    """Read the cluster once no replica is rejoining. A stopped or broken one is not awaited."""
    deadline_s = jobs.clock.now_s() + REJOINED_WITHIN_S
    is_reported = False
    while True:
        view = await read_cluster(jobs)
        problems = _health_problems(config, view)
        statuses = [view.nodes.get(node) for node in config.data_nodes]
        may_rejoin = all(each and each.state == "running" and not each.error for each in statuses)
        if not (problems and may_rejoin) or jobs.clock.now_s() >= deadline_s:
            return view
        if not is_reported:
            report(f"Waiting until all nodes are healthy: {problems[0]}")
            is_reported = True
        await jobs.clock.sleep(POLL_S)


def _health_problems(config: Config, view: StoreView) -> list[str]:
    expected = expected_members(view) - set(config.upstreams)
    return health_problems(view, config.data_nodes, expected, config.ack_sites)


def _of_cluster(config: Config, view: StoreView) -> Iterator[str]:
    if (record := view.upgrade) is not None and record.holds:
        yield (
            f"{record.held} still keeps the version before {record.version}. Run `primacy upgrade`"
            " with --finish or --rollback first."
        )
        return
    if view.pause is not None:
        yield "failover is paused. Run `primacy resume`."
    for problem in _health_problems(config, view):
        yield f"{problem}. All nodes must be healthy; see `primacy status`."


def _merged(answers: Mapping[NodeId, Assessment], field: str) -> list[str]:
    """Name the nodes before each text, so that what all of them report is listed once."""
    nodes: dict[str, list[NodeId]] = {}
    for node, answer in answers.items():
        for text in getattr(answer, field):
            nodes.setdefault(text, []).append(node)
    return [f"{', '.join(names)}: {text}" for text, names in nodes.items()]


def _of_versions(running: Mapping[NodeId, str], found: Mapping[NodeId, str]) -> Iterator[str]:
    """`running` are the nodes' present versions, and `found` those of the new programs."""
    if len(set(found.values())) > 1:
        listed = ", ".join(f"{version} on {node}" for node, version in found.items())
        yield f"the new programs differ: {listed}. Install the same version on every host."
    for node, version in found.items():
        if numbers_of(version) < numbers_of(running.get(node, "")):
            yield f"{node} runs {running[node]}, and {version} is older. Choose a later version."
            return


def _of_rolling(config: Config, policy: Policy) -> Iterator[str]:
    if len(config.candidates) < 2:
        yield "a rolling upgrade needs another node that can be primary. See `primacy node add`."
    # Neither the primary nor the restarting replica can acknowledge.
    elif policy.on_timeout == "block" and policy.acks > len(policy.ack_nodes) - 2:
        yield (
            f"writes need {policy.acks} acknowledgement(s), and would wait while a replica is"
            f" upgraded. To let them go on, {DEGRADE_ADVICE}"
        )


async def _of_switchover(config: Config, jobs: Jobs) -> list[str]:
    try:
        await check_switchover(jobs.store, roster(config), jobs.clock)
    except WouldLeaveBehind as error:
        return [f"{error.what}. {error.hint}"]
    return []


async def _of_backups(config: Config, jobs: Jobs, *, has_fallback: bool) -> list[str]:
    """Return what blocks a conversion: failing archiving, or no way back.

    `has_fallback` says that a replica is held. Otherwise a recently verified backup is required.
    """
    state = await read_state(jobs.store) if config.backup.url else None
    if state is not None and state.failing == "log":
        return [f"the log cannot be archived: {state.error.rstrip('.')}. Repair the archive."]
    verified_s = (state and state.last_verified_s) or 0.0
    if has_fallback or jobs.clock.wall_s() - verified_s < VERIFIED_WITHIN_S:
        return []
    remedy = "Run `primacy backup verify`." if config.backup.url else "Set backup.url first."
    return [
        "the durability policy needs every replica, so none can keep the old version. A backup"
        f" that was verified in the last 24 hours is required instead. {remedy}"
    ]


async def create_upgrade(jobs: Jobs, proposal: Proposal, *, force: bool = False) -> Job:
    names = ("bin_dir", "version", "method", "is_major", "pause_s")
    params = {name: getattr(proposal, name) for name in names}
    params |= {"action": "upgrade", "has_fallback": proposal.held is not None, "force": force}
    title = f"Upgrade to version {proposal.version}"
    return await jobs.create(KIND, title, params, group=JOB_GROUP, auto_resume=True)


async def held_upgrade(jobs: Jobs) -> UpgradeRecord:
    """Return the upgrade that awaits --finish or --rollback."""
    view = await read_cluster(jobs)
    if view.upgrade is None or not view.upgrade.holds:
        raise Rejected(
            "no replica keeps an old version",
            hint="There is nothing to finish or to roll back. See `primacy status`.",
        )
    if view.pause is not None:
        raise Rejected("failover is paused", hint="Run `primacy resume` first.")
    return view.upgrade


async def create_ending(jobs: Jobs, record: UpgradeRecord, action: str) -> Job:
    """Create the job that finishes an upgrade with a held replica, or rolls it back."""
    verb = "Finish" if action == "finish" else "Roll back"
    params = {"action": action, "bin_dir": "", "version": record.version, "held": record.held}
    title = f"{verb} the upgrade to version {record.version}"
    return await jobs.create(KIND, title, params, group=JOB_GROUP, auto_resume=True)
