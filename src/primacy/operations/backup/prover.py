"""A replica's part in proving backups: it restores the newest one when that is due.

The restore runs in a process of its own, at low priority (`proof_process.py`). A leased key keeps
two replicas from doing it at once.

A proof goes to a current replica that is not suspected, preferably not the one from which the
backup was taken. A mismatch does not show whether the backup or the replica is wrong, so the next
base backup avoids both nodes if it can. An attempt that fails for lack of space or access says
nothing about the backup, and is repeated after `RETRY_S`. No pause is longer than
`backup.prove_every_s`.

To *prove* a backup is to restore it and compare the result with a replica. `Proofs` is the store's
record of that: the last `attempt`, the last `success`, and the number of `failures` in a row. An
unsuccessful attempt has a `failure` if the backup is at fault, and otherwise an `obstacle`.
"""

import asyncio
import math
import pickle
import shutil
import sys
import tempfile
from collections.abc import Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from primacy.backup.state import (
    PROVING_KEY,
    BackupState,
    announce_change,
    read_proofs,
    read_state,
)
from primacy.cluster.suspects import read_suspects
from primacy.coordination.api import LeaseId, Put, Store, Txn, absent
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.node.components import Components
from primacy.operations.backup import base_job
from primacy.operations.backup.access import in_thread
from primacy.operations.backup.machines import check_machine
from primacy.replication.backup_proofs import PROOF_KEY, Proof, Proofs
from primacy.replication.records import NodeStatus, encoded
from primacy.replication.restore import RESTORE_KEY
from primacy.runtime.files import free_bytes
from primacy.telemetry import Event

PROGRAM = "primacy.operations.backup.proof_process"
"""The released name of `proof_process.py`; see `moved.py`."""
SCRATCH = "backup-proof"
FIRST_AFTER_S = 600.0
"""A new archive is not proven at once, since its cluster is often still being loaded."""
RETRY_S = 600.0
FIRST_FAILURE_S = 30.0
"""A small database is backed up and proven again in seconds, before the notifier has looked."""
REPEATED_FAILURE_S = 3600.0
"""The pause after the second failure in a row. It doubles, since each one costs a base backup."""
TURN_S = 10.0
"""How long each replica leaves a proof to those that suit it better."""
LEASE_S = 30.0
WATCH_EVERY_S = 2.0


def wait_s(state: BackupState, proofs: Proofs, every_s: float) -> tuple[float, float] | None:
    """Return the time from which the next proof is counted, and how long it has to wait.

    - Without a backup, the result is None.
    - The first proof comes `FIRST_AFTER_S` after backups were enabled.
    - After a success the wait is `every_s`, or `RETRY_S` while a failed verification is on record.
    - After an obstacle it is `RETRY_S`.
    - After a failure, the result is None until a new base backup exists. The wait then grows with
      the number of failures.

    No wait is longer than `every_s`.
    """
    if not state.newest_backup:
        return None
    if (attempt := proofs.attempt) is None or attempt.is_success:
        if attempt is None:
            return state.enabled_s or 0.0, min(every_s, FIRST_AFTER_S)
        return attempt.finished_s, min(every_s, RETRY_S) if state.failed_verification else every_s
    if not attempt.failure:
        return attempt.finished_s, min(every_s, RETRY_S)
    if attempt.backup == state.newest_backup:
        return None
    pause_s = REPEATED_FAILURE_S * 2 ** min(proofs.failures - 2, 16)
    return attempt.finished_s, min(every_s, pause_s if proofs.failures > 1 else FIRST_FAILURE_S)


def ranked(replicas: list[NodeId], state: BackupState, proofs: Proofs) -> list[NodeId]:
    """Prefer a replica whose last attempt did not go wrong, and then one that is not the source
    of the backup, so that the backup is compared with an independent copy."""
    attempt = proofs.attempt
    troubled = attempt.node if attempt and not attempt.is_success else None
    return sorted(replicas, key=lambda each: (each == troubled, each == state.newest_backup_node))


class BackupProver:
    """Call `prove_if_due` every few seconds."""

    def __init__(self, parts: Components, store: Store) -> None:
        self._parts = parts
        self._store = store
        self._config = parts.config
        self._clock = parts.clock
        self._counted = (math.nan, 0.0)
        """The time from which the next proof is counted, and when that was first seen."""
        self._due_s = math.inf
        """When this node first saw that the next proof is due."""

    async def prove_if_due(self) -> None:
        """Prove the newest backup if that is due, and it is this node's turn.

        The records may be a moment old, because `_prove` reads the proofs again.
        """
        every_s = self._config.backup.prove_every_s
        state = await read_state(self._store, is_serializable=True) if every_s else None
        if state is None or state.url != self._config.backup.url:
            return
        proofs = await read_proofs(self._store, state.url, is_serializable=True)
        waiting = wait_s(state, proofs, every_s)
        if waiting is None or self._elapsed_s(waiting[0]) < waiting[1]:
            self._due_s = math.inf
            return
        self._due_s = min(self._due_s, self._clock.now_s())
        replicas = ranked(await self._replicas(), state, proofs)
        if self._parts.node not in replicas:
            return
        if self._clock.now_s() - self._due_s >= replicas.index(self._parts.node) * TURN_S:
            await check_machine(self._store, state.url, self._parts.node)  # A proof leaves marks.
            await self._prove(state, proofs)

    def _elapsed_s(self, since_s: float) -> float:
        """Return the time since `since_s`, or since it was first seen if that is longer.

        A time that a wrong clock has put into the future thus does not delay the next proof.
        """
        if since_s != self._counted[0]:
            self._counted = since_s, self._clock.now_s()
            self._due_s = math.inf
        return max(self._clock.wall_s() - since_s, self._clock.now_s() - self._counted[1])

    async def _replicas(self) -> list[NodeId]:
        """Return the replicas that could prove a backup. None can during a restore in place."""
        if (await self._store.range(RESTORE_KEY)).items:
            return []
        statuses: Mapping[NodeId, NodeStatus] = await base_job.node_statuses(self._store)
        suspects = await read_suspects(self._store)
        usable = base_job.candidates(self._config, statuses)
        return [each for each in usable if statuses[each].is_read_only and each not in suspects]

    async def _prove(self, state: BackupState, proofs: Proofs) -> None:
        """Take the leased key, run one proof and record it, unless another replica was faster."""
        store = self._store
        lease = (await store.grant(LEASE_S)).lease
        try:
            claim = Put(PROVING_KEY, self._parts.node.encode(), lease)
            if not (await store.txn(Txn((absent(PROVING_KEY),), (claim,)))).is_success:
                return
            if await read_proofs(store, state.url) != proofs:
                return
            proof = await self._run(state.newest_backup, lease)
            failures = 0 if proof.is_success else proofs.failures + bool(proof.failure)
            success = proof if proof.is_success else proofs.success
            result = replace(proofs, attempt=proof, success=success, failures=failures)
            await store.txn(Txn(then=(Put(PROOF_KEY, encoded(result)),)))
            await announce_change(store)
        finally:
            with suppress(PrimacyError):
                await store.revoke(lease)
        if proof.is_success:
            seconds = round(proof.duration_s, 1)
            self._parts.events(Event("backup-proven", {"id": proof.backup, "seconds": seconds}))
        else:
            reason = proof.failure or proof.obstacle
            self._parts.events(Event("backup-failed", {"task": "proof", "reason": reason}))

    async def _run(self, backup: str, lease: LeaseId) -> Proof:
        """Run the proof's process, and return its result. One without an answer is an obstacle."""
        began_s = self._clock.now_s()
        with tempfile.TemporaryFile() as order, tempfile.TemporaryFile() as answer:
            pickle.dump((self._config, self._parts.node, backup), order)
            order.seek(0)
            argv = (sys.executable, "-P", "-m", PROGRAM)
            process = await asyncio.create_subprocess_exec(*argv, stdin=order, stdout=answer)
            obstacle = await self._watch(process, lease)
            answer.seek(0)
            try:
                proof = msgspec.json.decode(answer.read(), type=Proof)
            except msgspec.DecodeError:
                obstacle = obstacle or f"its process ended with code {process.returncode}"
                proof = Proof(backup=backup, node=self._parts.node, obstacle=obstacle)
        duration_s = self._clock.now_s() - began_s
        return replace(proof, finished_s=self._clock.wall_s(), duration_s=duration_s)

    async def _watch(self, process: asyncio.subprocess.Process, lease: LeaseId) -> str:
        """Wait for the process, and return the reason if it had to be stopped."""
        reason = ""
        try:
            while process.returncode is None and not (reason := await self._reason_to_stop(lease)):
                with suppress(TimeoutError):
                    async with asyncio.timeout(WATCH_EVERY_S):
                        await process.wait()
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
            scratch = self._config.state_dir(self._parts.node) / SCRATCH
            await in_thread(shutil.rmtree, scratch, ignore_errors=True)
        return reason

    async def _reason_to_stop(self, lease: LeaseId) -> str:
        """Renew the lease, and return why the proof must stop, or an empty string.

        A proof must never cost the node its disk, or a primary its processor.
        """
        directory = self._config.state_dir(self._parts.node)
        if free_bytes(directory) >> 20 < self._config.backup.min_free_mb:
            return f"the free space in {directory} is below backup.min_free_mb"
        with suppress(PrimacyError):
            await self._store.renew(lease)
            status = (await base_job.node_statuses(self._store)).get(self._parts.node)
            if status is not None and not status.is_read_only:
                return "the node became the primary"
            if (await self._store.range(RESTORE_KEY)).items:
                return "a restore in place began"
        return ""
