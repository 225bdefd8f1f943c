"""Reads from the table `primacy.checks` how a copy has done in its checks.

The table has a row for each definition, with the primary's hash of it. It also has one for each
check of rows, which the logged statements fill in on every copy by itself. A replica logs their
effect instead of their text, so a node that gets the log through another replica would get that
replica's outcome. The row therefore names the server on which the statements ran.
"""

from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from typing import NamedTuple

from primacy.engines.mariadb import gtid
from primacy.engines.mysql import gtids
from primacy.verification.model import EXACT_OBJECTS, Range, TableGone, TableName
from primacy.verification.mysql import definitions
from primacy.verification.mysql.session import Session
from primacy.verification.statements.pending import ALL, ROWS, Entry, State, Subject, identify

TABLE = TableName("", "primacy", "checks")
THIS_SERVER = "CONCAT_WS(':', 'at', @@global.report_host, @@global.report_port)"
SERIES = "SUBSTRING_INDEX(@@version, '.', 2)"
CONFIRM_AFTER_S = 1.0
"""No lock covers all kinds of definition, so a change can be visible before it is in the log."""

_READ = f"""
SELECT id, ident, as_of, hash, made_by IN ({THIS_SERVER}, {SERIES}), differs, may_repair
FROM primacy.checks WHERE id IN %s"""


class _Row(NamedTuple):
    ident: str
    as_of: str
    hash: str
    is_usable: bool
    """Whether this server has hashed the rows, or one of its series the definition."""
    differs: bool
    may_repair: bool


def row_id(entry: Entry) -> str:
    return entry.ident if entry.subject.kind == ROWS else identify(entry.subject)


def fingerprints(session: Session, subjects: Sequence[Subject]) -> dict[Subject, str]:
    """Hash definitions. That of an object which does not exist is the empty string."""
    single = sorted(each for each in subjects if each.schema)
    hashed = dict(zip(single, definitions.fingerprints(session, single), strict=True))
    for subject in set(subjects) - hashed.keys():
        names = definitions.names_in(session, Range(EXACT_OBJECTS))
        names = [each for each in names if subject == ALL or each[0] == subject.kind]
        text = ascii((names, definitions.fingerprints(session, names)))
        hashed[subject] = sha256(text.encode()).hexdigest()[:16]
    return hashed


def outcomes(session: Session, entries: Sequence[Entry], now_s: float) -> list[State | None]:
    """Return the new state of each entry, or None if it has passed."""
    found = {}
    with suppress(TableGone), session.holding(TABLE):
        found = {it[0]: _Row(*it[1:]) for it in session.rows(_READ, tuple(map(row_id, entries)))}
    rows = {
        entry.subject: row
        for entry in entries
        if (row := found.get(row_id(entry))) is not None and row.ident == entry.ident
    }
    hashed = fingerprints(session, [it for it in rows if it.kind != ROWS and rows[it].is_usable])
    return [_outcome(it, rows.get(it.subject), hashed.get(it.subject), now_s) for it in entries]


def _outcome(entry: Entry, row: _Row | None, own_hash: str | None, now_s: float) -> State | None:
    if row is None:
        return "inconclusive" if entry.state == "inconclusive" else "waiting"
    if entry.subject.kind == ROWS:
        difference: State = "differs" if row.may_repair else "lasting"
        return "inconclusive" if not row.is_usable else difference if row.differs else None
    # During a major upgrade, the servers describe the same definition in different ways.
    if not row.is_usable or own_hash == row.hash:
        return None
    if row.as_of != entry.as_of:
        return "inconclusive"
    is_confirmed = entry.state == "doubted" and abs(now_s - entry.since_s) >= CONFIRM_AFTER_S
    return "lasting" if is_confirmed else "doubted"


def committed_sequence(session: Session, *, is_primary: bool) -> int:
    """Return the last sequence that the primary has logged, or that a replica shows."""
    if not session.is_mariadb:
        return gtids.sequence_of(gtids.parse_set(session.value("SELECT @@global.gtid_executed")))
    variable = "gtid_binlog_pos" if is_primary else "gtid_slave_pos"
    return gtid.sequence_of(session.value(f"SELECT @@global.{variable}"))
