"""Apply a new configuration file to a running cluster, for `primacy config apply`.

All errors and unsupported changes, including those that the nodes find on their own hosts, are
reported before anything changes. Every host must have the same current file. The new file is then
published in the store, from where each agent writes it (`config_sync`). Finally the nodes restart
one at a time, and the first failure stops the procedure. The file is *in force* once every agent
runs with it, and every server has been asked for its values.

Files are compared by their digests. Each node reports two in its `ConfigSeen` record: `file` for
the one on its disk, and `running` for the one whose settings its agent uses.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec

from primacy.clock import Clock, SystemClock
from primacy.cluster.control import rolling_restart, tasks
from primacy.cluster.control.requests import ControlContext, Report, ignore_progress
from primacy.cluster.control.rolling_restart import Progress
from primacy.cluster.control.switchover_check import check_switchover
from primacy.cluster.diagnostics import LEASE_RAISED_KEY
from primacy.cluster.features import require_current
from primacy.codes import FindingCode
from primacy.config import Config, ConfigRejected, Problem
from primacy.config.changes import (
    Changed,
    changes,
    digest,
    is_reload,
    needs_server_restart,
    refusals,
    restarted_servers,
)
from primacy.config.live import changed_delays, needs_no_restart
from primacy.config.loader import read_config_text
from primacy.config.sections import PROFILES
from primacy.coordination.api import Put, Store, Txn, unchanged
from primacy.coordination.records import read, read_prefix
from primacy.engines.mariadb.option_names import normalised
from primacy.errors import Conflict, Unavailable
from primacy.model import Finding, NodeId, Revision
from primacy.node.adapter import server_setting_problems
from primacy.node.store.access import roster, singles_of, store_of
from primacy.operations.config_check.exchange import ask
from primacy.operations.config_check.records import UNFIT, verdict
from primacy.operations.config_sync import PREVIOUS, is_approved, parsed, take_over
from primacy.operations.links.control import check_site, is_site
from primacy.operations.membership.records import statuses_since
from primacy.replication.records import (
    CONFIG_KEY,
    CONFIG_SEEN_PREFIX,
    NODES_PREFIX,
    POLICY_KEY,
    PRIMARY_KEY,
    ConfigRecord,
    ConfigSeen,
    DurabilityPolicy,
    NodeStatus,
    PrimaryRecord,
    encoded,
)
from primacy.runtime.wait import wait_until
from primacy.security.redaction import secret_lines

TEXT_BYTES_MAX = 1 << 18
# The limits for the hosts to write the file, for delayed replicas to take their new delay, and for
# the routers to listen.
WRITTEN_WITHIN_S = 30.0
DELAYED_WITHIN_S = 20.0
LISTENING_WITHIN_S = 60.0
ASKED_WITHIN_S = 20.0
POLL_S = 0.1
RUN_AGAIN = "See `primacy status`, and then run the command again."

Parts = tuple[tasks.Kind, ...]
"""The processes to restart on each node."""


@dataclass(frozen=True, slots=True)
class ConfigChange:
    text: str
    base: str
    """The digest of the file on which the change is based."""
    path: Path | None = None
    """That file. On an administrator's machine there is no agent to replace it."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A new file that has passed the checks that need no running cluster."""

    before: Config
    after: Config
    change: ConfigChange
    source: str
    """The name of the new file in error messages."""

    @property
    def differences(self) -> list[str]:
        return [str(each) for each in changes(self.before, self.after)]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of `apply_plan`, whose docstring lists the values of `detail`."""

    detail: str
    warnings: list[str]


def validate(text: str, directory: Path, source: str) -> Config:
    """Parse a file's text, resolving relative paths against `directory`.

    Raises `ConfigRejected` with every error.
    """
    config, problems = parsed(text, directory)
    if config is None or problems:
        raise ConfigRejected(source, tuple(problems))
    return config


def plan_change(before: Config, path: Path, text: str, source: str) -> Plan:
    """Check that `text` can replace the file at `path`, from which `before` was loaded.

    Raises `ConfigRejected` with every reason why it cannot.
    """
    after = validate(text, before.directory, source)
    changed = changes(before, after)
    problems = refusals(before, after, is_approved=is_approved(path, text))
    if after.cluster.nodes_version != before.cluster.nodes_version:
        rule = "the nodes have changed since this file was copied. Edit a copy of the current one"
        problems = [Problem("cluster.nodes_version", str(after.cluster.nodes_version), rule)]
    if not problems and (needs_server_restart(changed) or is_reload(changed)):
        # Only new problems count, since a plugin's variables work although they are refused here.
        old_problems = server_setting_problems(before)
        problems += [each for each in server_setting_problems(after) if each not in old_problems]
    rule = "it looks like a secret, which must not pass through the store. Copy the file by hand"
    problems += [Problem(line, "", rule) for line in secret_lines(text)]
    if problems:
        raise ConfigRejected(source, tuple(problems))
    return Plan(before, after, ConfigChange(text, digest(read_config_text(path)), path), source)


async def apply_plan(  # noqa: PLR0913 - all but two are options.
    plan: Plan,
    progress: Progress,
    *,
    report: Report,
    warn: Report,
    may_restart: bool = True,
    force: bool = False,
    timeout_s: float = tasks.RESTART_WITHIN_S,
) -> Outcome:
    """Distribute the file and restart what it affects, unless a node cannot be reached.

    `progress` records the restarted nodes, even after an error. `timeout_s` limits each step of
    each node's restart, and `force` is that of its switchover.

    The outcome is "in force", "nothing is different", or "written" if the file has been distributed
    but some node does not run with it yet.
    """
    for line in plan.differences:
        report(line)
    parts, absent = await _publish(plan, report, warn, is_checked=may_restart and not force)
    warnings = [
        f"{node} cannot be reached; it checks and takes the file when it returns" for node in absent
    ]
    is_restarting = bool(parts) and may_restart and not absent
    late = [] if is_restarting else await _nodes_with_old_delay(plan, absent)
    warnings += [
        f"the new delay of {node} is not in force yet; see `primacy status`" for node in late
    ]
    if parts and may_restart and absent:
        warnings.append("nothing was restarted; run this command again when all nodes are back")
    if late or (parts and not is_restarting):
        return Outcome("written", warnings)
    changed = changes(plan.before, plan.after)
    restart = partial(_restart, plan.after, progress, timeout_s, report, force=force)
    if parts:
        servers = restarted_servers(changed, plan.after) if changed else None
        await restart(parts, servers, in_place=_is_in_place(changed, plan.after))
    if not (absent or needs_no_restart(changed)):
        can_restart = may_restart and len(plan.after.data_nodes) > 1
        if not await _bring_into_force(plan, restart if can_restart else None, progress, report):
            return Outcome("written", [*warnings, "a server has yet to restart with its settings"])
    if not (parts or changed or progress.done):
        return Outcome("nothing is different", warnings)
    if pending := await _nodes_with_pending_router(plan, absent, report):
        warnings.append(f"no router listens yet on {', '.join(pending)}; see `primacy status`")
    return Outcome("written" if pending else "in force", warnings)


async def _bring_into_force(
    plan: Plan, restart: Callable[..., Awaitable[None]] | None, progress: Progress, report: Report
) -> bool:
    """Restart the servers that say that they lack a value. Return False if that is not possible.

    PostgreSQL's replicas need this after a limit has been lowered, since the primary goes first.
    Raises `Conflict` if a value is not in force afterwards.
    """
    names = {each.key.rpartition(".")[2] for each in changes(plan.before, plan.after)}
    findings: list[tuple[NodeId, Finding]] = []
    for is_last in (False, False, True):
        async with store_of(plan.after) as store:
            findings = await setting_findings(store, plan.after)
            primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
        pending = {node for node, each in findings if each.code == FindingCode.SETTING_PENDING}
        if pending and restart is None:
            return False
        has_failed = progress.switched_to is not None and primary and primary.node in pending
        if is_last or has_failed or restart is None or not pending:
            break
        report(f"the servers of {', '.join(sorted(pending))} do not have all their settings yet")
        await restart(("restart-database",), pending, in_place=True)
    wrong = [
        f"on {node}, {each.message}"
        for node, each in findings
        if each.code == FindingCode.SETTING_PENDING or each.item in map(normalised, names)
    ]
    if wrong:
        raise Conflict(
            f"the file is written, but not in force: {'; '.join(wrong)}",
            hint="`primacy status` gives the cause. A replica that is behind on purpose can lower"
            " a limit only once it has caught up with this change, so run the command again then.",
        )
    return True


async def setting_findings(store: Store, config: Config) -> list[tuple[NodeId, Finding]]:
    """Return what the servers say, from now on, about settings that they do not run with."""
    since = (await store.range(PRIMARY_KEY)).revision
    statuses: dict[NodeId, NodeStatus] = {}

    async def have_reported() -> bool:
        statuses.update(await statuses_since(store, since))
        return statuses.keys() >= set(config.data_nodes)

    if not await wait_until(have_reported, SystemClock(), within_s=ASKED_WITHIN_S, every_s=POLL_S):
        silent = ", ".join(node for node in config.data_nodes if node not in statuses)
        raise Unavailable(f"{silent} could not be asked for the settings", hint=RUN_AGAIN)
    codes = (FindingCode.SETTING_PENDING, FindingCode.SETTING_REDUCED)
    return [(n, it) for n in config.data_nodes for it in statuses[n].findings if it.code in codes]


async def _nodes_with_pending_router(
    plan: Plan, absent: Sequence[NodeId], report: Report
) -> list[NodeId]:
    """Wait until every agent reports that its router listens with the new file.

    Returns the nodes that have not done so within `LISTENING_WITHIN_S`.
    """
    pending = [node for node in plan.after.members if node not in absent]
    wanted, announced = digest(plan.change.text), None
    with suppress(TimeoutError):
        async with store_of(plan.after) as store, asyncio.timeout(LISTENING_WITHIN_S):
            while True:
                with suppress(Unavailable):
                    loaded = (it for it in (await _seen(store)).values() if it.running == wanted)
                    ready = {each.node for each in loaded if not each.is_router_pending}
                    pending = [node for node in pending if node not in ready]
                if not pending:
                    break
                if pending != announced:
                    report(f"waiting for the router of {', '.join(pending)}")
                    announced = pending
                await SystemClock().sleep(POLL_S)
    return pending


async def _nodes_with_old_delay(plan: Plan, absent: Sequence[NodeId]) -> list[NodeId]:
    """Wait until the replicas whose delay has changed report the new one.

    Returns the nodes that have not done so in time. Absent nodes are not waited for.
    """
    if not (late := changed_delays(plan.before, plan.after)):
        return []
    with suppress(TimeoutError, Unavailable):
        async with store_of(plan.before) as store, asyncio.timeout(DELAYED_WITHIN_S):
            while late.keys() - set(absent):
                await SystemClock().sleep(POLL_S)
                statuses = (await read_prefix(store, NODES_PREFIX, NodeStatus)).values()
                in_force = {each.node: each.delay_s for each in statuses}
                late = {node: it for node, it in late.items() if in_force.get(node) != it}
    return list(late)


# ---- Distribution


async def _publish(
    plan: Plan, report: Report, warn: Report, *, is_checked: bool
) -> tuple[Parts, list[NodeId]]:
    """Have the nodes check the file, and distribute it if it differs.

    With `is_checked`, that is refused if the switchover of the ensuing restart would be.
    Returns the processes that have yet to be restarted, and the nodes that cannot be reached.
    """
    before, change = plan.before, plan.change
    changed = changes(before, plan.after)
    async with store_of(before) as store:
        absent = await _check_on_nodes(store, plan)
        present = [each for each in before.members if each not in absent]
        if not changed:
            # The comments may differ, or the hosts' files may have been replaced over SSH.
            own, path = digest(change.text), change.path or Path()
            if own != change.base or any(each.problem for each in (await _seen(store)).values()):
                await distribute(store, present, change, SystemClock(), report=report, warn=warn)
            return await unfinished(store, before, path, own, absent, report=report), absent
        # A cluster that is linked with other sites has further requirements.
        if await is_site(store, before):
            check_site(plan.after, (await read(store, POLICY_KEY, DurabilityPolicy))[0])
        keeps_primary = needs_no_restart(changed) or _is_in_place(changed, plan.after)
        if is_checked and not (absent or keeps_primary):
            await check_switchover(store, roster(before), SystemClock())
        await distribute(store, present, change, SystemClock(), report=report, warn=warn)
        if plan.after.lease_ttl_s > before.lease_ttl_s:
            # The doctor does not count the failovers that happened under the shorter lease.
            now = msgspec.msgpack.encode(SystemClock().wall_s())
            await store.txn(Txn(then=(Put(LEASE_RAISED_KEY, now),)))
        if (await store.range(POLICY_KEY)).items:
            report("[durability] is overridden by `primacy durability set` until you reset it")
        seen = await _seen(store)
    is_loaded = all(seen[each].running == digest(change.text) for each in present)
    if is_loaded and needs_no_restart(changed):
        return (), absent
    return rolling_restart.parts_of(databases=needs_server_restart(changed), agents=True), absent


async def _check_on_nodes(store: Store, plan: Plan) -> list[NodeId]:
    """Return the nodes that cannot be reached. Raises `ConfigRejected` if another objects."""
    await require_current(store)
    members = plan.before.members
    answers = await ask(store, members, plan.change.text, SystemClock())
    if problems := verdict(answers):
        raise ConfigRejected(plan.source, tuple(problems))
    if not answers:
        raise Unavailable("no node answers", hint="Nothing was changed. See `primacy status`.")
    return [each for each in members if each not in {answer.node for answer in answers}]


async def distribute(  # noqa: PLR0913 - the last three are options.
    store: Store,
    members: Sequence[NodeId],
    change: ConfigChange,
    clock: Clock,
    *,
    report: Report = ignore_progress,
    warn: Report = ignore_progress,
    within_s: float = WRITTEN_WITHIN_S,
) -> None:
    """Publish the change in the store and wait until every host has written the new file.

    Raises `Conflict` if a host has a different file or refuses the change, and `Unavailable` if one
    does not respond.
    """
    seen = await _seen(store)
    published, mod = await read(store, CONFIG_KEY, ConfigRecord)
    # After an incomplete earlier attempt, some hosts still have the files that it was to replace.
    applied = (
        ()
        if published is None or published.digest != change.base
        else (published.base, *published.earlier)
    )
    # A host whose own checks refused that attempt has an older file, which may be replaced too.
    unfit = [each.file for each in seen.values() if each.problem.startswith(UNFIT)]
    _check_same(seen, members, (change.base, digest(change.text), *set(unfit) & set(applied)))
    record = ConfigRecord(
        version=1 if published is None else published.version + 1,
        text=change.text,
        base=change.base,
        digest=digest(change.text),
        wall_s=clock.wall_s(),
        earlier=tuple({each.file for each in seen.values()}.intersection(applied)),
    )
    put = Put(CONFIG_KEY, encoded(record))
    written = await store.txn(Txn(compares=(unchanged(CONFIG_KEY, mod),), then=(put,)))
    if not written.is_success:
        raise Conflict("another `config apply` is in progress", hint="Wait for it, then try again.")
    if change.path is not None:
        await asyncio.to_thread(_update_own_file, change.path, record, warn)
    await _until_written(store, members, record, within_s)
    report(f"written on {', '.join(members)} (version {record.version})")


def _update_own_file(path: Path, record: ConfigRecord, warn: Report) -> None:
    """Replace the file that this command has read. A failure is only a warning."""
    try:
        _, problem = take_over(path.absolute(), record)
    except OSError as error:
        problem = str(error)
    if problem:
        warn(f"note: {path} was not updated by this command: {problem}")


def _check_same(
    seen: Mapping[NodeId, ConfigSeen], members: Sequence[NodeId], files: Sequence[str]
) -> None:
    """Raise `Conflict` unless every member reports a file whose digest is among `files`."""
    others = [name for name in members if name not in seen or seen[name].file not in files]
    for name in others:
        if name in seen and seen[name].problem.startswith(UNFIT):
            hint = "Correct that on its host, or apply another file."
            raise Conflict(f"{name}: {seen[name].problem}", hint=hint)
    if others:
        raise Conflict(
            f"these nodes have a different file or have not reported: {', '.join(others)}",
            hint="If you have edited your own file, run `primacy deploy`. If it is outdated, or the"
            " cluster was not deployed, replace it with a node's, as `primacy config fetch` does,"
            " and make the change in a copy. Otherwise copy it to these hosts, start them, and try"
            " again.",
        )


async def _until_written(
    store: Store, members: Sequence[NodeId], record: ConfigRecord, within_s: float
) -> None:
    missing: list[NodeId] = list(members)
    try:
        async with asyncio.timeout(within_s):
            found = await store.range(CONFIG_SEEN_PREFIX, is_prefix=True)
            async with store.watch(
                CONFIG_SEEN_PREFIX, is_prefix=True, from_revision=Revision(found.revision + 1)
            ) as batches:
                missing = await _missing(store, members, record)
                if not missing:
                    return
                async for _ in batches:
                    missing = await _missing(store, members, record)
                    if not missing:
                        return
    except TimeoutError:
        raise Unavailable(
            f"not written within {within_s:.0f} s on {', '.join(missing)}",
            hint="Nothing was restarted. Check these nodes' logs, or apply the old file to revert.",
        ) from None


async def _missing(store: Store, members: Sequence[NodeId], record: ConfigRecord) -> list[NodeId]:
    """Return the nodes that lack the new file. Raises `Conflict` if one refuses it."""
    seen = await _seen(store)
    refused = [
        f"{name}: {seen[name].problem}"
        for name in members
        # Version 0 is that of an agent which does not report to which record it refers.
        if seen[name].problem and seen[name].version in (0, record.version)
    ]
    if refused:
        raise Conflict(
            f"refused by {'; '.join(refused)}",
            hint="Nothing was restarted. Fix the problem on that host, or apply the old file to"
            " revert.",
        )
    return [name for name in members if seen[name].file != record.digest]


async def _seen(store: Store) -> dict[NodeId, ConfigSeen]:
    records = await read_prefix(store, CONFIG_SEEN_PREFIX, ConfigSeen)
    return {each.node: each for each in records.values()}


# ---- Restarts


async def unfinished(
    store: Store,
    config: Config,
    path: Path,
    own: str,
    absent: Sequence[NodeId] = (),
    *,
    report: Report = ignore_progress,
) -> Parts:
    """Return the processes that an interrupted or failed `apply` has yet to restart.

    Raises `Conflict` unless every host has the file whose digest is `own`.
    """
    seen = await _seen(store)
    present = [each for each in config.members if each not in absent]
    _check_same(seen, present, (own,))
    late = [name for name in present if seen[name].running != own]
    if not late:
        return ()
    report(f"already distributed, but not yet loaded by {', '.join(late)}")
    needs_servers = _may_need_servers(config, path, {seen[name].running for name in late})
    return rolling_restart.parts_of(databases=needs_servers, agents=True)


def _may_need_servers(config: Config, path: Path, running: Set[str]) -> bool:
    """Whether the databases must restart, judging by the previous file.

    If the agents do not run with that file, the changes are unknown and the result is True.
    """
    place = path.resolve()
    try:
        text = read_config_text(place.with_name(place.name + PREVIOUS))
    except ConfigRejected:
        return True
    before = parsed(text, config.directory)[0]
    if before is None or running != {digest(text)}:
        return True
    return needs_server_restart(changes(before, config))


def _is_in_place(changed: Sequence[Changed], config: Config) -> bool:
    """Whether the primary keeps its role while its agent restarts.

    A lease shorter than the default would expire meanwhile.
    """
    is_long_enough = config.lease_ttl_s >= PROFILES["default"]
    return is_long_enough and bool(changed) and all(it.node or is_reload([it]) for it in changed)


def effect_of(change: Changed, config: Config) -> str:
    """Say what restarts for a change that leads to `config`."""
    if needs_no_restart([change]):
        return "no restart"
    if len(config.data_nodes) < 2:
        return "restarts the node, which stops the database briefly"
    what = "the agents and routers" if change.key.startswith(("router.", "tls.")) else "the agents"
    switchover = "no switchover"
    if needs_server_restart([change]):
        what += f" and the server of {change.node}" if change.node else " and every server"
        switchover = "a switchover if that is the primary"
    switchover = switchover if _is_in_place([change], config) else "one switchover"
    return f"restarts {what}, with {switchover}"


async def _restart(  # noqa: PLR0913 - `apply_plan` binds most of them.
    config: Config,
    progress: Progress,
    timeout_s: float,
    report: Report,
    parts: Parts,
    servers: Set[NodeId] | None,
    *,
    in_place: bool,
    force: bool,
) -> None:
    async with store_of(config) as store, singles_of(config) as singles:
        await rolling_restart.restart(
            ControlContext(store, roster(config), SystemClock(), singles),
            parts=parts,
            progress=progress,
            timeout_s=timeout_s,
            report=report,
            servers=servers,
            in_place=in_place,
            force=force,
            may_cure=True,  # An unhealthy replica is no obstacle, since the new file may cure it.
        )
