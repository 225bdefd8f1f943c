"""The job that adds, removes, replaces or moves nodes.

A step writes what it wants into the store and waits for the result. The Raft leader changes the
store's members, every agent takes over the new configuration file, and the primary's planner
changes the sync set. All of them do so by their usual safe transitions.

`NodeJob.steps` lists the steps of each action. Most of them poll an *obstacle*: a function that
returns what the step is still waiting for, or an empty string once it is done. The `Target` in the
store names the voters and learners that the Raft leader should establish. A *disk* is the
incarnation of a member's store directory, which is banned once its node is removed or replaced.

A change has two versions of the configuration file. In `first_text`, nodes that come or go are
passive, so that they do not count for durability. `final_text` is the result. If `store.url` is
set, the store is external, and the steps that concern its members do nothing.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Literal

import msgspec

from primacy.backup.state import MACHINES_PREFIX
from primacy.clock import SystemClock
from primacy.cluster.control import requests
from primacy.cluster.control.status_reader import read_statuses
from primacy.cluster.diagnostics import VITALS_PREFIX
from primacy.cluster.features import SUPPORT_PREFIX
from primacy.config import Config
from primacy.config.changes import digest
from primacy.config.live import adopt_nodes
from primacy.consensus.membership import Target
from primacy.coordination.api import Compare, Delete, Op, Put, Store, Txn, unchanged
from primacy.coordination.embedded.member import TARGET_KEY
from primacy.coordination.jobs import Job, JobRun, Step
from primacy.coordination.records import read
from primacy.errors import Conflict, OutcomeUnknown, Rejected, Unavailable
from primacy.model import NodeId
from primacy.node.store.access import roster, singles_of
from primacy.operations.membership import checks, records
from primacy.operations.membership.change import REMOVED_PREFIX, NodeChange, checked, edited
from primacy.replication import records as keys
from primacy.replication.records import (
    ConfigRecord,
    DurabilityPolicy,
    DurabilityRecord,
    PrimaryRecord,
    encoded,
)
from primacy.security.records import REPORTS_PREFIX, REQUESTS_PREFIX
from primacy.verification.records import CHECKS_PREFIX

SWITCHOVER_WITHIN_S = 60.0
STOP_WITHIN_S = 20.0

WAIT_FOR = "Wait for"
"""Starts the name of the step during which new nodes have to be started."""

# Each node has a record under these prefixes, which is deleted when it leaves.
NODE_PREFIXES = (
    keys.NODES_PREFIX,
    keys.SEALS_PREFIX,
    keys.TASKS_PREFIX,
    keys.CONFIG_SEEN_PREFIX,
    VITALS_PREFIX,
    SUPPORT_PREFIX,
    REPORTS_PREFIX,
    REQUESTS_PREFIX,
    MACHINES_PREFIX,
    CHECKS_PREFIX,
)

Role = Literal["none", "learner", "configured"]


def job_steps(config: Config, store: Store, job: Job) -> list[Step]:
    """The steps of a node job. They keep `config`, and so the store's client, up to date."""
    return NodeJob(config, store, msgspec.convert(job.params, NodeChange)).steps()


class NodeJob:
    """The idempotent steps of one `NodeChange`."""

    def __init__(self, config: Config, store: Store, change: NodeChange) -> None:
        self._config = config
        self._store = store
        self._change = change
        self._before = checked(change.text, config.directory)
        self._names = [NodeId(name) for name in change.nodes]
        self._clock = SystemClock()

    def steps(self) -> list[Step]:
        change = self._change
        names = ", ".join(self._names)
        record = Step("Record the current members", self._record_members)
        first = partial(self._publish, change.first_text)
        final = partial(self._publish, change.final_text)
        join = Step(f"{WAIT_FOR} {names} to join", partial(self._set_role, "learner"))
        copy = Step("Copy the data and catch up", self._catch_up)
        vote = Step("Update the voters", partial(self._set_role, "configured"))
        match change.action:
            case "add":
                announce = Step(f"Announce {names}", first, undo=self._undo_add)
                activate = Step("Update the configuration", final, is_irreversible=True)
                return [record, announce, join, copy, vote, activate]
            case "remove":
                restore = partial(self._publish, change.restored_text)
                return [
                    record,
                    Step("Announce the removal", first, undo=restore),
                    Step(f"Move the primary role and the sync set off {names}", self._drain),
                    Step("Update the voters", self._leave, undo=self._stay),
                    Step("Update the configuration", final, is_irreversible=True),
                    Step(f"Delete the records of {names}", self._forget),
                ]
            case "replace":
                drop = Step("Remove the old disk from the members", self._drop_disk)
                return [record, drop, Step("Update the configuration", first), join, copy, vote]
            case "address":
                return [
                    Step(f"Move the primary role off {names}", self._step_down),
                    Step("Update the configuration", first),
                    Step(f"Wait for {names} at the new address", self._catch_up),
                ]

    async def _until(self, run: JobRun, obstacle: Callable[[], Awaitable[str]]) -> None:
        """Call `obstacle` until it returns nothing, riding out elections and failovers."""
        while True:
            try:
                await self._current_text()
                waiting_for = await obstacle()
            except (Unavailable, OutcomeUnknown, Conflict) as error:
                waiting_for = error.what
            if not waiting_for:
                return
            await self._clock.sleep(records.POLL_S)
            await run.progress(waiting_for)

    async def _write(self, run: JobRun, compares: list[Compare], *ops: Op) -> None:
        """Commit `ops` if this process owns the job and `compares` hold, or raise `Conflict`."""
        if not (await self._store.txn(Txn((run.fence, *compares), ops))).is_success:
            raise Conflict("the cluster changed meanwhile", hint="Run the command again.")

    # ---- the configuration file

    async def _current_text(self) -> str:
        """Return the file as this job has changed it so far, and adopt its list of nodes."""
        record, _ = await read(self._store, keys.CONFIG_KEY, ConfigRecord)
        if record is not None:
            stored = checked(record.text, self._config.directory)
            if stored.cluster.nodes_version > self._before.cluster.nodes_version:
                adopt_nodes(self._config, stored)
                return record.text
        return self._change.text

    async def _publish(self, edit: Callable[[str], str], run: JobRun) -> None:
        """Distribute the edited file. Nodes that are down take it over when they return."""

        async def obstacle() -> str:
            published, mod = await read(self._store, keys.CONFIG_KEY, ConfigRecord)
            old = await self._current_text()
            text = edit(old)
            if text == old:
                return await self._missing_files(
                    digest(text), published.version if published else 0
                )
            checked(text, self._config.directory)
            record = ConfigRecord(
                version=published.version + 1 if published else 1,
                text=text,
                base=digest(old),
                digest=digest(text),
                wall_s=self._clock.wall_s(),
            )
            put = Put(keys.CONFIG_KEY, encoded(record))
            await self._write(run, [unchanged(keys.CONFIG_KEY, mod)], put)
            return "distributing the configuration file"

        await self._until(run, obstacle)

    async def _missing_files(self, wanted: str, version: int) -> str:
        """Name a reachable node that lacks the file with the digest `wanted`, or return "".

        Raises `Rejected` if a node has refused this `version` of it.
        """
        seen = await records.files_seen(self._store)
        for name in await records.reachable_members(self._config):
            if name in seen and seen[name].file != wanted:
                if seen[name].problem and seen[name].version == version:
                    raise Rejected(
                        f"{name} cannot update its configuration file: {seen[name].problem}",
                        hint="Correct that and run the command again.",
                    )
                return f"waiting for {name} to update its configuration file"
        return ""

    # ---- the members of the store

    async def _record_members(self, run: JobRun) -> None:
        """Put the Raft configuration into the log before any node sees a different file."""
        if self._config.store.url:
            return

        async def obstacle() -> str:
            target, mod = await read(self._store, TARGET_KEY, Target)
            if target is None:
                put = Put(TARGET_KEY, encoded(records.target_of(self._before)))
                await self._write(run, [unchanged(TARGET_KEY, mod)], put)
            membership = (await self._store.status()).membership
            if membership is None:
                return "waiting for the store's leader"
            disks = membership.incarnations
            await run.save(old_disks={name: disks[name] for name in self._names if name in disks})
            return ""

        await self._until(run, obstacle)

    async def _set_role(self, role: Role, run: JobRun) -> None:
        """Give the job's nodes a role in the store, and wait until they have it.

        With `none` they leave it, with `learner` they follow it without a vote, and with
        `configured` they vote if the configuration says so.
        """
        if self._config.store.url:
            return  # The nodes are not members of an external store.

        async def obstacle() -> str:
            names = set(self._names)
            voters = names.intersection(self._config.voters) if role == "configured" else set()
            learners = set() if role == "none" else names - voters
            stored, mod = await read(self._store, TARGET_KEY, Target)
            old = stored or records.target_of(self._before)
            target = Target(
                tuple(sorted(set(old.voters) - names | voters)),
                tuple(sorted(set(old.learners) - names | learners)),
            )
            if target != stored:
                put = Put(TARGET_KEY, encoded(target))
                await self._write(run, [unchanged(TARGET_KEY, mod)], put)
            membership = (await self._store.status()).membership
            if membership is None or membership.outgoing:  # A joint consensus has not ended yet.
                return "waiting for the store's leader"
            if absent := sorted((voters | learners).difference(membership.members)):
                return f"waiting for {', '.join(absent)} to start with an empty state directory"
            is_done = (names & set(membership.voters), names & set(membership.learners)) == (
                voters,
                learners,
            )
            return "" if is_done else "waiting for a majority of the new voters to catch up"

        await self._until(run, obstacle)

    async def _leave(self, run: JobRun) -> None:
        """Remove the nodes from the store's members, once the others can do without them."""

        async def obstacle() -> str:
            if not await self._are_members():
                return ""
            reachable = await records.reachable_members(self._config)
            after = checked(
                self._change.final_text(await self._current_text()), self._config.directory
            )
            checks.check_majority(after, self._change, reachable)
            running = [name for name in after.active_nodes if name in reachable]
            healthy = await records.healthy_nodes(self._store, running, self._clock)
            policy, _ = await read(self._store, keys.POLICY_KEY, DurabilityPolicy)
            change = msgspec.structs.replace(self._change, acks=None)
            checks.check_durability(
                after, change, healthy, override=policy.acks if policy else None
            )
            return ""

        await self._until(run, obstacle)
        await self._set_role("none", run)

    async def _stay(self, run: JobRun) -> None:
        """Withdraw the removal from the members. The leader may not have carried it out yet."""
        if self._config.store.url:
            return
        if await self._are_members():
            _, mod = await read(self._store, TARGET_KEY, Target)
            put = Put(TARGET_KEY, encoded(records.target_of(self._before)))
            await self._write(run, [unchanged(TARGET_KEY, mod)], put)
        if not await self._are_members():
            await run.update(state="running", error="", can_cancel=False)
            raise Rejected(
                f"the store has already removed {', '.join(self._names)} from its members",
                hint="The job goes on. Afterwards, see `primacy node add`.",
            )

    async def _are_members(self) -> bool:
        """Whether all of the job's nodes are still members of the store. True if it is unknown."""
        if self._config.store.url:
            return True
        membership = (await self._store.status()).membership
        return membership is None or set(self._names) <= set(membership.members)

    async def _drop_disk(self, run: JobRun) -> None:
        await self._set_role("none", run)
        await self._ban_old_disks(run, "was replaced with a new disk")

    async def _ban_old_disks(self, run: JobRun, what: str) -> None:
        for name, disk in run.job.data.get("old_disks", {}).items():
            await self._write(run, [], Put(REMOVED_PREFIX + disk, f"node {name} {what}".encode()))

    async def _forget(self, run: JobRun) -> None:
        """Ban the nodes' disks, give them time to stop, and delete their records."""
        await self._ban_old_disks(run, "was removed from the cluster")
        with contextlib.suppress(TimeoutError):  # A running node would publish its status again.
            async with asyncio.timeout(STOP_WITHIN_S), singles_of(self._before) as singles:
                while await read_statuses({n: singles[n] for n in self._names if n in singles}):
                    await self._clock.sleep(records.POLL_S)
        for name in self._names:
            deletes = [Delete(prefix + name) for prefix in NODE_PREFIXES]
            decisions = Delete(f"{keys.DECISIONS_PREFIX}{name}/", is_prefix=True)
            await self._write(run, [], *deletes, decisions)

    async def _undo_add(self, run: JobRun) -> None:
        await self._drain(run)
        await self._set_role("none", run)
        await self._publish(lambda text: edited(text, dict.fromkeys(self._names)), run)
        await self._forget(run)

    # ---- the databases

    async def _catch_up(self, run: JobRun) -> None:
        """Wait until the nodes are reachable, and those with data report being healthy."""

        async def unreachable() -> str:
            away = set(self._names).difference(await records.reachable_members(self._config))
            return f"waiting for {', '.join(sorted(away))} to start" if away else ""

        await self._until(run, unreachable)
        since = (await self._store.range(keys.PRIMARY_KEY)).revision

        async def behind() -> str:
            primary, _ = await read(self._store, keys.PRIMARY_KEY, PrimaryRecord)
            fresh = await records.statuses_since(self._store, since)
            for name in sorted(set(self._names).intersection(self._config.data_nodes)):
                if name not in fresh:
                    return f"waiting for {name} to report"
                if not records.is_healthy(fresh[name], primary):
                    return f"{name}: {fresh[name].error or fresh[name].doing or 'starting'}"
            return ""

        await self._until(run, behind)

    async def _step_down(self, run: JobRun) -> None:
        await self._until(run, self._move_primary)

    async def _move_primary(self) -> str:
        """The obstacle that switches over if one of the job's nodes is the primary."""
        primary, _ = await read(self._store, keys.PRIMARY_KEY, PrimaryRecord)
        if primary is None or primary.node not in self._names:
            return ""
        best = await records.successor(self._store, self._config, self._names, self._clock)
        if best is None:
            return f"waiting for a healthy replica to take over from {primary.node}"
        context = requests.ControlContext(self._store, roster(self._config), self._clock)
        await requests.switchover(context, to=best, timeout_s=SWITCHOVER_WITHIN_S)
        return f"switched over to {best}"

    async def _drain(self, run: JobRun) -> None:
        """Wait until every acknowledged write is safe without the leaving nodes."""

        async def obstacle() -> str:
            if moving := await self._move_primary():
                return moving
            record, _ = await read(self._store, keys.DURABILITY_KEY, DurabilityRecord)
            # Heirs were elected under this record, and had every acknowledged write then.
            holders = (record.primary, *record.members, *record.heirs) if record else ()
            needed = sorted({each.node for each in holders}.intersection(self._names))
            return f"waiting for {', '.join(needed)} to leave the sync set" if needed else ""

        await self._until(run, obstacle)
