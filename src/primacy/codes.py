"""The stable codes by which programs recognise a reason or a finding. Sentences are for people.

Records hold a code as a plain string, so that a node can read one that a later release has added.
A released code never changes its meaning. `interventions.py` describes each `ReasonCode`.
"""

from enum import StrEnum
from typing import NamedTuple


class ReasonCode(StrEnum):
    """Why an epoch ended, or why a node stopped its server, replaced its data or handed over."""

    # A primary steps down.
    DATABASE_EXITED = "database-exited"
    PRIMARY_HUNG = "primary-hung"
    DISK_FULL = "disk-full"
    DISK_FAILED = "disk-failed"
    DISK_STALLED = "disk-stalled"
    WRITES_FAIL = "writes-fail"
    LOG_NOT_RECEIVED = "log-not-received"
    REPLICAS_CANNOT_CONNECT = "replicas-cannot-connect"
    ACKNOWLEDGEMENT_LOST = "acknowledgement-lost"
    CLONE_DEADLOCK = "clone-deadlock"
    DATA_GONE = "data-gone"
    LEASE_ENDED = "lease-ended"
    DEADLINE_CLOSED = "deadline-closed"
    SUPERSEDED = "superseded"
    HANDOVER_INCOMPLETE = "handover-incomplete"
    START_TOO_SLOW = "start-too-slow"
    START_FAILED = "start-failed"
    APPLIER_STOPPED = "applier-stopped"

    # An epoch ends without a decision of its primary.
    LEASE_LOST = "lease-lost"
    GUARD_SILENT = "guard-silent"
    AGENT_STOPPED = "agent-stopped"
    PRIMARY_VANISHED = "primary-vanished"
    SWITCHOVER_BEGUN = "switchover-begun"

    # A primary asks for a switchover.
    PRIMARY_DATA_WRONG = "primary-data-wrong"
    PREFERRED_SITE = "preferred-site"

    # A server is restarted.
    REPLICA_HUNG = "replica-hung"
    UNGUARDED_WRITES = "unguarded-writes"
    REPLICA_WRITABLE = "replica-writable"
    MISMATCH_UNEXAMINED = "mismatch-unexamined"
    LOWER_LIMITS = "lower-limits"
    OUTDATED_SLOTS = "outdated-slots"
    RECEIVER_MISSING = "receiver-missing"

    # A node's data is replaced.
    NO_DATA = "no-data"
    COPY_REQUESTED = "copy-requested"
    DATA_DISCARDED = "data-discarded"
    DIVERGED = "diverged"
    ERRANT_TRANSACTIONS = "errant-transactions"
    REPLICATION_BROKEN = "replication-broken"
    RELAY_LOG_UNUSABLE = "relay-log-unusable"
    REPLICA_CANNOT_START = "replica-cannot-start"
    DATA_TORN = "data-torn"
    DATA_TOO_OLD = "data-too-old"
    DATA_WRONG = "data-wrong"

    # An action is repeated.
    ACTION_FAILED = "action-failed"


class Reason(NamedTuple):
    """A code, and the sentence that explains this instance of it."""

    code: ReasonCode
    text: str


class FindingCode(StrEnum):
    """What a finding or a notification is about. Advice that is never sent needs no code."""

    # The cluster as a whole.
    NO_MAJORITY = "no-majority"
    STORE_UNREADABLE = "store-unreadable"
    STORE_FILLING = "store-filling"
    UPGRADE_INCOMPLETE = "upgrade-incomplete"
    NO_PRIMARY = "no-primary"
    PAUSED = "paused"
    DEGRADED = "degraded"
    HELD_REPLICA_NEEDED = "held-replica-needed"
    WRITES_MAY_BE_LOST = "writes-may-be-lost"
    RPO_MISSED = "rpo-missed"
    SWITCHOVER_PENDING = "switchover-pending"
    FAILOVER_PENDING = "failover-pending"
    ROUTER_UNREACHABLE = "router-unreachable"

    # A node's agent and host.
    AGENT_UNREACHABLE = "agent-unreachable"
    AGENT_NOT_REPORTING = "agent-not-reporting"
    AGENT_CUT_OFF = "agent-cut-off"
    AGENT_STOPPED = "agent-stopped"
    CERTIFICATE_REFUSED = "certificate-refused"
    VOTE_REFUSED = "vote-refused"
    STATE_UNKNOWN = "state-unknown"
    DISK_FAILED = "disk-failed"
    DISK_FULL = "disk-full"
    DISK_LOW = "disk-low"
    DISK_SLOW = "disk-slow"
    CLOCK_WRONG = "clock-wrong"
    LINK_STALLED = "link-stalled"
    LINK_LOSSY = "link-lossy"
    WOULD_NOT_START = "would-not-start"
    CONFIGURATION_REFUSED = "configuration-refused"
    CERTIFICATE_EXPIRING = "certificate-expiring"
    CERTIFICATE_UNUSABLE = "certificate-unusable"
    PROCESS_RESTARTED = "process-restarted"
    PROCESS_UNKILLABLE = "process-unkillable"
    ROUTER_NOT_STARTING = "router-not-starting"

    # A node's database.
    DATABASE_DOWN = "database-down"
    DATABASE_HUNG = "database-hung"
    START_FAILED = "start-failed"
    SETTING_PENDING = "setting-pending"
    SETTING_REDUCED = "setting-reduced"
    CRASH_LOOP = "crash-loop"
    WRITES_DISABLED = "writes-disabled"
    WRITES_BLOCKED = "writes-blocked"
    WRITES_FAIL = "writes-fail"
    REPLIES_HELD = "replies-held"
    LOG_UNUSABLE = "log-unusable"
    NO_HEARTBEAT = "no-heartbeat"
    OPEN_TRANSACTION = "open-transaction"
    NOT_RECEIVING = "not-receiving"
    CANNOT_STREAM = "cannot-stream"
    NOT_APPLYING = "not-applying"
    REPLICATION_ERROR = "replication-error"
    BEING_COPIED = "being-copied"
    LAGGING = "lagging"
    LOGINS_FAIL = "logins-fail"
    CONNECTIONS_LOW = "connections-low"
    CONNECTIONS_EXHAUSTED = "connections-exhausted"
    WRITERS_HELD = "writers-held"
    READ_ONLY_DEFAULT = "read-only-default"
    UNEXPECTED_ACKNOWLEDGER = "unexpected-acknowledger"
    UNSUPPORTED_TABLES = "unsupported-tables"
    UNSUPPORTED_TABLESPACES = "unsupported-tablespaces"
    UNLOGGED_TABLES = "unlogged-tables"
    IDS_RUNNING_OUT = "ids-running-out"
    SLOTS_LOST = "slots-lost"

    # The data.
    FOREIGN_DATA = "foreign-data"
    DATA_SUSPECTED = "data-suspected"
    DATA_MISMATCH = "data-mismatch"
    DIVERGED = "diverged"
    DIVERGED_SAVED = "diverged-saved"
    REPLACED_DATA_KEPT = "replaced-data-kept"
    UNREPLICATED_CHANGE = "unreplicated-change"
    TABLE_LOST = "table-lost"
    STORE_COPY_WRONG = "store-copy-wrong"
    STORE_COPIES_DISPUTED = "store-copies-disputed"

    # Backups.
    BACKUPS_FAILING = "backups-failing"
    BACKUP_UNPROVEN = "backup-unproven"
    BACKUP_OVERDUE = "backup-overdue"
    ARCHIVE_BEHIND = "archive-behind"
    ARCHIVE_GAP = "archive-gap"
    ARCHIVE_NEWER = "archive-newer"
    ARCHIVE_INACCESSIBLE = "archive-inaccessible"
    RESTORE_WOULD_DIFFER = "restore-would-differ"
    RESTORE_POINT_OVERDUE = "restore-point-overdue"
    RESTORED_DATA_LOST = "restored-data-lost"
    FAULT_IN_DATABASE = "fault-in-database"

    # Versions, jobs, links and channels.
    VERSION_REFUSED = "version-refused"
    VERSION_TOO_NEW = "version-too-new"
    PROGRAMS_REPLACED = "programs-replaced"
    UPDATE_UNDER_WAY = "update-under-way"
    JOB_FAILED = "job-failed"
    SITE_LINK_STOPPED = "site-link-stopped"
    CHANNEL_UNUSABLE = "channel-unusable"
    DELIVERIES_FAILING = "deliveries-failing"

    # What has happened. These are only sent.
    PRIMARY_REPLACED = "primary-replaced"
    PRIMARY_RESTARTED = "primary-restarted"
    PRIMARY_HANDED_OVER = "primary-handed-over"
    DATABASE_RESTARTED = "database-restarted"
    DATA_REPLACED = "data-replaced"
