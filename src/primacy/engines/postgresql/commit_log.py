"""Recognises an older or shortened commit log (`pg_xact`) before the server starts.

The commit log has no checksums, and PostgreSQL takes a transaction that it lacks for aborted. A
primary that merely reads the rows of such a transaction marks them so, and the replicas receive
these pages. The server must therefore not run on such a file at all.

Recovery repeats the commits after the last checkpoint's redo point, and that checkpoint has flushed
all earlier ones. So the last commit before the redo point must be in the file. An older copy that
lacks any flushed commit lacks that one too.

The check finds an older, shortened or deleted copy of the current file. It does not find a flipped
bit, or damage to an earlier file; each file holds about a million transactions. It looks back
through up to 64 MB of WAL with `pg_waldump`, and is skipped if that has no commit.
"""

import asyncio
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from primacy.engines.postgresql.programs import Programs
from primacy.engines.postgresql.timelines import format_lsn, parse_lsn, segment_name
from primacy.engines.postgresql.wal import Wal
from primacy.errors import Corrupt

LOOK_BACK_BYTES = (64 << 10, 1 << 20, *[16 << 20] * 4)
"""The WAL is searched backwards in parts of at most these sizes."""

_PAGES_PER_FILE = 32
_STATES_PER_BYTE = 4
_COMMITTED = 1
# Takes the transaction ID from a line of pg_waldump such as `rmgr: Transaction len (rec/tot):
# 34/34, tx: 750, lsn: 0/1000028, prev 0/1000000, desc: COMMIT ...`.
_COMMIT = re.compile(r"rmgr: Transaction [^,]*, tx: +(\d+), [^,]*, [^,]*, desc: COMMIT ")


async def check_commit_log(wal: Wal, programs: Programs, control: Mapping[str, str]) -> None:
    """Raise `Corrupt` if the commit log lacks a commit that the last checkpoint has flushed.

    `control` has the fields of the control file. Nothing is concluded from WAL that cannot be read.
    """
    pgdata = wal.directory.parent
    if (pgdata / "backup_label").exists():
        return  # Recovery will begin at an earlier checkpoint than the control file's.
    for part in _parts_before_redo(wal, control):
        if not (xid := await _last_commit(programs, part)):
            continue
        # IDs are compared modulo 2^32. The commit log need not have one that precedes oldestXID.
        is_frozen = (xid - int(control["Latest checkpoint's oldestXID"])) % 2**32 >= 2**31
        xids_per_file = int(control["Database block size"]) * _PAGES_PER_FILE * _STATES_PER_BYTE
        path = pgdata / "pg_xact" / f"{xid // xids_per_file:04X}"
        if is_frozen or await asyncio.to_thread(_is_committed, path, xid % xids_per_file):
            return
        # Confirm the commit from pg_waldump's statistics. The name of a prepared transaction could
        # have imitated a COMMIT line in the listing, but it does not appear there.
        if "Transaction/COMMIT " in await _dump(programs, f"--xid={xid}", "--stats=record", *part):
            raise Corrupt(
                f"the commit log {path} is an older or damaged copy: it lacks transaction {xid},"
                " which committed before the last checkpoint",
                hint="The node is copied again. If there is no other node, restore a backup.",
            )


def _parts_before_redo(wal: Wal, control: Mapping[str, str]) -> Iterator[tuple[str, ...]]:
    """Yield the arguments with which pg_waldump reads each part, the latest first."""
    segment_bytes = int(control["Bytes per WAL segment"])
    end = parse_lsn(control["Latest checkpoint's REDO location"])
    history = wal.history()
    for most_bytes in LOOK_BACK_BYTES:
        # A part never reaches back beyond the start of the segment in which it ends.
        start = max(end - most_bytes, (end - 1) // segment_bytes * segment_bytes)
        path = wal.directory / segment_name(history.timeline_at(end), start, segment_bytes)
        if not path.exists():
            return
        yield "--start", format_lsn(start), "--end", format_lsn(end), str(path)
        end = start


async def _last_commit(programs: Programs, part: tuple[str, ...]) -> int:
    """Return the ID of the last transaction that committed in a part, or 0 if none did."""
    commits = _COMMIT.findall(await _dump(programs, *part))
    return int(commits[-1]) if commits else 0


async def _dump(programs: Programs, *arguments: str) -> str:
    """Run pg_waldump on the transaction records, and return the end of its output.

    Every failure is tolerated, because a part that begins or ends within a record gives an error.
    """
    return await programs.run("pg_waldump", "--rmgr=Transaction", *arguments, tolerated=("",))


def _is_committed(path: Path, index: int) -> bool:
    """Whether a file of the commit log marks its transaction number `index` as committed.

    Each transaction has two bits.
    """
    try:
        with path.open("rb") as file:
            file.seek(index // _STATES_PER_BYTE)
            states = int.from_bytes(file.read(1))
    except FileNotFoundError:
        return False
    return states >> 2 * (index % _STATES_PER_BYTE) & 3 == _COMMITTED
