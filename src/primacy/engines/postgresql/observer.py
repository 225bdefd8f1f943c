"""Turns samples of a PostgreSQL server into the observations that the planner reads.

A `Sample` is one reading of the running server. A stopped or hung one is described from the agent's
files instead. Elections rely on two fields, which therefore err on the safe side:

- `received` must be WAL that this node can replay. For a detached standby, it is the end of the
  last complete record, and not the server's own figure. It never passes a skipped segment.
- `acknowledges` is true if the configuration, the running receiver or the intended upstream says
  so, because false is a promise that no commit relies on this node.

The health check calls only functions, on a connection of its own. The agent logs in as the
superuser or as `primacy_agent`, to `postgres` or `template1`, and as a WAL sender if
`max_connections` is exhausted. A standby that refuses all of these after its recovery has come to
rest can still be sealed, attached and promoted, because that takes only files and signals. The
heartbeat is the LSN of a logical message.

A standby that starts while a transaction with more than 64 subtransactions is open or prepared
refuses SQL until that transaction has ended. Its agent then reads its positions from the upstream's
WAL sender. It acknowledges commits as usual, but reports no heartbeat, so the routers stop sending
readers to it.

`server.lacks_sql` marks a standby that runs but refuses the agent's SQL. A standby is *detached*
when it has no upstream. `role` is what the server is configured to do, and `standby.target` the
upstream that it is meant to follow, with the failures so far.
"""

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from primacy.codes import FindingCode
from primacy.engines.api import Observation, Replication, Sending, ServerState
from primacy.engines.directory import DataDirectory, Mark
from primacy.engines.in_force import pending_setting
from primacy.engines.installations import short_version
from primacy.engines.liveness import LivenessTracker
from primacy.engines.postgresql.config_file import standby_name
from primacy.engines.postgresql.primary import Primary
from primacy.engines.postgresql.sample import Sample
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.server_log import is_about_data
from primacy.engines.postgresql.settings import node_role
from primacy.engines.postgresql.standby import Standby
from primacy.engines.postgresql.timelines import format_lsn
from primacy.engines.probe import probe_server
from primacy.engines.seals import of_a_silent_server
from primacy.errors import Unavailable
from primacy.model import Finding

SPARE_BYTES = 4 << 20
"""The disk is full when less is free than this and the next WAL segment."""
SEGMENT_BYTES_MIN = 16 << 20
ATTACH_FAILURES_SHOWN = 4
DISK_STALL_MIN_S = 3.0

NO_READS = Finding(
    "database",
    "warning",
    "it replicates, but has refused connections since its start",
    "On the primary, finish the open or prepared transactions that have more than 64"
    " subtransactions or that lock a system catalog.",
)


class Observer:
    """Observes one node, and remembers what is needed to tell progress from a stall."""

    def __init__(
        self, server: Server, primary: Primary, standby: Standby, directory: DataDirectory[Mark]
    ) -> None:
        self._primary = primary
        self._server = server
        self._standby = standby
        self._directory = directory
        self.liveness = LivenessTracker(server.clock, health_s=server.settings.health_s)
        # The identifier of the oldest waiting commit, if any, and the WAL's end when it was first
        # seen.
        self._oldest_commit: tuple[str, ...] = ()
        self._waits_at = 0
        self._users: dict[int, str] = {}
        """The role with which each WAL sender was first seen. It may be renamed or dropped."""
        # The flushed LSN, and when it last moved or had nothing to wait for.
        self._flushed = 0
        self._flushed_at_s = server.clock.now_s()

    async def observe(self) -> Observation:
        """Describe the server, with findings about a failed start or a hang."""
        server = self._server
        # It was shut down for a switchover or an upgrade, so the end of its WAL is final.
        if server.has_handed_over:
            seen = self.from_files(ServerState.STOPPED, "the server has handed over")
            end = max(seen.received, server.wal.position(server.wal_end))
            return replace(seen, received=end, applied=end, has_handed_over=True)
        seen = await probe_server(
            self._directory.state(),
            server.process,
            observe=self._from_server,
            silent=self.from_files,
            watching=self.liveness,
            is_starting=lambda: server.is_starting,
        )
        full_bytes = max(server.wal.segment_bytes, SEGMENT_BYTES_MIN) + SPARE_BYTES
        findings = (*seen.findings, *server.notices.current())
        if server.start_error:
            remedy = "Remove the cause. After a change of settings, apply the previous file."
            if re.search(r'directory "/.*" does not exist', server.start_error):
                remedy = "A tablespace needs that directory. Create it for the server's user."
            findings += (
                Finding(
                    "database",
                    "critical",
                    server.start_error,
                    remedy,
                    is_problem=True,
                    code=FindingCode.START_FAILED,
                ),
            )
        elif seen.state is ServerState.HUNG and not seen.findings:
            remedy = "If this lasts, the server is restarted or replaced."
            findings += (Finding("database", "warning", seen.detail, remedy),)
        error = server.start_error or server.process.exit_error()
        is_outside_data = bool(error) and not is_about_data(error)
        return replace(
            seen,
            is_disk_full=self._directory.is_full(full_bytes=full_bytes),
            is_copy_useless=is_outside_data and seen.state is ServerState.STOPPED,
            findings=findings,
        )

    def from_files(self, state: ServerState, reason: str) -> Observation:
        """Describe the node from the agent's saved state, without asking the server."""
        mark = self._directory.mark()
        notes = self._server.seals.notes
        seen = of_a_silent_server(
            notes,
            state,
            reason,
            incarnation=mark.incarnation if mark else None,
            has_old_data=self._directory.has_old_data,
        )
        may_acknowledge = self._server.process.is_alive() and self._server.role.acknowledges
        replication = Replication(acknowledges=may_acknowledge)
        return replace(seen, starts=notes.starts, replication=replication)

    async def _from_server(self) -> Observation:
        server = self._server
        while True:  # An LSN must be read together with the history that it belongs to.
            history = server.wal.history()
            sample = await server.sample(server.settings.health_s)
            if history == server.wal.history():
                break
        self._check_disk(sample)
        applied = sample.replayed if sample.in_recovery else sample.flushed
        # While a standby is detached or being promoted, `flushed` may lie within a record, so only
        # `wal_end`, the end of the last complete record, counts.
        is_still = sample.in_recovery and (server.is_detached or sample.role.is_primary)
        received = max(applied, server.wal_end, 0 if is_still else sample.flushed)
        if sample.in_recovery and not sample.role.is_primary:
            # A hole is the start of a timeline whose first segment this standby lacks.
            received = min(received, server.wal.hole(history, applied) or received)
        # A standby that has replayed past the LSN of the primary's last heartbeat has the newest.
        heartbeat = applied if sample.in_recovery else max(self._primary.heartbeat, server.wal_end)
        if server.lacks_sql:
            heartbeat = 0  # No client could read it, so the routers must not send any here.
        return replace(
            self.from_files(ServerState.RUNNING, ""),
            is_read_only=not sample.role.is_open and (sample.in_recovery or sample.role.is_primary),
            received=history.position(received),
            applied=history.position(applied),
            position_text=f"{format_lsn(applied)} (timeline {history.timeline_at(applied)})",
            replication=self._replication(sample),
            sending=self._sending(sample),
            occupancy=server.occupancy,
            settings_error=server.settings_error,
            warnings=tuple(
                f"{name} is {value}, as in its data. To choose a value, add it to the configuration"
                for name, value in sample.role.minimums.items()
                if name not in sample.role.owned_limits
            ),
            findings=(*self._of_standby(sample), *map(pending_setting, server.pending_settings)),
            version=short_version(sample.version),
            heartbeat=heartbeat,
            heartbeat_age_s=self.liveness.heartbeat_age_s(heartbeat),
        )

    def _of_standby(self, sample: Sample) -> Iterator[Finding]:
        """Yield the findings about a standby that does not replay, serve reads or stream."""
        target = self._standby.target
        remedy = "Remove the cause. It is tried again."
        if sample.startup.wait == "RecoveryPause":  # A paused standby does not reconnect either.
            remedy = f"On {self._server.settings.node}, run: SELECT pg_wal_replay_resume()"
            yield Finding(
                "database",
                "warning",
                "its replay is paused",
                remedy,
                is_problem=True,
                code=FindingCode.NOT_APPLYING,
            )
        if self._server.lacks_sql and sample.is_streaming and not self._server.is_locked_out:
            yield NO_READS
        if target is None or sample.is_streaming:
            return
        if target.obstacle and target.failures >= ATTACH_FAILURES_SHOWN:
            message = f"cannot stream from {target.upstream}: {target.obstacle}"
            if target.lacks_receiver:
                remedy = "Its agent restarts it. If this lasts, reinstall PostgreSQL on its host."
            yield Finding("database", "warning", message, remedy, code=FindingCode.CANNOT_STREAM)
        if target.is_purged:
            remedy = "If this recurs, raise max_slot_wal_keep_size or enlarge the disks."
            yield Finding("database", "warning", "it needs WAL that is no longer kept", remedy)

    def _check_disk(self, sample: Sample) -> None:
        """Raise `Unavailable` if a write of the WAL has been waiting for too long.

        A server whose disk hangs still answers queries.
        """
        now_s = self._server.clock.now_s()
        if not sample.is_syncing or sample.flushed != self._flushed:
            self._flushed = sample.flushed
            self._flushed_at_s = now_s
        if now_s - self._flushed_at_s > max(self._server.settings.health_s, DISK_STALL_MIN_S):
            raise Unavailable(
                "its disk does not complete writes to the WAL", hint="Check the disk."
            )

    def _replication(self, sample: Sample) -> Replication:
        """Describe the standby's connection to its upstream."""
        target, receiver = self._standby.target, sample.receiver
        seen = Replication(
            is_applying=sample.in_recovery and sample.startup.wait != "RecoveryPause",
            acknowledges=sample.role.acknowledges or sample.is_acknowledging,
            delay_s=sample.delay_s,
        )
        if target is None:
            return seen
        # A standby that is held back reconnects only after it has replayed the WAL that it has.
        is_accepted = sample.role.upstream is not None or self._server.may_await_tail
        is_deferred = is_accepted and self._standby.is_held_back(sample)
        return replace(
            seen,
            upstream=target.upstream,
            is_receiving=sample.is_streaming or self._standby.is_reconnecting or is_deferred,
            acknowledges=seen.acknowledges or target.acknowledges,
            lag_bytes=max(0, receiver.upstream_end - sample.flushed) if receiver else None,
            error=target.error,
            is_diverged=target.is_diverged,
            is_purged=target.is_purged,
        )

    def _sending(self, sample: Sample) -> Sending:
        """Describe the connected standbys and the commits that wait for them.

        A WAL sender belongs to a node by its login role, and acknowledges if it has the application
        name of a node in this epoch.
        """
        role, others = sample.role, self._server.settings.others
        nodes = {node_role(node): node for node in others}
        names = {standby_name(node, role.epoch) for node in others}
        self._users = {each.pid: self._users.get(each.pid, each.user) for each in sample.senders}
        connections = Counter(nodes[user] for user in self._users.values() if user in nodes)
        acknowledging = [
            self._users[each.pid] for each in sample.senders if each.name.lower() in names
        ]
        if sample.waiting[:1] != self._oldest_commit:
            # The server does not report a waiting commit's LSN. The end of the WAL at the time
            # when the commit was first seen shows progress just as well.
            self._oldest_commit = sample.waiting[:1]
            self._waits_at = sample.flushed
        return Sending(
            acks=role.acks,
            ack_on=role.ack_on,
            repeats_acks=True,
            receivers=frozenset(connections),
            connections=connections,
            unknown_replicas=frozenset(acknowledging).difference(nodes),
            acknowledging_count=len(acknowledging),
            excluded=role.excluded,
            waiting_commits=len(sample.waiting),
            waits_at=self._waits_at if sample.waiting else 0,
        )
