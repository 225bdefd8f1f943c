"""Finds and saves the transactions of a stopped MySQL server that the cluster's history lacks.

They are those from the first later epoch whose row is not in this log, and those that a replica
wrote itself. MySQL can neither truncate nor reverse them, so the node is then cloned.

`mariadb/diverged.py` explains the method. A *branch* is the sequence at which an epoch begins in
the cluster's history, and `known` tells whose epoch rows this node is known to have. A transaction
is *errant* if a replica wrote it, and `parting` finds the epoch at whose start this log leaves the
cluster's history.
"""

import asyncio
import re
from collections.abc import Sequence
from pathlib import Path

from primacy.engines.api import Branch, Diverged
from primacy.engines.histories import parting
from primacy.engines.mariadb.binlog.reader import lines_of
from primacy.engines.mariadb.diverged import (
    READABLE_NAME,
    SQL_NAME,
    Remembered,
    branch_of,
    keep_files,
    make_folder,
)
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mysql.gtids import UUID_PREFIX, GtidNotes, sequence_of
from primacy.engines.mysql.logs import Tail, logged_set, read_tail, set_of
from primacy.engines.programs import running
from primacy.replication.gtid import GtidSet
from primacy.runtime.threads import to_its_end

NO_REWIND = "MySQL cannot reverse transactions"
_OFFSET = re.compile(rb"# at \d+")


async def save_diverged(
    settings: MariaDbSettings, branches: Sequence[Branch], known: Remembered, *, has_led: bool
) -> Diverged:
    """Save the diverged transactions and describe them. The result counts none if there are none.

    The log is read only if the node has errant GTIDs, or reaches an epoch whose row it is not known
    to have. A transaction's sequence is found by counting the cluster's transactions before it.

    `has_led` says that the node was a primary and has not followed another one since, so that its
    own transactions are not errant.
    """
    logged = await logged_set(settings)
    errant = GtidSet() if has_led else GtidNotes.load(settings.layout).unshared(logged)
    end = sequence_of(logged - errant)
    shared_epochs = [each for each in branches if known.holds(each)]
    first_unknown_epoch = parting(branches, shared_epochs, end)
    if not branches or (first_unknown_epoch is None and not errant):
        return Diverged()
    first = end + 1 if first_unknown_epoch is None else first_unknown_epoch.first_sequence

    def is_enough(before: GtidSet) -> bool:
        return sequence_of(before) < first and not before & errant

    tail = await asyncio.to_thread(read_tail, settings, is_enough, lambda _: True)
    branch = parting(branches, [*shared_epochs, *map(branch_of, tail.epochs)], end)
    parts_at = end + 1 if branch is None else branch.first_sequence
    lost = []
    sequence = sequence_of(tail.previous - errant)
    for each in tail.changes:
        is_errant = each.gtid in errant
        if not is_errant and each.gtid.source.startswith(UUID_PREFIX):
            sequence += 1
        if is_errant or sequence >= parts_at:
            lost.append(each)
    if not lost:
        return Diverged(is_certain=tail.is_whole, is_errant=bool(errant), obstacle=NO_REWIND)
    epoch = max(each.epoch for each in branches) if branch is None else branch.epoch
    usual = settings.layout.diverged / f"{settings.node}-{epoch}-{sequence_of(logged)}"
    folder = await to_its_end(make_folder, usual, str(lost[-1].gtid))
    await _save(settings, tail.files, set_of(lost), folder, is_whole=tail.is_whole)
    return Diverged(
        ident=folder.name,
        epoch=epoch,
        count=len(lost),
        own_count=sum(each.is_own for each in lost),
        first=str(lost[0].gtid),
        last=str(lost[-1].gtid),
        tables=tuple(sorted({table for each in lost if not each.is_own for table in each.tables})),
        path=str(folder / SQL_NAME),
        is_certain=tail.is_whole,
        parts_at=parts_at,
        obstacle=NO_REWIND,
        is_errant=bool(errant) or (has_led and _is_written_after_a_restart(tail)),
    )


def _is_written_after_a_restart(tail: Tail) -> bool:
    """Whether a client has written rows on this former primary since it came back as a replica.

    Those writes were confirmed, although they continue the node's own epoch in its log. A primary
    would have written an epoch row after its start.
    """
    is_written = False
    for index, each in reversed(list(enumerate(tail.changes))):
        if each.is_own and each.tables:
            return False
        is_written |= bool(each.tables)
        if index in tail.starts and is_written:
            return True
    return False


async def _save(
    settings: MariaDbSettings, files: list[Path], lost: GtidSet, folder: Path, *, is_whole: bool
) -> None:
    """Save the lost transactions as replayable SQL and as readable text, with the raw files.

    A damaged log is saved as far as it can be read. Any other failure must stop the clone.
    """
    for name, rows in ((SQL_NAME, "auto"), (READABLE_NAME, "decode-rows")):
        options = ("--verbose", f"--include-gtids={lost}", f"--base64-output={rows}")
        argv = [settings.installed.binlog, "--no-defaults", *options, *map(str, files)]
        with (folder / name).open("wb") as copy:
            async with running(argv, has_output=True, owner=settings.owner) as program:
                async for line in lines_of(program):
                    if not _OFFSET.fullmatch(line):  # It is printed for skipped events too.
                        copy.write(line + b"\n")
                await (program.succeeded() if is_whole else program.exit_code())
    await to_its_end(keep_files, folder, files, "")
