"""Describes everything that primacy does by itself, for docs/reference/interventions.md.

The table only describes. The functions that it names decide, and its figures are their constants.

A *pause* is the operator's `primacy pause`. *Back-off* begins after too many failovers in a short
time, and *futile copies* are clones after which the replica did not stay healthy.
"""

from dataclasses import dataclass

from primacy.cluster import backoff, progress
from primacy.cluster.planner import (
    plan_primary,
    plan_rejoin,
    plan_replica,
    plan_step_down,
    plan_sync_set,
)
from primacy.cluster.policy import Policy
from primacy.cluster.view import HOPELESS_SALVAGES
from primacy.codes import ReasonCode
from primacy.daemon.agent_tasks import (
    failed_start,
    job_resumer,
    router_supervisor,
    service_supervisor,
)
from primacy.engines.mariadb import relay_watch, stalled_receiver, upkeep
from primacy.engines.mariadb.settings import Timing
from primacy.engines.postgresql import failover_slots, maintenance
from primacy.engines.postgresql.upgrade import upgrader
from primacy.node.policy import WAN_POLICY
from primacy.operations.verify import schedule
from primacy.runtime import hangs
from primacy.sharding.transactions import resolver

PAUSE = "A pause"
PAUSE_OR_BACK_OFF = "A pause or back-off"
_DEFAULT = Policy(data_nodes=())
_TWO_LEASES = "Two leases, and at least 5 s"
"""The delay that several of the rules for stepping down share."""
_PLAN = "cluster.planner.plan"
_STEP_DOWN = "cluster.planner.plan_step_down"
_REPLICA = "cluster.planner.plan_replica"
_REJOIN = "cluster.planner.plan_rejoin"
_SYNC_SET = "cluster.planner.plan_sync_set"


@dataclass(frozen=True, slots=True)
class Row:
    name: str
    """A `ReasonCode`, or else the event or the action that the log shows."""
    evidence: str
    decided_by: str
    """The deciding functions as `MODULE:FUNCTION`, separated by spaces."""
    delay: str = "None"
    effect: str = ""
    """Empty if the section's introduction says it."""
    suspended_by: str = "Nothing"
    is_sent: bool = False
    """Whether each occurrence causes a notification."""


@dataclass(frozen=True, slots=True)
class Section:
    title: str
    introduction: str
    rows: tuple[Row, ...]


SECTIONS = (
    Section(
        "A primary steps down",
        "The node stops renewing its lease and kills its database, and an election follows. Where"
        " a row requires that other nodes can take over, replication must be synchronous, and they"
        " must be able to elect a successor and to acknowledge its writes. Otherwise the primary"
        " stays, and `status` shows the evidence.",
        (
            Row(
                ReasonCode.DATABASE_EXITED,
                "The database has exited, or its guard has killed it.",
                f"{_STEP_DOWN}:why_not_to_start",
                is_sent=True,
            ),
            Row(
                ReasonCode.PRIMARY_HUNG,
                "The database does not answer, or reports that a sync of its log hangs.",
                f"{_STEP_DOWN}:lasting_hang",
                delay=f"A third of the lease, or {_DEFAULT.overloaded_for_s:g} s if it is short of"
                " processor time",
                suspended_by=PAUSE,
                is_sent=True,
            ),
            Row(
                ReasonCode.DISK_FULL,
                "The disk has no blocks, inodes or quota left. Other nodes can take over, or this"
                " one has not enabled writes yet.",
                f"{_STEP_DOWN}:_disk_full {_STEP_DOWN}:why_not_to_open",
                suspended_by="A pause, once writes are enabled",
                is_sent=True,
            ),
            Row(
                ReasonCode.DISK_FAILED,
                "Two test writes in a row fail because of an I/O error or a read-only file"
                " system. Other nodes can take over.",
                f"{_STEP_DOWN}:write_failure",
                suspended_by=PAUSE_OR_BACK_OFF,
                is_sent=True,
            ),
            Row(
                ReasonCode.DISK_STALLED,
                "Neither a test write nor a heartbeat completes. Other nodes can take over.",
                f"{_STEP_DOWN}:write_failure",
                delay=_TWO_LEASES,
                suspended_by=PAUSE_OR_BACK_OFF,
                is_sent=True,
            ),
            Row(
                ReasonCode.WRITES_FAIL,
                "Every heartbeat fails with a disk error, or for lack of file descriptors. Other"
                " nodes can take over.",
                f"{_STEP_DOWN}:write_failure",
                delay=_TWO_LEASES,
                suspended_by=PAUSE_OR_BACK_OFF,
                is_sent=True,
            ),
            Row(
                ReasonCode.LOG_NOT_RECEIVED,
                "Commits wait, and the connected replicas receive none of the log. Other nodes"
                " can take over.",
                f"{_STEP_DOWN}:_unreachable",
                delay=_TWO_LEASES,
                suspended_by=PAUSE_OR_BACK_OFF,
                is_sent=True,
            ),
            Row(
                ReasonCode.REPLICAS_CANNOT_CONNECT,
                "Commits wait, and no healthy replica can connect. Other nodes can take over.",
                f"{_STEP_DOWN}:_unreachable",
                delay=_TWO_LEASES,
                suspended_by=PAUSE_OR_BACK_OFF,
                is_sent=True,
            ),
            Row(
                ReasonCode.ACKNOWLEDGEMENT_LOST,
                "On MariaDB or MySQL, commits wait although enough replicas have received them.",
                f"{_STEP_DOWN}:_lost_acknowledgement",
                delay="Half the lease, and at least 1 s",
                suspended_by=PAUSE,
                is_sent=True,
            ),
            Row(
                ReasonCode.CLONE_DEADLOCK,
                "On MariaDB or MySQL, commits wait for a replica whose clone waits for those"
                " commits.",
                f"{_STEP_DOWN}:_clone_deadlock",
                delay="1 s if all replicas have stopped and the policy is `block`. Otherwise two"
                " leases, and at least 5 s",
                suspended_by=PAUSE,
                is_sent=True,
            ),
            Row(
                ReasonCode.DATA_GONE,
                "The primary's data directory is missing or has been replaced.",
                f"{_PLAN}:_end_without_data",
                is_sent=True,
            ),
            Row(
                ReasonCode.LEASE_ENDED,
                "The store no longer has the primary record.",
                f"{_PLAN}:_without_record",
                is_sent=True,
            ),
            Row(
                ReasonCode.DEADLINE_CLOSED,
                "The guard has ended the epoch, but the database still runs.",
                "cluster.planner.plan_opening:plan_prerequisites",
                is_sent=True,
            ),
            Row(
                ReasonCode.SUPERSEDED,
                "Another node is primary, and this one accepts writes, has commits waiting or"
                " does not answer.",
                f"{_REPLICA}:_end_old_epoch",
                is_sent=True,
            ),
            Row(
                ReasonCode.HANDOVER_INCOMPLETE,
                "The database was shut down for a switchover, and the target did not take over.",
                f"{_STEP_DOWN}:why_not_to_start",
                delay=f"{_DEFAULT.handover_timeout_s:g} s, or {WAN_POLICY.handover_timeout_s:g} s"
                " with the profile `wan`",
                is_sent=True,
            ),
            Row(
                ReasonCode.START_TOO_SLOW,
                "The server of an elected node is still down, and enough others run for an"
                " election.",
                f"{_STEP_DOWN}:why_not_to_start",
                delay=f"{_DEFAULT.hung_kill_after_s:g} s for each election since writes were last"
                " enabled",
                suspended_by=PAUSE,
                is_sent=True,
            ),
            Row(
                ReasonCode.START_FAILED,
                "The server of an elected node fails to start, and another node is up.",
                f"{_STEP_DOWN}:why_not_to_start",
                delay=f"{plan_step_down.STARTS_PER_CLAIM} attempts for each election since writes"
                " were last enabled",
                suspended_by=PAUSE,
                is_sent=True,
            ),
            Row(
                ReasonCode.APPLIER_STOPPED,
                "An elected node cannot apply the log that it has received.",
                f"{_STEP_DOWN}:why_not_to_open",
                delay=f"{plan_step_down.BROKEN_AFTER_S:g} s",
                is_sent=True,
            ),
        ),
    ),
    Section(
        "An epoch ends without a step-down",
        "The guard kills the database before the lease can expire, and an election follows. A"
        " pause or back-off delays only that election.",
        (
            Row(
                ReasonCode.LEASE_LOST,
                "The store has not confirmed a renewal, or has ended the lease.",
                "cluster.primary_lease:_note_loss",
                delay="One lease",
                is_sent=True,
            ),
            Row(
                ReasonCode.GUARD_SILENT,
                "The guard has exited or does not confirm a deadline, so the agent stops renewing."
                " If the database stops answering meanwhile, the primary steps down earlier.",
                f"cluster.primary_lease:_note_loss {_STEP_DOWN}:lasting_hang",
                delay="Half the lease, and then the rest of the lease",
                is_sent=True,
            ),
            Row(
                ReasonCode.AGENT_STOPPED,
                "The agent has exited because its member of the store met an I/O error, or"
                " because it ran out of file descriptors.",
                "cluster.causes:_of_stopped_agent",
                delay="One lease",
                is_sent=True,
            ),
            Row(
                ReasonCode.PRIMARY_VANISHED,
                "The lease has expired, and the primary has reported nothing. Its agent or host"
                " was down, frozen or unreachable.",
                "cluster.causes:cause_of",
                delay="One lease",
                is_sent=True,
            ),
            Row(
                ReasonCode.SWITCHOVER_BEGUN,
                "The target of a switchover took over, but failed before it enabled writes.",
                "cluster.causes:__call__",
                is_sent=True,
            ),
        ),
    ),
    Section(
        "A primary hands over",
        "The primary requests a switchover, as an operator would.",
        (
            Row(
                ReasonCode.PRIMARY_DATA_WRONG,
                "Its data is marked as damaged, older or outvoted, and an intact replica is ready."
                " A new primary begins the switchover before it enables writes.",
                "cluster.planner.plan_primary:_ask_to_hand_over",
                delay=f"{plan_primary.HAND_OVER_AGAIN_S:g} s between attempts",
                suspended_by=PAUSE,
                is_sent=True,
            ),
            Row(
                ReasonCode.PREFERRED_SITE,
                "`cluster.return_to_preferred` is set, and a replica in the preferred site is"
                " ready.",
                "cluster.planner.plan_primary:_return_to_preferred",
                delay=f"{_DEFAULT.return_calm_s:g} s after the last switchover or change of the"
                " sync set",
                suspended_by=PAUSE,
            ),
        ),
    ),
    Section(
        "A database is restarted",
        "The server is stopped, and then started as a replica. A replica's server that has exited"
        " by itself is started again at once.",
        (
            Row(
                ReasonCode.REPLICA_HUNG,
                "A replica's database or its guard does not answer. Or, on MariaDB or MySQL, its"
                " acknowledgement relay was stopped by a signal or has left"
                f" {relay_watch.SILENT_LOGINS_MAX} logins in a row unanswered.",
                f"{_REPLICA}:_next_step",
                delay=f"{_DEFAULT.hung_kill_after_s:g} s",
                is_sent=True,
            ),
            Row(
                ReasonCode.UNGUARDED_WRITES,
                "A restarted agent finds that its database accepts writes without a deadline.",
                "cluster.planner.plan_opening:_without_lease",
            ),
            Row(
                ReasonCode.REPLICA_WRITABLE,
                "The database accepts writes although another node is primary.",
                f"{_REPLICA}:_end_old_epoch",
            ),
            Row(
                ReasonCode.MISMATCH_UNEXAMINED,
                "A record does not match the replica's rows, and may be one that a later epoch"
                " lacks. The log is read while the server is down.",
                f"{_REPLICA}:_while_disputed",
                suspended_by=PAUSE,
            ),
            Row(
                ReasonCode.LOWER_LIMITS,
                "A PostgreSQL standby has paused its replay, because the primary has raised a"
                " limit such as `max_connections`.",
                "engines.postgresql.maintenance:_restart_for_limits",
            ),
            Row(
                ReasonCode.OUTDATED_SLOTS,
                "A PostgreSQL standby that has become cascading or delayed still has copies of"
                " logical slots.",
                "engines.postgresql.failover_slots:discard_stale_copies",
                delay=f"{failover_slots.STALE_AFTER_S:g} s",
            ),
            Row(
                ReasonCode.RECEIVER_MISSING,
                "A PostgreSQL standby cannot load its WAL receiver.",
                "engines.postgresql.upgrade.upgrader:restart_for_receiver",
                delay="None if its programs were replaced. Otherwise"
                f" {upgrader.RECEIVER_FAILURES_MIN} attempts, and at most once in"
                f" {upgrader.RESTART_AGAIN_AFTER_S:g} s",
            ),
            Row(
                "action-failed",
                "A PostgreSQL standby has skipped the start of a timeline, or has WAL beyond a"
                " fork or a torn record. If that is found between actions, the event is"
                " `postgresql-upkeep-failed`.",
                "engines.postgresql.standby:_restart",
            ),
            Row(
                "log-corrected",
                "A MariaDB replica's binary log does not match its data after an interrupted"
                " schema change.",
                "engines.mariadb.lifecycle:correct_log",
            ),
            Row(
                "database-exited",
                "The acknowledgement relay of a MariaDB or MySQL server has exited, so the guard"
                " kills the server.",
                "engines.guard.__main__:_judge",
            ),
            Row(
                "database-exited",
                "A MariaDB or MySQL server or its agent cannot sync the relay log. It is killed.",
                "engines.mariadb.binlog.files:_stop",
            ),
            Row(
                "database-exited",
                "A MariaDB or MySQL primary begins a shutdown that its agent did not ask for. It is"
                " killed, because it could confirm commits that no replica has.",
                "engines.guard.__main__:_set_trap",
            ),
            Row(
                "update-started",
                "A minor update is installed, `cluster.minor_updates` is `automatic`, and all"
                " nodes are healthy. Replicas go first, one at a time, and the primary hands over"
                " before its turn.",
                "operations.upgrade.update_plan:next_step",
                delay="Until the files have stopped changing and other jobs have ended",
                suspended_by=PAUSE,
            ),
        ),
    ),
    Section(
        "A node's data is replaced",
        "The node is cloned from another, once the primary has begun its epoch. Its old data is"
        " set aside until the new copy replicates.",
        (
            Row(
                ReasonCode.NO_DATA,
                "The node is new, or its data directory is empty.",
                f"{_REPLICA}:_next_step {_REJOIN}:plan_rejoin",
                suspended_by=PAUSE,
            ),
            Row(
                ReasonCode.COPY_REQUESTED,
                "An operator has run `primacy reinit`.",
                f"{_REJOIN}:REQUESTED",
                delay="Until the node has left the sync set, unless the primary cannot do without"
                " a copy",
                suspended_by=PAUSE,
            ),
            Row(
                ReasonCode.DATA_DISCARDED,
                "A restore in place or an upgrade has begun a new history.",
                "cluster.planner.plan_restore:_stop_server"
                " cluster.planner.plan_restore:_replace_data",
                effect="The server is stopped first, and a primary steps down.",
                suspended_by="A pause, except for the stop",
            ),
            Row(
                ReasonCode.DATA_TOO_OLD,
                "The node returns from before the oldest epoch that the cluster remembers.",
                "cluster.retention:BEFORE_HORIZON",
                effect="Its old data is kept until an operator dismisses it.",
                suspended_by=PAUSE,
                is_sent=True,
            ),
            Row(
                ReasonCode.DIVERGED,
                "The node has transactions that the primary lacks.",
                f"{_REPLICA}:_run_as_replica {_REJOIN}:plan_diverged",
                effect="The server is stopped, and they are saved. They are then truncated or"
                " rewound, and the node is cloned only if that is impossible.",
                suspended_by=PAUSE,
            ),
            Row(
                ReasonCode.ERRANT_TRANSACTIONS,
                "Someone has written directly on a replica.",
                f"{_REJOIN}:plan_errant",
                delay=f"None for the stop, and {plan_rejoin.CUT_NAMED_AFTER_TTLS:g} leases for the"
                " clone",
                effect="The server is stopped, and they are saved. The node is cloned if the sync"
                " set still needs it, and is otherwise treated as diverged. Only that clone"
                " is sent.",
                suspended_by=PAUSE,
                is_sent=True,
            ),
            Row(
                ReasonCode.REPLICATION_BROKEN,
                "Replication has stopped with an error that a copy can cure, such as log that is"
                " no longer kept.",
                f"{_REJOIN}:plan_repair_by_copy",
                delay=f"{plan_replica.ERROR_CONFIRMED_AFTER_S:g} s, and"
                f" {plan_rejoin.CUT_NAMED_AFTER_TTLS:g} leases more if a new primary has no"
                " sync set yet and can form one from other replicas",
                suspended_by="A pause, or futile copies",
                is_sent=True,
            ),
            Row(
                ReasonCode.RELAY_LOG_UNUSABLE,
                "Transactions that exist only in the relay log cannot be applied.",
                f"{_REPLICA}:_salvage {_STEP_DOWN}:why_not_to_open",
                delay=f"{HOPELESS_SALVAGES} attempts",
                effect="An elected node steps down first.",
                suspended_by="A pause, except for the step-down",
                is_sent=True,
            ),
            Row(
                ReasonCode.REPLICA_CANNOT_START,
                f"The server fails to start, or exits within {progress.EARLY_EXIT_S:g} s of each"
                " start. The error does not point to a cause outside the data, and the node has"
                " left the sync set or the primary cannot do without a copy.",
                f"{_REJOIN}:plan_rejoin",
                delay=f"{plan_rejoin.HOPELESS_STARTS} failed starts, or"
                f" {plan_rejoin.HOPELESS_EXITS} exits",
                suspended_by="A pause, or futile copies",
                is_sent=True,
            ),
            Row(
                ReasonCode.DATA_TORN,
                "The data no longer matches the log position, as after an interrupted rewind, a"
                " reset of the binary log or a replication filter.",
                f"{_REJOIN}:TORN",
                suspended_by=PAUSE,
                is_sent=True,
            ),
            Row(
                ReasonCode.DATA_WRONG,
                "The data has failed the node's own check, is an older copy, has been outvoted,"
                " or has got another result from a schema change. An intact copy exists.",
                f"{_REJOIN}:plan_replacement",
                delay="Until the node has left the sync set, if it still works",
                effect="The old files are kept until you dismiss them.",
                suspended_by="A pause, or futile copies",
                is_sent=True,
            ),
        ),
    ),
    Section(
        "Replication is adjusted",
        "The log shows most of these as the action of a `decided` event.",
        (
            Row(
                "Claim",
                "There is no primary, and this node has every acknowledged write.",
                "cluster.planner.plan_vacant:plan_vacant",
                delay="None. A former primary defers to the others for one lease, and a possible"
                " loss waits for `durability.wait_s`",
                effect="The node is elected.",
                suspended_by=PAUSE_OR_BACK_OFF,
                is_sent=True,
            ),
            Row(
                "Mark",
                "A member of the sync set has an error, does not replicate or has stopped"
                " reporting, and the others can acknowledge without it.",
                f"{_SYNC_SET}:_must_leave",
                delay=f"None after an error. {_DEFAULT.member_out_after_s:g} s if it does not"
                f" replicate, or {WAN_POLICY.member_out_after_s:g} s with the profile `wan`",
                effect="It leaves the sync set, and joins again once it has caught up.",
            ),
            Row(
                "Mark",
                "`durability.on_timeout` is `degrade`, and commits wait or a replica that they need"
                " is to be stopped on request.",
                f"{_SYNC_SET}:_degraded_goal",
                delay="`durability.timeout_s`, or none for a request",
                effect="Writes wait for the replicas that remain, or for none, until others have"
                " caught up.",
            ),
            Row(
                "unexpected-acknowledger",
                "A client outside the sync set acknowledges writes.",
                f"{_SYNC_SET}:_cut_unexpected",
                delay=f"{plan_sync_set.UNEXPECTED_AFTER_S:g} to"
                f" {plan_sync_set.UNEXPECTED_STRICTLY_AFTER_S:g} s",
                effect="It is disconnected and blocked.",
            ),
            Row(
                "Overrule",
                "A record does not match a replica's rows, and the data of its author has been"
                " found wrong.",
                "cluster.planner.plan_damage:_settle_mismatch",
                effect="The replica applies the record anyway.",
            ),
            Row(
                "receiver-cut",
                "A MariaDB or MySQL receiver is blocked while it sends an acknowledgement.",
                "engines.mariadb.stalled_receiver:wake",
                delay=f"{stalled_receiver.TIMEOUT_S:g} s",
                effect="Its connection is closed.",
            ),
            Row(
                "relay-bypassed",
                "When a MariaDB or MySQL replica attaches to an upstream, it can log in directly"
                " but not through its acknowledgement relay.",
                "engines.mariadb.relay_watch:report_bypass",
                effect="It connects directly. MySQL then syncs every event, and MariaDB does not"
                " acknowledge. It returns to the relay once a login through it works and its"
                " applier keeps up.",
            ),
            Row(
                "direct-client-ended",
                "A client on another host is connected to a MariaDB or MySQL primary's own port,"
                " and `router.direct_clients` does not list it.",
                "engines.mariadb.upkeep:_end_direct_clients",
                effect="The client is disconnected.",
            ),
            Row(
                "blocking-clients-ended",
                "A client's lock on a MariaDB or MySQL replica holds up a change of primary.",
                "engines.mariadb.upkeep:_is_stalled",
                delay=f"{Timing().lock_wait_s:g} s without progress",
                effect="The clients are disconnected.",
            ),
            Row(
                "xa-wait-ended",
                "A MariaDB or MySQL replica waits for the lock of a prepared XA transaction whose"
                " end comes later in the log.",
                "engines.mariadb.blockers:end_wait_for_prepared",
                delay=f"{upkeep.XA_WAIT_S:g} s without progress",
                effect="The applier is stopped, and the replica is then copied.",
            ),
            Row(
                ReasonCode.ACTION_FAILED,
                "An action of the agent has failed.",
                "cluster.agent:_with_backoff",
                delay=f"From {backoff.RETRY_AFTER_S:g} s, doubling up to"
                f" {backoff.RETRY_AFTER_MAX_S:g} s. Long copies that keep failing wait up to"
                " an hour",
                effect="It is repeated while it is needed.",
            ),
        ),
    ),
    Section(
        "A process is restarted",
        "The database keeps running.",
        (
            Row(
                "process-hung",
                "A router or a side process [does not answer](operations.md#hung-processes).",
                "daemon.watchdog:until_exit",
                delay=f"{hangs.STOPPED_CHECKS} to {service_supervisor.BACKGROUND.cpu_s:g} s",
                is_sent=True,
            ),
            Row(
                "router-exited",
                "The router has exited.",
                "daemon.agent_tasks.router_supervisor:run",
                delay=f"{router_supervisor.RESTART_DELAY_S:g} s",
            ),
            Row(
                "router-outdated",
                "The router runs with other settings than its agent.",
                "daemon.agent_tasks.router_supervisor:_running",
            ),
            Row(
                "service-exited",
                "A side process has exited.",
                "daemon.agent_tasks.service_supervisor:_keep_running",
                delay=f"From {service_supervisor.RESTART_MIN_S:g} s, doubling up to"
                f" {service_supervisor.RESTART_MAX_S:g} s",
            ),
            Row(
                "gateway-worker-ended",
                "A worker of the PostgreSQL gateway has exited, or was killed because it hung.",
                "gateway.postgresql.server:serve",
                delay="For a hang, the limits of the libSQL API",
            ),
            Row(
                "settings-reloaded",
                "The server cannot start, and its settings in the configuration file have"
                " changed. The agent restarts itself.",
                "daemon.agent_tasks.failed_start:restart_for_new_settings",
                delay=f"Up to {failed_start.CHECK_EVERY_S:g} s",
            ),
        ),
    ),
    Section(
        "The store changes its leader",
        "These rules apply to the embedded Raft store, and the"
        " [protocol](../contributors/protocols/raft.md) has the details. The primary stays.",
        (
            Row(
                "store-leader",
                "A follower hears nothing from the leader, or the leader nothing from a majority.",
                "consensus.raft.election:pre_campaign consensus.raft.node:_check_quorum",
                delay="A fifth to a third of the lease",
            ),
            Row(
                "store-leader",
                "The leader's disk hangs, and those of a majority work.",
                "consensus.raft.hung_disk:should_leave",
                delay="About half the lease",
            ),
            Row(
                "store-leader",
                "The leader's disk is slow, and those of a majority are fast.",
                "consensus.raft.election:leave_if_disk_lags",
                delay="Two slow syncs in a row",
            ),
            Row(
                "store-leader",
                "The leader's links to a majority lose packets, and the leader is not on the"
                " primary's node.",
                "consensus.raft.election:on_lossy_links",
                delay="Up to a third of the lease",
            ),
            Row(
                "store-leader",
                "A voter cannot reach the leader, but reaches a follower that can.",
                "consensus.raft.bridging:should_accept",
                delay="A fifth of the lease",
            ),
        ),
    ),
    Section(
        "Upkeep",
        "The [events](events.md) list further small repairs of each engine.",
        (
            Row(
                "setting-repaired",
                "A variable of MariaDB or MySQL on which the guarantees depend was changed at run"
                " time.",
                "engines.mariadb.drift:repair_drift",
                delay="Until the next periodic check",
                effect="It is reset. primacy's accounts and tables are restored likewise.",
            ),
            Row(
                "postgresql-notice",
                "`ALTER SYSTEM` has changed a setting that primacy manages.",
                "engines.postgresql.maintenance:_reconcile_files",
                delay="Until the next periodic check",
                effect="It is undone. primacy's roles and heartbeat table are restored likewise.",
            ),
            Row(
                "",
                "A PostgreSQL slot that primacy made is no longer needed on this node, and stands"
                " still.",
                "engines.postgresql.maintenance:_tidy_slots",
                delay=f"{maintenance.UNUSED_SLOT_S:g} s",
                effect="It is dropped.",
            ),
            Row(
                "backup-taken",
                "The newest base backup is too old or in doubt, the archive has a gap, or a restore"
                " may get another result from a schema change.",
                "operations.backup.upkeep:schedule",
                delay="`backup.every_s`, 10 s to an hour after a schema change, and otherwise none",
                effect="A base backup is taken.",
            ),
            Row(
                "backup-proven",
                "A proof is due, and a replica is up to date.",
                "operations.backup.prover:prove_if_due",
                delay="`backup.prove_every_s`",
                effect="The replica restores a backup and checks the result.",
            ),
            Row(
                "",
                "A backup or a part of the log is past its retention.",
                "operations.backup.upkeep:_prune",
                delay="The configured retention",
                effect="It is deleted from the archive.",
            ),
            Row(
                "",
                "A job that continues by itself has lost its process.",
                "daemon.agent_tasks.job_resumer:resume_jobs",
                delay=f"Two checks, {job_resumer.CHECK_EVERY_S:g} s apart",
                effect="An agent resumes it.",
            ),
            Row(
                "backup-hold-released",
                "The archive is behind, and the disk is nearly full.",
                "daemon.backup_service:hold_log",
                effect="Log that is not archived may be purged, which leaves a gap.",
            ),
            Row(
                "copies-compared",
                "`verify.every_s` has passed, or a node has a new copy.",
                "operations.verify.schedule:is_due",
                delay=f"`verify.every_s`, or {schedule.CLONE_AFTER_S:g} s after a clone",
                effect="The copies are compared, and one that is outvoted is marked as wrong.",
            ),
            Row(
                "table-repaired",
                "On MariaDB or MySQL, a schema change has given a replica other rows.",
                "verification.statements.repair:repair",
                effect="The table is locked, and the primary's rows are sent through the log.",
            ),
            Row(
                "shard-transaction-resolved",
                "A transaction across shards is still in doubt.",
                "sharding.transactions.resolver:resolve",
                delay=f"{resolver.GRACE_S:g} s",
                effect="It is committed if that was decided, and otherwise rolled back.",
            ),
            Row(
                "upgrade-incomplete",
                "The cluster has not reached the feature level of release 0.8.0.",
                "daemon.agent_tasks.feature_sync:sync_feature_level",
                effect="The node serves nothing until all nodes have started with this release.",
            ),
            Row(
                "feature-level",
                "All nodes support a higher feature level.",
                "daemon.agent_tasks.feature_sync:sync_feature_level",
                effect="The cluster moves to that level, which rules out a return to the previous"
                " release.",
            ),
        ),
    ),
)
