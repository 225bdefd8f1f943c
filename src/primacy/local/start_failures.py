"""Notices database servers that fail to start again and again, so that `up` need not wait.

The errors come from the agents' logs, because the store has only their first lines, and only
between two attempts.
"""

import re
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path

from primacy.cluster.view import StoreView
from primacy.codes import FindingCode
from primacy.errors import Rejected
from primacy.local.nodes import log_tail
from primacy.model import NodeId

FAILING_S = 2.0
"""How long the starts must fail, since the processes of a killed server need time to exit."""
_FAILURE = re.compile(
    r'(\d{4}-\S+Z) \S+ action-failed action=(?:Initialise|Start) reason="?(.*?)\.?"?'
)


def check_starts(view: StoreView, logs: Mapping[NodeId, Path], since_s: float) -> None:
    """Raise `Rejected` if a server cannot start, unless a copy of another node may repair it.

    `logs` has the log of each running data node. Failures before `since_s` do not count.
    """
    statuses = {name: view.nodes[name] for name in logs if name in view.nodes}
    errors = {
        name: error
        for name, status in statuses.items()
        if status.state != "running" and (error := _lasting_error(logs[name], since_s))
    }
    has_donor = any(
        name not in statuses or statuses[name].state != "absent" for name in logs.keys() - errors
    )
    for name, error in errors.items():
        # An engine has this finding if the cause is not in the data.
        if not has_donor or any(
            f.code == FindingCode.START_FAILED for f in statuses[name].findings
        ):
            raise Rejected(
                f"the database server of {name} cannot start: {error}",
                hint=f"The node's log is {logs[name]}.",
            )


def _lasting_error(log: Path, since_s: float) -> str:
    """Return the last error if the server's starts have failed for `FAILING_S`."""
    errors = {
        at_s: match[2]
        for match in filter(None, map(_FAILURE.fullmatch, log_tail(log)))
        if (at_s := datetime.fromisoformat(match[1]).timestamp()) >= since_s
    }
    is_lasting = errors and max(errors) - min(errors) >= FAILING_S
    return errors[max(errors)].replace('\\"', '"') if is_lasting else ""
