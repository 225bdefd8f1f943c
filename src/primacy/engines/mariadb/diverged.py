"""Finds and saves the transactions of a stopped server that the cluster's history lacks.

Before such a node can rejoin, a truncation, a rewind or a clone removes these transactions. This
module runs first, so that an operator can still read and replay them. It removes nothing itself.

A *branch* is the sequence at which an epoch begins in the cluster's history, with the *epoch row*
that its primary wrote there. A branch is *shared* if this node has that row. An *errant write* is a
transaction that was made directly on a replica. The *tail* is the log from the point of divergence
to its end.

1. Find the shared branches. Rows are read only from the first epoch that is not already known to be
   shared. Of older files, only the list of GTIDs at their start is read.
2. Look for a later branch that the log reaches without having its row. If epoch 5 began at sequence
   100, and a former primary's log goes to 103 without that row, then 100 to 103 have diverged.
3. Look for errant writes in the newest shared epoch.
4. Save the tail from the earlier of these two points, durably: as SQL, as readable text and as raw
   log files. A repeated call uses the same folder, even if a start has truncated the tail since.

Each epoch has only one primary, so a transaction can differ from the cluster's only if that primary
wrote on after it was replaced (step 2), or if another node wrote it (step 3).
"""

import asyncio
import os
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from primacy.engines.api import Branch, Diverged
from primacy.engines.histories import parting
from primacy.engines.mariadb.binlog.changes import Change, Reading, files_from, read_changes
from primacy.engines.mariadb.binlog.files import binary_logs
from primacy.engines.mariadb.binlog.reader import save_logs
from primacy.engines.mariadb.binlog.text import gtids_in
from primacy.engines.mariadb.errant import Author, errant
from primacy.engines.mariadb.gtid import DOMAIN, Gtid, before
from primacy.engines.mariadb.observe import EpochRow
from primacy.engines.mariadb.rewind_checks import obstacle
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.node_state import replace_durably
from primacy.model import ORIGIN, Epoch, Position
from primacy.runtime.files import sync_directory
from primacy.runtime.threads import to_its_end

SQL_NAME = "transactions.sql"
READABLE_NAME = "readable.sql"
RAW_FILES_KEPT = 2
"""A truncation affects no older files: the server rotates at every start and every 256 MB."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Remembered:
    """What is known of a log without reading it."""

    base: Position = ORIGIN
    """Where a clone's log begins. The earlier history is only in its tables."""
    row: Branch | None = None
    """The newest epoch row that was seen in the tables."""
    is_written_on: bool = False
    """Whether a client has written on this replica: the running server showed errant writes."""

    def holds(self, branch: Branch) -> bool:
        """Return whether the branch's row is known to be in the data, even if not in the log."""
        is_in_base = branch.epoch <= self.base.epoch and branch.first_sequence <= self.base.sequence
        return is_in_base or branch == self.row


@dataclass(frozen=True, slots=True)
class _Divergence:
    """The first sequence that the cluster does not share, and the epoch to report for it."""

    epoch: Epoch
    sequence: int


def branch_of(row: EpochRow) -> Branch:
    return Branch(epoch=row.epoch, node=row.node, first_sequence=row.sequence)


async def log_end(settings: MariaDbSettings) -> Reading[Gtid]:
    """Read the newest binary log that has a transaction, without rows. The result may be empty.

    Its `is_whole` is false if that file or a later one could not be read to its end.
    """
    is_whole = True
    for path in reversed(binary_logs(settings.layout.data)):
        reading = await asyncio.to_thread(read_changes, [path], 0, _only_gtids)
        is_whole = is_whole and reading.is_whole
        if reading.changes:
            return replace(reading, is_whole=is_whole)
    return Reading(is_whole=is_whole)


async def save_diverged(
    settings: MariaDbSettings, branches: Sequence[Branch], known: Remembered
) -> Diverged:
    """Find and save the diverged transactions, given the known starts of the cluster's epochs.

    The outcomes are tested in this order:

    1. The log ends before every branch. The result is empty.
    2. No transaction lies at or after a point of divergence. The result is empty, and it is certain
       only if the log could be read to its end.
    3. The log has errant writes, but lacks no epoch row. Its whole tail is saved, but only this
       node's writes are counted, because the others came from the primary and are not lost.
    4. The log lacks an epoch row. Its whole tail is saved and counted.
    """
    last_file = await log_end(settings)
    end = max((each.sequence for each in last_file.gtids), default=0)
    reached_branches = [each for each in branches if each.first_sequence <= end]
    if not reached_branches:
        return Diverged()

    shared_branches, reading = await _find_shared(settings, reached_branches, last_file, known)
    # Step 2: the first later branch that the log reaches without having its row, or None.
    missed_branch = parting(reached_branches, shared_branches, end)
    errant_start = await _find_errant_start(settings, shared_branches, last_file, known)
    nothing_diverged = Diverged(is_certain=reading.is_whole and last_file.is_whole)
    candidates = [] if errant_start is None else [errant_start]
    if missed_branch is not None:
        candidates.append(_Divergence(missed_branch.epoch, missed_branch.first_sequence))
    if not candidates:
        return nothing_diverged

    divergence = min(candidates, key=lambda each: each.sequence)
    reading = await read_from(settings, divergence.sequence)
    tail = [each for each in reading.changes if each.gtid.sequence >= divergence.sequence]
    if not tail:
        return nothing_diverged

    lost_writes = tail
    if missed_branch is None:
        this_node = Author(settings.node, settings.server_id)
        lost_writes = [each for each in tail if this_node.wrote(each.gtid)]
    report = await _save(settings, divergence, tail, reading, lost_writes=lost_writes)
    is_errant = errant_start is not None or await _is_written_after_a_restart(settings, tail)
    return replace(report, is_errant=is_errant)


async def _is_written_after_a_restart(settings: MariaDbSettings, tail: list[Change[Gtid]]) -> bool:
    """Whether a client has written rows on this former primary since it came back as a replica.

    Those writes were confirmed, although they continue the node's own epoch in its log. Each start
    has its own server ID, and a start in which the node led has written an epoch row.
    """
    last_shared = await read_from(settings, tail[0].gtid.sequence - 1, _only_gtids)
    as_primary = [*last_shared.changes[:1], *(it for it in tail if it.is_own and it.tables)]
    server_ids = {each.gtid.server_id for each in as_primary}
    this_node = Author(settings.node, settings.server_id)
    return any(
        each.tables and this_node.wrote(each.gtid) and each.gtid.server_id not in server_ids
        for each in tail
    )


async def _find_shared(
    settings: MariaDbSettings,
    branches: Sequence[Branch],
    last_file: Reading[Gtid],
    known: Remembered,
) -> tuple[list[Branch], Reading[Gtid]]:
    """Return the branches whose epoch rows this node has, and the log that was read for that."""
    epoch_rows = [each for each in branches if known.holds(each)]
    last_known_epoch = max((each.epoch for each in epoch_rows), default=Epoch(0))
    later_starts = [each.first_sequence for each in branches if each.epoch > last_known_epoch]
    reading = await read_from(settings, min(later_starts)) if later_starts else last_file
    epoch_rows += [branch_of(row) for row in reading.epochs]
    return [each for each in branches if each in epoch_rows], reading


async def _find_errant_start(
    settings: MariaDbSettings,
    shared_branches: Sequence[Branch],
    last_file: Reading[Gtid],
    known: Remembered,
) -> _Divergence | None:
    """Return where errant writes made the log diverge within its newest shared epoch, or None.

    That point follows the last shared transaction. The first errant write can have a higher
    sequence if another was being applied at the time.

    Errant writes are normally at the end of the log, because none from the primary can follow them.
    The newest file is then enough if it shows where they begin. Otherwise the whole epoch is read.
    With P for a transaction of the primary and E for an errant one, the newest file may be:

        P P E E    They begin in this file.
        E E E E    They may begin in an earlier file.
        P E P P    `gtid_strict_mode` was switched off, so there may be others anywhere.
        P P P P    There are none, unless `known.is_written_on` says that an earlier file has some.
    """
    if not shared_branches:
        return None
    branch = max(shared_branches, key=lambda each: each.epoch)
    this_node = Author(settings.node, settings.server_id)

    def errant_among(gtids: Sequence[Gtid]) -> list[Gtid]:
        return errant(gtids, this_node, branch.node, branch.first_sequence)

    gtids = last_file.gtids
    if not errant_among(gtids) and not known.is_written_on:
        return None
    begins_with_errant, ends_with_errant = errant_among(gtids[:1]), errant_among(gtids[-1:])
    if begins_with_errant or not ends_with_errant:
        gtids = (await read_from(settings, branch.first_sequence, _only_gtids)).gtids
    errant_writes = errant_among(gtids)
    if not errant_writes:
        return None
    first_errant = errant_writes[0].sequence
    shared_sequences = [each.sequence for each in gtids if each.sequence < first_errant]
    return _Divergence(branch.epoch, max(shared_sequences, default=first_errant - 1) + 1)


async def read_from(
    settings: MariaDbSettings,
    first_sequence: int,
    is_examined: Callable[[Gtid], bool] = lambda _: True,
) -> Reading[Gtid]:
    """Read the binary log from `first_sequence` on, or from its beginning if that is later."""
    files = await needed_files(settings, first_sequence)
    return await asyncio.to_thread(read_changes, files, first_sequence, is_examined)


async def needed_files(settings: MariaDbSettings, first_sequence: int) -> list[Path]:
    return await asyncio.to_thread(files_from, binary_logs(settings.layout.data), first_sequence)


def _only_gtids(_: Gtid) -> bool:
    return False


async def _save(
    settings: MariaDbSettings,
    divergence: _Divergence,
    tail: list[Change[Gtid]],
    reading: Reading[Gtid],
    *,
    lost_writes: list[Change[Gtid]],
) -> Diverged:
    """Save the whole `tail`, and count only the `lost_writes`, which no other node has."""
    program, files = settings.installed.binlog, binary_logs(settings.layout.data)
    needed = await needed_files(settings, divergence.sequence)
    log_begins_later = reading.changes[0].gtid.sequence > divergence.sequence
    start = "" if log_begins_later else before(divergence.sequence)  # "" reads the files whole.
    last, prefix = tail[-1].gtid, f"{settings.node}-{divergence.epoch}-"
    folder = await to_its_end(_folder_of_longer_tail, settings.layout.diverged, prefix, tail)
    if folder is None:
        usual = settings.layout.diverged / f"{prefix}{last.sequence}"
        folder = await to_its_end(make_folder, usual, str(last))
        replayable, readable = folder / SQL_NAME, folder / READABLE_NAME
        is_saved_whole, errors = await save_logs(
            program, needed, start=start, replayable=replayable, readable=readable
        )
        reading.is_whole &= is_saved_whole
        await to_its_end(keep_files, folder, files, f"{errors}\n")
    return Diverged(
        ident=folder.name,
        epoch=divergence.epoch,
        count=len(lost_writes),
        # "Own" means primacy's and not this node's: they change only rows such as the heartbeat.
        own_count=sum(1 for each in lost_writes if each.is_own),
        first=str(tail[0].gtid),
        last=str(last),
        tables=tuple(sorted({table for each in tail if not each.is_own for table in each.tables})),
        path=str(folder / SQL_NAME),
        is_certain=reading.is_whole,
        parts_at=divergence.sequence,
        # Why the tail cannot be undone row by row, if it cannot.
        obstacle=obstacle(tail, reading),
    )


def _folder_of_longer_tail(parent: Path, prefix: str, tail: list[Change[Gtid]]) -> Path | None:
    """Return the folder in which `tail` was saved before a start truncated its end, or None.

    The GTIDs are compared, because a write after the truncation takes a saved sequence again. It
    has the server ID of a later start.
    """
    gtids = {each.gtid for each in tail}
    for path in sorted(parent.glob(f"{prefix}*/{SQL_NAME}")):
        saved_end = path.parent.name.removeprefix(prefix).partition("-")[0]
        if not saved_end.isdecimal() or int(saved_end) <= tail[-1].gtid.sequence:
            continue
        # A later transaction in the file shows that the last one of `tail` is complete there.
        with path.open("rb") as file:
            saved_gtids = {each for each in gtids_in(file) if each.domain == DOMAIN}
        if gtids < saved_gtids:
            return path.parent
    return None


def make_folder(usual: Path, last: str) -> Path:
    """Create or reuse the folder for a tail that ends with the GTID `last`, and return its path.

    A repaired node uses sequences again, so another tail may already have the usual name. Only the
    agent's user can read the folder, as it will hold application rows.
    """
    folder, number = usual, 1
    while (note := folder / "last-gtid.txt").exists() and note.read_text() != last:
        number += 1
        folder = usual.with_name(f"{usual.name}-{number}")
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    folder.chmod(0o700)
    replace_durably(note, last.encode())
    return folder


def keep_files(folder: Path, files: list[Path], message: str) -> None:
    """Copy the newest raw logs, which a start may truncate in place, and sync all saved files."""
    raw = files[-RAW_FILES_KEPT:]
    for path in raw:
        shutil.copy2(path, folder / path.name)
    if message:
        replace_durably(folder / "mariadb-binlog.txt", message.encode())
    for name in (SQL_NAME, READABLE_NAME, *(path.name for path in raw)):
        with (folder / name).open("rb") as file:
            os.fsync(file.fileno())
    sync_directory(folder)
    sync_directory(folder.parent)
