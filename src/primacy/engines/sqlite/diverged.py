"""Finds and saves the transactions in a stopped node's log that the new primary does not have.

Nothing is removed here, and repeating the call writes the same directory:

    diverged/IDENT/readable.sql    the transactions as SQL
    diverged/IDENT/records/        the same records as a log, for `primacy log dump --sql`
"""

from collections.abc import Sequence
from contextlib import suppress

from primacy.engines.api import Branch, Diverged
from primacy.engines.histories import parting
from primacy.engines.sqlite.directory import LOG_NAME
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.engines.sqlite.tail_export import beginning
from primacy.errors import Conflict, Corrupt, NotFound
from primacy.replication.log.inspection import opened_until_damage
from primacy.replication.log.reader import LogReader
from primacy.replication.log.transactions import transactions
from primacy.runtime.threads import to_its_end

READ_BYTES = 4 << 20


async def save_diverged(settings: SqliteSettings, branches: Sequence[Branch]) -> Diverged:
    """Save the diverged transactions. `branches` are the known starts of the cluster's epochs.

    The result names no transactions if the log is unreadable or has not diverged. Its `is_certain`
    is False if damage or a purge may hide some.
    """
    return await to_its_end(_save_diverged, settings, branches)


def _save_diverged(settings: SqliteSettings, branches: Sequence[Branch]) -> Diverged:
    try:
        log, damage = opened_until_damage(settings.layout.data / LOG_NAME)
    except Corrupt, NotFound:
        return Diverged(is_certain=False)
    # A `Branch` says where an epoch begins. `parting` returns the first of the cluster's that this
    # log has passed without following it.
    local_branches = [
        Branch(epoch=each.epoch, node=each.node, first_sequence=each.first) for each in log.spans
    ]
    branch = parting(branches, local_branches, log.end.index)
    if branch is None:
        return Diverged(is_certain=damage is None)
    return _save(settings, branch, log, damage)


def _save(
    settings: SqliteSettings, branch: Branch, log: LogReader, damage: Corrupt | None
) -> Diverged:
    """Save the records from `branch` on, except purged ones.

    Neither a truncation nor a rewind can reach purged records, so such a node is cloned.
    """
    after = max(branch.first_sequence - 1, log.first.index)
    last = log.end.index
    # A large transaction has several records. If the logs part within one, save it from its start.
    with suppress(Corrupt):  # The loop below meets the same damage, and reports it.
        if (earliest := next(transactions(log, after=after, until=last), None)) is not None:
            after = max(earliest.first_index - 1, log.first.index)
    ident = f"{settings.node}-{branch.epoch}-{last}"
    read_error = "" if damage is None else damage.what
    # The export writes the directory. Its `after` is the index of the last record that it has
    # taken, and its `tally` counts the transactions.
    with beginning(settings.layout.diverged / ident, log, after=after) as export:
        try:
            while export.after < last:
                export.take(log.read(export.after, bytes_max=READ_BYTES))
        except (Corrupt, Conflict) as error:
            read_error = error.what
        export.end(read_error)
    tally = export.tally
    return Diverged(
        ident=ident,
        epoch=branch.epoch,
        count=tally.count,
        own_count=tally.own_count,
        first=str(log.gtid_of(after + 1)),
        last=str(log.gtid_of(export.after)),
        tables=tally.application_tables,
        path=str(export.path),
        is_certain=not read_error and log.first.index < branch.first_sequence,
        parts_at=branch.first_sequence,
        obstacle=tally.obstacle,
    )
