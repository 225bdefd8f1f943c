"""Derives codes for the records of releases up to 0.5.0, which hold only sentences.

Those releases recognise the same phrases in the records of later ones. The phrases must therefore
stay as long as a cluster may contain such a node.
"""

import re

from primacy.codes import FindingCode, ReasonCode
from primacy.model import Finding
from primacy.replication.records import Decision, EndReport, NodeStatus

_RESTARTS = re.compile(r".*was restarted \((\d+) time")
"""Matches a message such as "... was restarted (3 times ...", and captures the number."""
_DISCARDED = "a restore in place or an upgrade has replaced this node's data"

_PHRASES: dict[str, dict[str, str]] = {
    "Finding": {
        "its agent stopped because": FindingCode.AGENT_STOPPED,
        "its disk has failed": FindingCode.DISK_FAILED,
        "its writes fail": FindingCode.WRITES_FAIL,
        "cannot stream from": FindingCode.CANNOT_STREAM,
        "a long transaction is open": FindingCode.OPEN_TRANSACTION,
        "a change of primary empties these unlogged tables": FindingCode.UNLOGGED_TABLES,
        _RESTARTS.pattern: FindingCode.PROCESS_RESTARTED,
    },
    "EndReport": {
        "stepped down": ReasonCode.STEPPED_DOWN,
        "lost its lease": ReasonCode.LEASE_LOST,
        "began to take over": ReasonCode.SWITCHOVER_BEGUN,
    },
    "NodeStatus": {_DISCARDED: ReasonCode.DATA_DISCARDED, ".* failed ": ReasonCode.ACTION_FAILED},
    "Clone": {
        "this node has no data|this node's data is blank": ReasonCode.NO_DATA,
        "a new copy was requested": ReasonCode.COPY_REQUESTED,
        "diverged": ReasonCode.DIVERGED,
        _DISCARDED: ReasonCode.DATA_DISCARDED,
    },
    "Kill": {"the database has not answered": ReasonCode.REPLICA_HUNG},
    "AskSwitchover": {"handing over": ReasonCode.PRIMARY_DATA_WRONG},
}
"""For each kind of record or action, the patterns with which its sentences begin."""


def code_of(record: Finding | Decision | EndReport | NodeStatus) -> str:
    """Return a record's code, derived from its text if it has none, or else an empty string.

    For a `NodeStatus`, this is the code of the activity that `doing` describes.
    """
    kind = record.action if isinstance(record, Decision) else type(record).__name__
    if isinstance(record, NodeStatus):
        code, text = record.doing_code, record.doing
    else:
        code, text = record.code, record.message if isinstance(record, Finding) else record.reason
    phrases = _PHRASES.get(kind, {})
    return code or next((phrases[each] for each in phrases if re.match(each, text)), "")


def count_of(finding: Finding) -> int:
    """Return how many restarts a finding counts."""
    counted = None if finding.code else _RESTARTS.match(finding.message)
    return int(counted[1]) if counted else finding.count
