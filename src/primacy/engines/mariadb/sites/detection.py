"""Finds the conflicts that MariaDB applies without an error.

The applier finds a row by its key alone and overwrites it. It then logs the row that it really
found, so a transaction met a conflict if its rows differ between the logs of two sites.

For example, a peer changes a value from 1 to 2 while this site changes it to 3. The peer's log has
"1 to 2", but this site logs the same transaction as "3 to 2". Below, `sent` is a transaction as the
peer has logged it, and `logged` as this site has. Each link remembers how far it is checked.
Call these functions while holding `channels.exclusive`.

A *site* is one of the linked servers, and writes under a GTID *domain* of its own. A *position* is
the last sequence of each domain, and a `Place` is a location in this site's binary log. `Versions`
decodes the row changes of a transaction. A *repair* is a transaction that settles conflicts by
writing the winning rows.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import takewhile

from primacy.engines.archiving import LogPurged
from primacy.engines.mariadb.connection import Connection, integer, rows, value
from primacy.engines.mariadb.sites import catalog, channels, conflicts
from primacy.engines.mariadb.sites.conflicts import RowConflict, TableConflict, position_from
from primacy.engines.mariadb.sites.hidden_changes import HiddenChanges
from primacy.engines.mariadb.sites.log_stream import Place, Server, Transaction
from primacy.engines.mariadb.sites.versions import Change, Versions, row_versions

TRANSACTIONS_PER_CHECK = 10_000

_OF_LINK = "primacy_site.checked WHERE domain = @@global.gtid_domain_id AND link = %s"


def begin(sql: Connection, link: str) -> None:
    """Note the position from which a new link is checked, before it applies anything.

    A link that already has a position keeps it.
    """
    if _checked_position(sql, link) is None:
        _set_checked(sql, link, catalog.positions(sql))


def end(sql: Connection, link: str) -> None:
    rows(sql, f"DELETE FROM {_OF_LINK}", link)


def check(own: Server, peer: Server, link: str) -> bool:
    """Record the conflicts among newly applied transactions. Return False if more remain.

    In each other site's domain, it compares the transactions that both servers have and that have
    not been checked, up to `TRANSACTIONS_PER_CHECK` of them.
    """
    if (checked := _checked_position(own.sql, link)) is None:
        return True
    peer_positions = catalog.positions(peer.sql)
    is_complete = True
    peer_positions.pop(integer(own.sql, "SELECT @@global.gtid_domain_id"), None)
    with row_versions(own) as versions:
        for domain, applied in channels.applied(own.sql).items():
            after = checked.get(domain, 0)
            last_common = min(applied.sequence, peer_positions.get(domain, 0))
            if last_common <= after:
                continue
            checked[domain] = until = min(last_common, after + TRANSACTIONS_PER_CHECK)
            is_complete &= until == last_common
            with suppress(LogPurged):  # Other links brought these while this one was down.
                new_conflicts = _compare(own, peer, versions, domain, range(after + 1, until + 1))
                conflicts.record(own.sql, versions, new_conflicts)
            conflicts.close_resolved(own.sql)
            if until == applied.sequence:
                channels.fill_log(own.sql, applied)
            _set_checked(own.sql, link, checked)
    return is_complete


def _checked_position(sql: Connection, link: str) -> dict[int, int] | None:
    text = value(sql, f"SELECT position FROM {_OF_LINK}", link)
    return None if text is None else position_from(str(text))


def _set_checked(sql: Connection, link: str, position: Mapping[int, int]) -> None:
    statement = "REPLACE INTO primacy_site.checked VALUES (@@global.gtid_domain_id, %s, %s)"
    rows(sql, statement, link, json.dumps(position))


def _compare(
    own: Server, peer: Server, versions: Versions, domain: int, sequences: range
) -> Iterator[RowConflict | TableConflict]:
    """Read one domain's transactions from both logs side by side, and yield the conflicts.

    For each transaction of the peer, one of these applies:

    - This site has not logged it, so it changed nothing here. Its rows conflict, except displaced
      ones.
    - It is a repair. The writes that it has replaced without knowing of them conflict.
    - Both logs have its whole rows, and they differ. The rows that differ conflict.
    - Otherwise its logged rows do not conflict.

    `HiddenChanges` then judges the rows that these transactions have changed without logging them.
    """
    hidden = HiddenChanges(own, peer, versions)
    own_log = own.log_of(domain, sequences.start - 1)
    place = None
    logged = next(own_log, None)
    for sent in peer.log_of(domain, sequences.start - 1):
        if (sequence := sent.gtid.sequence) not in sequences:
            break
        while logged and logged.gtid.sequence < sequence:
            logged = next(own_log, None)
        conflicting = {}
        if logged is None or logged.gtid.sequence > sequence:  # It changed nothing here.
            place = place or _recent_place(own.sql, logged)
            conflicting = _differences(versions, versions.changes(sent), {})
        else:
            place = logged.place
            hidden.note(sent)
            if (repair_position := _repair_position(logged)) is not None:
                yield from _overwritten_by_repair(own, versions, logged, repair_position)
            elif sent.digest() != logged.digest() and sent.has_whole_rows and logged.has_whole_rows:
                conflicting = _differences(
                    versions, versions.changes(sent), versions.changes(logged)
                )
        for row_id, change in conflicting.items():
            yield RowConflict(row_id, domain, sequence, place, change)
    yield from hidden.conflicts()


def _recent_place(sql: Connection, following: Transaction | None) -> Place:
    """Return a place at or before a transaction that was not logged: the start of a file."""
    return Place(following.place.file if following else str(value(sql, "SHOW MASTER STATUS")))


def _differences(
    versions: Versions, sent: Mapping[str, Change], logged: Mapping[str, Change]
) -> dict[str, Change]:
    """Return the changes, by row id, that did not find here the row that they found at the peer.

    A *displaced* row was not deleted by a client, but removed because another took its unique
    value.
    """
    sent = {row_id: change for row_id, change in sent.items() if not change.is_displaced}
    # A change is not logged if the row already had the new values, as when two sites add 1.
    conflicting = {
        key: it._replace(before=it.after) for key, it in sent.items() if key not in logged
    }
    follows_displaced = False
    for row_id, change in logged.items():
        expected = sent.get(row_id)
        # A change conflicts if the peer did not make it, or if it found another version here.
        if (
            expected is None
            or follows_displaced
            or not versions.are_equal(change.table, expected.before, change.before)
        ):
            conflicting[row_id] = change
        # A displaced row had the same unique value as the next one in the log.
        follows_displaced = change.is_displaced
    return conflicting


def _repair_position(transaction: Transaction) -> dict[int, int] | None:
    """If the transaction is a repair, return what its site had applied when it was made."""
    for event in transaction.events():
        if event.table.label == "primacy_site.repairs":
            for _, after in event.changes():
                if after and (text := after[-1]):
                    return position_from(text[2:])  # A TEXT value begins with its length.
    return None


def _overwritten_by_repair(
    own: Server, versions: Versions, repair: Transaction, known: Mapping[int, int]
) -> Iterator[RowConflict]:
    """Yield a conflict for each write that a repair has replaced without knowing of it.

    `known` is what the repair's site had applied. Replacing those versions is its purpose.
    """
    changes = versions.changes(repair)
    gtid = repair.gtid
    for row_id, change in changes.items():
        if change.is_displaced:
            yield RowConflict(row_id, gtid.domain, gtid.sequence, repair.place, change)
    # For each row and domain, the place and the result of the last write that the repair missed.
    last_writes = {
        (row_id, unknown.gtid.domain): (unknown.place, step.after)
        for unknown in takewhile(lambda each: each.place < repair.place, own.log_after(known))
        for row_id, step in versions.steps(unknown)
        if row_id in changes
    }
    # Sort by place, newest first. Of several conflicts for one row the last one is stored, and it
    # must name the earliest place.
    newest_first = sorted(last_writes.items(), key=lambda it: it[1][0], reverse=True)
    for (row_id, _), (place, written) in newest_first:
        change = changes[row_id]._replace(before=written)
        if not versions.are_equal(change.table, written, change.after):
            yield RowConflict(row_id, gtid.domain, gtid.sequence, place, change)
