"""Recognises an applier that has stopped at a partly received XA transaction. No I/O.

A receiver that reconnects within a transaction gets all of it again, in a new relay log file. At
that file's format description, the applier undoes the first part with a plain ROLLBACK, which an
XA transaction refuses (MySQL bug 87385). It fails there again after every start.

The agent stops the receiver, lets the earlier transactions finish, moves the applier to the next
file, which has the whole transaction, and attaches the replica again (`replica.py`).
"""

import re

from primacy.engines.mariadb.observe import PartialXa
from primacy.engines.mysql.gtids import parse_set, written_by
from primacy.replication.gtid import Gtid

XA_WRONG_STATE = 1399
FORMAT_DESCRIPTION_ENDS = ("126", "127")
"""No event of a transaction ends at these offsets of a binary log."""
_FAILURE = re.compile(r"transaction '([0-9a-f-]{36}):(\d{1,19})' at .*?end_log_pos (\d+)")
"""Finds the GTID's UUID and number, and the failed event's end offset, in a worker's error."""


def partial_xa_of(code: int, message: str, *, received: str, executed: str) -> PartialXa | None:
    """Return where the applier stands if its error is this one, and otherwise None.

    The result is "reached" if all earlier transactions are applied, and "ahead" if not. `received`
    and `executed` are the replica's GTID sets.

    Commits keep their order, so only the part is left once the preceding transaction has been
    executed. Another worker can still be busy with that one when the error appears.
    """
    failure = _FAILURE.search(message) if code == XA_WRONG_STATE else None
    if failure is None or failure[3] not in FORMAT_DESCRIPTION_ENDS:
        return None
    done = parse_set(executed)
    unapplied = parse_set(received) - done
    if unapplied - written_by(unapplied):  # The order of other servers' GTIDs is unknown.
        return None
    preceding = Gtid(failure[1], int(failure[2]) - 1)
    if preceding in done:
        return "reached"
    return "ahead" if preceding in unapplied else None
