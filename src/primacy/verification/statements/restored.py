"""Judges whether a restore has got the primary's result from each statement that it has replayed.

The replay has run the primary's checks and repairs, as a replica does. Unlike a replica, it is
examined only once, at its end. The outcome for rows is stored, but a definition is hashed only
then, when a later statement may have changed it without naming it. Where that is possible, another
hash proves nothing, and is a warning.
"""

import re
from collections.abc import Sequence
from contextlib import closing, suppress

from primacy.engines.archiving import Doubt
from primacy.engines.mariadb.backup.relay_log import Replayed
from primacy.errors import Corrupt, Unavailable
from primacy.verification.model import TableGone, TableName
from primacy.verification.mysql.session import Connect, Session, qualified
from primacy.verification.statements.checker import KEPT_S
from primacy.verification.statements.outcomes import SERIES, TABLE, THIS_SERVER, outcomes
from primacy.verification.statements.pending import ALL, CRASH, ROWS, Entry, Pending, identify
from primacy.verification.statements.watch import enter_statement

_OWN_TABLE = re.compile(rb"\bprimacy`?\.")
_DROPS_TRIGGER = re.compile(rb"\b(DROP|REPLACE)\b.*\bTRIGGER\b", re.I | re.S)
_PASSED = f"""
SELECT ident FROM primacy.checks WHERE NOT differs AND made_by IN ({THIS_SERVER}, {SERIES})"""
_REFERS_TO_OTHERS = """
SELECT 1 FROM information_schema.VIEWS WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s UNION ALL
SELECT 1 FROM information_schema.REFERENTIAL_CONSTRAINTS
WHERE CONSTRAINT_SCHEMA = %s AND TABLE_NAME = %s"""


def judge(
    connect: Connect, log: Sequence[Replayed], end_s: float, *, has_checks: bool
) -> list[Doubt]:
    """Return what may differ. Without `has_checks`, the primary may not have logged any."""
    doubts = []
    with closing(Session(connect)) as session:
        for entry in _pending(session, log):
            at = int(entry.since_s)
            with suppress(Corrupt, Unavailable):  # What cannot be read stays unchecked.
                if (state := outcomes(session, [entry], entry.since_s)[0]) is None:
                    continue
                entry.state = state
                if entry.subject.kind != ROWS and state != "waiting":
                    entry.state = "lasting"
                    if _may_have_changed(session, entry, log[at + 1 :]):
                        what = f"a later statement hides any difference in {entry.subject}"
                        doubts.append(Doubt(what, log[at].before, is_refused=False))
                        continue
                elif state in ("waiting", "inconclusive") and _has_no_rows(session, entry):
                    continue
            is_expected = has_checks and end_s - log[at].time_s < KEPT_S
            if entry.state != "waiting" or (entry.is_binding and is_expected):
                doubts.append(Doubt(str(entry), log[at].before, is_refused=True))
            elif entry.subject.kind == ROWS:
                doubts.append(Doubt(str(entry), log[at].before, is_refused=False))
    return doubts


def _pending(session: Session, log: Sequence[Replayed]) -> list[Entry]:
    """Return the subjects that are left. Their `since_s` is the index of their statement."""
    passed, pending = set(), Pending()
    with suppress(TableGone), session.holding(TABLE):
        passed = {ident for (ident,) in session.rows(_PASSED)}
    for at, each in enumerate(log):
        shared = Entry(subject=ALL, ident=identify(each.gtid), cause="", since_s=at)
        for it in enter_statement(pending, each.statement, shared, folds_case=session.ignores_case):
            # Once a check has come, the primary treats a later statement as if it were the first.
            if (entry := pending.entries[it]).ident in passed:
                entry.is_binding = False
                if it.kind == ROWS:
                    pending.conclude(entry, None, 0.0)
    return list(pending.entries.values())


def _may_have_changed(session: Session, entry: Entry, later: Sequence[Replayed]) -> bool:
    """Whether a definition may have changed since its check, or the primary's may be wrong."""
    kind, *name = entry.subject
    texts = [it.statement.text for it in later if not _OWN_TABLE.search(it.statement.text)]
    if kind == "table" and not session.rows(_REFERS_TO_OTHERS, *name, *name):
        return any(map(_DROPS_TRIGGER.search, texts))
    return entry.cause == CRASH or (bool(texts) and kind not in ("schema", "routine", "event"))


def _has_no_rows(session: Session, entry: Entry) -> bool:
    if entry.subject.kind != ROWS:
        return False
    with suppress(TableGone), session.holding(table := TableName("", *entry.subject[1:])):
        return not session.rows(f"SELECT 1 FROM {qualified(table)} LIMIT 1")
    return True
