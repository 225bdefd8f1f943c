"""The steps of a deployment that need primacy itself, and so run in its installation on a host.

They reach the cluster with the node's own certificate. The administrator's machine therefore
needs no route to the nodes other than SSH. `remote.task` starts this program with one request.

The request is JSON on standard input, with a task's name and its keyword arguments. In all tasks,
`config` is the path of the host's configuration file, and `text` a proposed new content. An
*obstacle* is a function that returns what is still awaited, or "" when nothing is.
"""

import asyncio
import io
import json
import re
import secrets
import sys
import tomllib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Literal
from urllib.parse import quote

from primacy.backup.archive import Archive, Label, check_owner, read_label
from primacy.backup.state import OWNER_KEY, read_state
from primacy.backup.storage import STAGING
from primacy.clock import SystemClock
from primacy.cluster.control import bodies, operations
from primacy.cluster.control.answers import ClusterAnswer, as_json
from primacy.cluster.control.diverged import diverged_line
from primacy.cluster.control.requests import ControlContext
from primacy.cluster.control.rolling_restart import Progress, restart_with
from primacy.cluster.control.switchover_check import check_switchover
from primacy.cluster.diagnostics import SHARD_CLIENT
from primacy.cluster.features import cluster_level
from primacy.codes import FindingCode
from primacy.config import Config, ConfigRejected, load, parse
from primacy.config.changes import digest
from primacy.config.loader import CONFIG_NAME
from primacy.coordination.records import read_prefix
from primacy.daemon.agent_tasks.feature_sync import CLIENTS_RETURN_WITHIN_S, is_sharded_below_10
from primacy.deploy import remote, remote_commands
from primacy.deploy.servers import server_of
from primacy.engines.sqlite.users import User
from primacy.errors import OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.health.doctor.checks import examiner
from primacy.health.drill.connections import open_connection
from primacy.model import NodeId, Revision
from primacy.node.adapter import adapter_for, server_setting_problems
from primacy.node.preflight import check_run
from primacy.node.store.access import roster, singles_of, store_of
from primacy.node.store.external import check_leases
from primacy.operations.backup.access import (
    CHECK_RETRY_S,
    check_unused,
    in_thread,
    passphrase_of,
    reason_of,
    storage_of,
)
from primacy.operations.config_apply import (
    RUN_AGAIN,
    apply_plan,
    plan_change,
    setting_findings,
    validate,
)
from primacy.operations.config_sync import replace_config
from primacy.operations.membership import records
from primacy.replication.records import NODES_PREFIX, PRIMARY_KEY, NodeStatus
from primacy.security.records import Records
from primacy.security.users import change_sql_user
from primacy.sqlwire.scram import SALT_BYTES, verifier_of
from primacy.textfile import read_text
lazy from primacy.daemon.config_checker import engine_problems
lazy from primacy.deploy.direct_clients import cut_off_clients

POLL_S = 0.5
EXPLAIN_AFTER_S = 30.0
"""Until then, what a starting node reports is normal, although it reads like a fault."""
PROGRESS_EVERY_S = 10.0
EXCLUDED_FOR_S = 15.0
"""How long a node may be kept out of the store, which a running replacement ends by itself."""
LOGIN_FOR_S = 20.0
ARCHIVE_WITHIN_S = 120.0
SEE_STATUS = "See `primacy status`, and `journalctl -u 'primacy-*'` on the hosts."
LEFT_TO_CLUSTER = "versions"
"""The check whose problems a deployment does not wait for, since an update can wait for days."""
WRONG_PASSWORD = re.compile(r"password")
"""Each server's refusal has this word."""

Stage = Literal["new", "running", "archiving"]
"""Whether the cluster has never run, is running, or should be writing to its archive by now."""


def _report(message: str) -> None:
    remote_commands.send(progress=message)


async def check(*, config: str, text: str, node: str, is_new: bool) -> list[str]:
    """Return why this installation could not run the node with `text` as its file."""
    parsed, problems = parse(tomllib.loads(text), Path(config).parent)
    try:
        if parsed is not None and is_new:
            check_run(parsed, node)
        elif parsed is not None and parsed.node(node).database:
            problems += adapter_for(parsed).program_problems(parsed)
        if parsed is not None and parsed.node(node).database:
            problems += server_setting_problems(parsed)
    except ConfigRejected as error:
        problems += error.problems
    return [str(each) for each in problems]


async def check_store(*, config: str, text: str) -> list[tuple[str, str]]:
    """Return why this installation would refuse the external store, with the remedy."""
    parsed = parse(tomllib.loads(text), Path(config).parent)[0]
    try:
        if parsed is not None:
            await check_leases(parsed)
    except (Rejected, Unavailable) as error:
        return [(error.what, error.hint)]
    return []


async def cut_off(*, config: str, text: str, node: str) -> list[tuple[str, str]]:
    """Return which clients of the running node this installation would refuse, with remedies."""
    parsed = parse(tomllib.loads(text), Path(config).parent)[0]
    if parsed is None or parsed.engine.is_builtin or not parsed.node(node).database:
        return []
    return await cut_off_clients(parsed, node, SystemClock())


@asynccontextmanager
async def _control(config: Config) -> AsyncIterator[ControlContext]:
    async with store_of(config) as store, singles_of(config) as singles:
        yield ControlContext(store, roster(config), SystemClock(), singles, examiner(config, store))


async def _status(config: Config) -> ClusterAnswer:
    async with _control(config) as context:
        call = operations.Call(context, config.engine.capabilities)
        return await operations.STATUS.run(call, bodies.EmptyQuery())


async def _wait(obstacle: Callable[[], Awaitable[str]], timeout_s: float, hint: str) -> None:
    """Call `obstacle` until it returns nothing, and report what it returns now and then."""
    clock = SystemClock()
    began_s = clock.now_s()
    report_at_s = began_s + EXPLAIN_AFTER_S
    while True:
        try:
            waiting_for = await obstacle()
        except (Unavailable, OutcomeUnknown) as error:
            waiting_for = error.what
        if not waiting_for:
            return
        if clock.now_s() - began_s > timeout_s:
            raise Unavailable(f"after {timeout_s:g} s, {waiting_for}", hint=hint)
        if clock.now_s() >= report_at_s:
            report_at_s = clock.now_s() + PROGRESS_EVERY_S
            _report(f"waiting: {waiting_for}")
        await clock.sleep(POLL_S)


async def status(*, config: str, timeout_s: float, until_healthy: bool) -> object:
    """Return the answer of `primacy status`, once there is one or once the nodes are well."""
    clock = SystemClock()
    began_s = clock.now_s()
    answers: list[ClusterAnswer] = []

    async def obstacle() -> str:
        answer = await _status(load(Path(config)))
        answers[:] = [answer]
        if not until_healthy:
            return ""
        if old := [each for each in answer.findings if SHARD_CLIENT in each.message]:
            hint = f"{old[0].remedy} Then repeat the command."
            raise Rejected("; ".join(each.message for each in old), hint=hint)
        if clock.now_s() - began_s < 2 * CLIENTS_RETURN_WITHIN_S:
            async with store_of(load(Path(config))) as store:
                if await is_sharded_below_10(store):
                    return "the shards' drivers and gateways have not been checked"
        for member in answer.store.members:
            if member.excluded_reason and clock.now_s() - began_s > EXCLUDED_FOR_S:
                raise Rejected(f"{member.node} may not vote", hint=f"{member.excluded_reason}.")
        # Replaced data is kept for as long as the operator likes.
        kept = {diverged_line(each) for each in answer.diverged if each.why_replaced}
        problems = (it for it in answer.findings if it.is_problem and it.message not in kept)
        # While nodes start or are copied, a remedy would mislead. It is given only in the end.
        is_over = clock.now_s() - began_s > timeout_s - POLL_S
        return "; ".join(
            f"{each.message} ({each.remedy})" if is_over else each.message
            for each in problems
            if each.name != LEFT_TO_CLUSTER
        )

    await _wait(obstacle, timeout_s, SEE_STATUS)
    return as_json(answers[0])


async def check_handover(*, config: str) -> None:
    """Raise if a switchover would be refused for what it leaves behind."""
    async with _control(load(Path(config))) as context:
        await check_switchover(context.store, context.roster, context.clock)


async def switch(  # noqa: PLR0913 - all are keywords.
    *,
    config: str,
    node: str,
    service: str,
    target: str,
    level: int,
    timeout_s: float,
    text: str = "",
    force: bool = False,
) -> None:
    """Restart the node from the interpreter `target`, under the rules of a rolling restart.

    The file is replaced by `text`, if any, just before the restart, since only `target` may
    understand it.

    `level` is the highest feature level that `target` supports, and `service` the node's unit.
    """
    loaded = load(Path(config))
    async with _control(loaded) as context:
        since = 0

        async def obstacle() -> str:
            nonlocal since
            if node not in await records.reachable_members(loaded):
                return f"{node} has not started"
            # Any read gives the store's present revision. A status written after it comes from the
            # restarted node.
            since = since or (await context.store.range(PRIMARY_KEY)).revision
            fresh = await records.statuses_since(context.store, Revision(since))
            return "" if node in fresh or not loaded.node(node).database else f"{node} is silent"

        async def restart() -> None:
            if (reached := await cluster_level(context.store)) > level:
                raise Rejected(
                    f"the cluster has reached feature level {reached}, which {target} lacks",
                    hint="The node was not changed.",
                )
            _report(f"restarting {node}")
            if text and text != read_text(Path(config)):
                replace_config(Path(config), text)
            await asyncio.to_thread(
                remote.switch, python=target, config=config, node=node, service=service
            )
            await _wait(obstacle, timeout_s, f"See `journalctl -u {service}` on its host.")

        if len(loaded.data_nodes) < 2:
            await restart()
        else:
            await restart_with(
                context,
                NodeId(node),
                restart,
                timeout_s=timeout_s,
                report=_report,
                force=force,
            )


async def write_config(*, config: str, text: str) -> None:
    """Replace the file of a node that is stopped."""
    replace_config(Path(config), text)


async def check_changes(*, config: str, text: str) -> list[str]:
    """Return why this host's server would refuse the changes in `text`."""
    before = load(Path(config))
    return [*map(str, engine_problems(before, validate(text, before.directory, config)))]


async def not_in_force(*, config: str) -> list[str]:
    """Describe what the nodes have yet to take from the file. Empty if they cannot be asked."""
    loaded, own = load(Path(config)), digest(read_text(Path(config)))
    with suppress(PrimacyError):
        async with store_of(loaded) as store:
            seen = await records.files_seen(store)
            statuses = await read_prefix(store, NODES_PREFIX, NodeStatus)
        late = [node for node in loaded.members if node in seen and seen[node].running != own]
        return [f"{node} has not loaded the file (restarts the nodes)" for node in late] + [
            f"on {status.node}, {each.message} (restarts that server)"
            for status in statuses.values()
            for each in status.findings
            if each.code == FindingCode.SETTING_PENDING
        ]
    return []


async def apply(*, config: str, text: str, force: bool, timeout_s: float) -> bool:
    """Do what `primacy config apply` does, and return whether the file is in force.

    That is not so for a single data node that has to restart.
    """
    loaded = load(Path(config))

    async def obstacle() -> str:
        if away := set(loaded.members).difference(await records.reachable_members(loaded)):
            return f"{', '.join(sorted(away))} must start"
        async with store_of(loaded) as store:
            await setting_findings(store, loaded)  # Nodes that have just started must report.
        return ""

    await _wait(obstacle, timeout_s, SEE_STATUS)
    plan = plan_change(load(Path(config)), Path(config), text, CONFIG_NAME)
    if plan.change.base == digest(text):  # The agents do not notice an edit by hand.
        async with store_of(loaded) as store:
            reported = {each.file for each in (await records.files_seen(store)).values()}
        base = min(reported - {digest(text)}, default=digest(text))
        plan = replace(plan, change=replace(plan.change, base=base))
    may_restart = len(loaded.data_nodes) > 1
    outcome = await apply_plan(
        plan,
        Progress(),
        report=_report,
        warn=_report,
        may_restart=may_restart,
        force=force,
        timeout_s=timeout_s,
    )
    if may_restart and outcome.warnings:
        raise Unavailable(
            f"the file is not in force: {'; '.join(outcome.warnings)}", hint=RUN_AGAIN
        )
    return outcome.detail != "written"


async def create_user(*, config: str, primary: str, user: str, password: str) -> bool:
    """Create the application's user, or reset its password. Return whether it was created."""
    loaded = load(Path(config))
    # A server engine keeps its users in the database. SQLite's are changed through the store.
    if not loaded.engine.has_users_file:
        return server_of(loaded).create_user(loaded, primary, user, password)

    def reset(before: User | None) -> User:
        return User(
            verifier_of(password, salt=secrets.token_bytes(SALT_BYTES)),
            before is not None and before.is_read_only,
        )

    async with store_of(loaded) as store:
        await change_sql_user(
            loaded, Records(store, loaded.base_secret(), SystemClock()), user, reset
        )
    return False


async def log_in(*, config: str, node: str, user: str, password: str) -> str:
    """Log in through this host's router, as an application would. Returns why that failed."""
    loaded = load(Path(config))
    own = loaded.node(node)
    own = own.model_copy(update={"host": loaded.network(node).local(own.rw).host})
    tls = loaded.tls.model_copy(update={"ca_file": loaded.node_tls(node).ca_file})
    url = server_of(loaded).plain_url(
        loaded.model_copy(update={"nodes": {node: own}, "tls": tls}), user
    )
    # Behind NAT, the certificate may not name the address on which the router listens.
    url = url.replace("verify-full", "verify-ca") if own.listen else url
    clock = SystemClock()
    deadline_s = clock.now_s() + LOGIN_FOR_S
    while True:
        try:
            open_connection(url.replace(":PASSWORD@", f":{quote(password, safe='')}@", 1)).close()
        except Exception as error:  # noqa: BLE001 - each driver has its own errors.
            reason = " ".join(reason_of(error).replace(password, "PASSWORD").split())
            if WRONG_PASSWORD.search(reason) or clock.now_s() > deadline_s:
                return reason
        else:
            return ""
        await clock.sleep(POLL_S)


async def try_archive(*, config: str, text: str, stage: Stage, timeout_s: float) -> str:
    """Read and write the archive that `text` names. Returns why that failed."""
    parsed = validate(text, Path(config).parent, config)

    async def obstacle() -> str:
        async with store_of(parsed) as store:
            state = await read_state(store)
        has_begun = state and state.url == parsed.backup.url and state.archived is not None
        return "archiving has not started" if stage == "archiving" and not has_begun else ""

    if stage != "new":
        await _wait(obstacle, timeout_s, SEE_STATUS)
    try:
        async with asyncio.timeout(ARCHIVE_WITHIN_S):
            if stage == "new":
                await in_thread(check_unused, parsed)
                return ""
            label = await in_thread(_probe, parsed)
        # The owner is read second, since the primary may just be creating the archive.
        async with store_of(parsed) as store:
            owner = b"".join(each.value for each in (await store.range(OWNER_KEY)).items)
        check_owner(label, owner.decode(), parsed.backup.url)
    except (PrimacyError, OSError) as error:
        return reason_of(error) or "it does not answer"
    return (
        "it is not the storage that the primary writes to"
        if label is None and stage == "archiving"
        else ""
    )


def _probe(config: Config) -> Label | None:
    """Write and delete an object, and try the key. Returns the label if the archive exists."""
    passphrase = passphrase_of(config.backup, config.directory)
    storage = storage_of(config.backup, config.directory)
    storage.retry_for_s = CHECK_RETRY_S
    if (label := read_label(storage)) is not None:
        # Opening the archive raises if the passphrase is wrong.
        Archive(storage, passphrase)
    storage.create_directory()
    storage.put(name := STAGING + secrets.token_hex(8), io.BytesIO(), replace=False)
    storage.delete(name)
    return label


def main() -> None:
    request = json.load(sys.stdin)
    tasks: tuple[Callable[..., object], ...] = (
        check,
        check_store,
        cut_off,
        status,
        check_handover,
        switch,
        write_config,
        check_changes,
        not_in_force,
        apply,
        create_user,
        log_in,
        try_archive,
    )
    task = {each.__name__: each for each in tasks}[request.pop("name")]
    try:
        remote_commands.send(result=asyncio.run(task(**request)))  # type: ignore[arg-type]  # A coroutine.
    except (PrimacyError, remote_commands.Failure) as error:
        remote_commands.send(error=str(error))


if __name__ == "__main__":
    main()
