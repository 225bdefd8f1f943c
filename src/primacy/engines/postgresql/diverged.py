"""Saves the WAL that a node has beyond the cluster's history, and removes it with pg_rewind.

A former primary can have WAL that its successor never received. The *fork* is the LSN at which its
timeline leaves the successor's history. `save_diverged` keeps what follows for the operator, and
`rewind` then takes these steps:

1. Replay all local WAL, and make a checkpoint on both nodes, since pg_rewind goes by their control
   files. Then stop the server.
2. Mark the data as *torn*, and run pg_rewind.
3. Recover with the primary's WAL until the data is consistent.
4. Record the new position, and remove the mark.

Between steps 2 and 4, the files are a mixture of both histories. A torn node can neither seal nor
follow, so an interrupted rewind ends in a new copy.

On version 15, pg_rewind needs a checkpoint on the node's last timeline. A new primary therefore
completes one right after its promotion, even if it still waits for a replica. A node without one is
copied.

`history.starts` has each timeline with its first LSN, and `history.branches` adds its epoch as a
third item. In a result, `own_count` counts primacy's own transactions, and `parts_at` is the first
LSN that is not shared. `server.lacks_sql` marks a server that runs but refuses connections.
"""

import asyncio
import hashlib
import re
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from primacy.engines.api import Branch, Diverged
from primacy.engines.postgresql import catalog
from primacy.engines.postgresql.config_file import Role
from primacy.engines.postgresql.connection import SESSION, peer_pool
from primacy.engines.postgresql.server import START_S, Server
from primacy.engines.postgresql.server_log import is_removed_wal
from primacy.engines.postgresql.settings import AGENT_ROLE
from primacy.engines.postgresql.standby import Standby
from primacy.engines.postgresql.timelines import History, format_lsn, parse_lsn, segment_name
from primacy.engines.postgresql.upstream import SOURCE_SILENT_S, read_upstream
from primacy.errors import Conflict, Corrupt, Unavailable
from primacy.model import Epoch, Finding, NodeId
from primacy.runtime.files import sync_directory, sync_file
from primacy.runtime.tasks import watched
from primacy.runtime.threads import to_its_end

RELATIONS_MAX = 1000
WATCH_EVERY_S = 1.0
LISTING_NAME = "records.txt"
REWIND_READS_TIMELINE_VERSION = 16
"""Earlier versions of pg_rewind take a server's timeline from its last checkpoint only."""

# Takes apart a line of pg_waldump such as `rmgr: Heap len (rec/tot): 59/59, tx: 750, lsn:
# 0/1000028, prev 0/1000000, desc: INSERT ...`.
_RECORD = re.compile(r"rmgr: (\w+) .*?tx: +(\d+), lsn: (\S+), prev \S+ desc: (\w+)(.*)")
_BEFORE_ANY_CHANGE = re.compile(
    "pg_rewind: error: (connection to server|could not fetch file list)"
)
_DATABASE = "SELECT ARRAY[datname, quote_ident(datname)] FROM pg_database WHERE oid = %s::oid"
_TABLES = """
SELECT array_agg(oid::regclass::text) FROM pg_class
WHERE pg_relation_filenode(oid) = ANY(%s::oid[]) AND relkind IN ('r', 'm')
  AND relnamespace::regnamespace::text NOT IN ('pg_catalog', 'primacy')
"""


@dataclass(slots=True)
class Tally:
    """Counts the transactions in the output of pg_waldump."""

    commits: int = 0
    own_commits: int = 0
    relations: set[tuple[int, int]] = field(default_factory=set)
    """The database and file number of each changed table."""
    _own: set[str] = field(default_factory=set)
    """The open transactions that primacy has labelled as its own with a logical message."""

    def add(self, line: str) -> None:
        if not (found := _RECORD.match(line)):
            return
        manager, xid, _, kind, detail = found.groups()
        if manager == "LogicalMessage" and 'prefix "primacy"' in detail:
            self._own.add(xid)
        elif manager == "Transaction" and kind in ("COMMIT", "COMMIT_PREPARED", "PREPARE"):
            self.commits += 1
            self.own_commits += xid in self._own
            self._own.discard(xid)
        elif manager.startswith("Heap") and xid != "0" and len(self.relations) < RELATIONS_MAX:
            pairs = re.findall(r"rel \d+/(\d+)/(\d+)", detail)  # Tablespace/database/file.
            self.relations.update((int(database), int(file)) for database, file in pairs)


async def save_diverged(server: Server, branches: Sequence[Branch]) -> Diverged:
    """Compare a stopped node's WAL with the newest primary's history, and save what differs.

    1. The result is empty if the node is already in the newest epoch.
    2. It is uncertain if the local WAL cannot be read.
    3. `Unavailable` is raised if that primary does not answer, or is in another epoch.
    4. The result is empty if there is no fork, or if the node has another database system.
    5. Otherwise it describes the saved WAL. It has an `obstacle` to a rewind if either node has
       removed WAL that this would need.
    """
    wal = server.wal
    newest = max(branches, key=lambda each: each.epoch, default=None)
    try:
        ours = wal.history()
        if newest is None or ours.epoch == newest.epoch:
            return Diverged()
        end = await wal.end()
    except (Corrupt, Unavailable) as error:
        return Diverged(is_certain=False, obstacle=error.what)
    with peer_pool(server.settings, newest.node) as sql:
        state = await read_upstream(sql)
    theirs = state.history
    if theirs.epoch != newest.epoch:
        raise Unavailable(f"{newest.node} is not in epoch {newest.epoch}", hint="Try again.")
    fork = ours.fork_from(theirs, end)
    if fork is None or state.system != wal.system_identifier:
        return Diverged()
    # After `pg_promote()` on this node, only its own history has a further branch.
    # The result belongs to the first epoch of their history that this node lacks.
    epoch = Epoch(min((e for _, _, e in theirs.branches - ours.branches), default=newest.epoch))
    digest = hashlib.sha256(f"{ours.timeline} {fork} {end}".encode()).hexdigest()[:8]
    ident = f"{server.settings.node}-{epoch}-{digest}"
    listing = server.layout.diverged / ident / LISTING_NAME
    tally, is_complete = await _save(server, ours, range(fork, end), state.segment_bytes, listing)
    obstacle = "" if is_complete else "the WAL at the point of divergence has been recycled"
    if state.has_removed(fork):
        obstacle = f"{newest.node} no longer has the WAL at {format_lsn(fork)}"
    return Diverged(
        ident=ident,
        epoch=epoch,
        # WAL without any commit has to be rewound too, so it counts as one internal transaction.
        count=tally.commits or 1,
        own_count=tally.own_commits if tally.commits else int(is_complete),
        first=format_lsn(fork),
        last=format_lsn(end),
        tables=await _table_names(server, newest.node, tally.relations),
        path=str(listing),
        is_certain=is_complete,
        parts_at=fork + 1,
        obstacle=obstacle,
    )


async def save_history(server: Server, ident: str) -> Diverged:
    """Save all WAL of the current history that a closed primary still has."""
    history = server.wal.history()
    # The first timeline is that of the data from which the history began, so start at the second.
    span = range(history.starts[1][1], (await server.sample()).flushed)
    listing = server.layout.diverged / ident / LISTING_NAME
    tally, is_complete = await _save(server, history, span, server.wal.segment_bytes, listing)
    return Diverged(
        ident=ident,
        epoch=history.epoch,
        count=tally.commits,
        own_count=tally.own_commits,
        first=format_lsn(span.start),
        last=format_lsn(span.stop),
        tables=await _table_names(server, server.settings.node, tally.relations),
        path=str(listing),
        is_certain=is_complete,
    )


async def _save(
    server: Server, history: History, span: range, size: int, listing: Path
) -> tuple[Tally, bool]:
    """List the records in `span`, and copy their segments if they hold a client's commit.

    Returns their tally, and whether all segments were still there. `size` is that of a segment.
    """
    tally = Tally()
    is_complete = True
    segments = list[Path]()
    ends = [start for _, start in history.starts[1:]] + [span.stop]
    listing.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with listing.open("w", encoding="utf-8") as file:

        def record(line: str) -> None:
            if line.startswith("rmgr:"):
                file.write(line)
                tally.add(line)

        for (timeline, start), end in zip(history.starts, ends, strict=True):
            first = max(start, span.start)
            last = min(end, span.stop)
            if first >= last:
                continue
            paths = {
                max(lsn, first): server.wal.directory / segment_name(timeline, lsn, size)
                for lsn in range(first - first % size, last, size)
            }
            present = {lsn: path for lsn, path in paths.items() if path.exists()}
            is_complete &= present == paths
            segments += present.values()
            await server.wal.dump(timeline, min(present, default=first), size, on_line=record)
    await to_its_end(sync_file, listing)
    await to_its_end(sync_directory, server.layout.diverged)
    if tally.commits > tally.own_commits or not is_complete:
        for path in segments:
            copy = listing.with_name(path.name)
            await to_its_end(shutil.copyfile, path, copy)
            await to_its_end(sync_file, copy)
    return tally, is_complete


async def _table_names(
    server: Server, primary: NodeId, relations: set[tuple[int, int]]
) -> tuple[str, ...]:
    """Look the changed files up on the primary. Tables that it does not have are left out."""
    names: list[str] = []
    for oid in {database for database, _ in relations}:
        with suppress(Unavailable), peer_pool(server.settings, primary) as sql:
            if found := await sql.value(_DATABASE, oid):
                name, quoted = found
                files = [file for database, file in relations if database == oid]
                with peer_pool(server.settings, primary, name) as inside:
                    names += [f"{quoted}.{e}" for e in await inside.value(_TABLES, files) or ()]
    return tuple(sorted(names))


async def _run_pg_rewind(server: Server, primary: NodeId, login: Mapping[str, str]) -> str:
    """Run pg_rewind and return its output. Its progress is shown as a finding."""
    loop = asyncio.get_running_loop()
    conditions = server.notices.conditions

    def report(line: str) -> None:
        if found := re.search(r"\((\d+)%\) copied", line):
            message = f"its data is being rewound: {found[1]}% copied"
            shown = [Finding("database", "warning", message, "Wait until it has finished.")]
            loop.call_soon_threadsafe(conditions.__setitem__, "rewind", shown)

    try:
        return await server.programs.run(
            *("pg_rewind", "-D", server.layout.pgdata, "--no-ensure-shutdown", "--progress"),
            server=("--source-server", primary),
            login=login,
            on_line=report,
        )
    finally:
        conditions.pop("rewind", None)


async def _shut_down(server: Server) -> None:
    """Stop the server. If that is cancelled, kill it, so that a retry does not find it exiting."""
    try:
        await server.stop()
    except asyncio.CancelledError:
        await server.kill()
        raise


async def _recover(server: Server, standby: Standby, primary: NodeId) -> int:
    """Make rewound data consistent with the primary's WAL, and return the end of that WAL."""
    control = await server.programs.control_data(server.layout.pgdata)
    consistent_at = parse_lsn(control["Minimum recovery ending location"])
    with peer_pool(server.settings, primary) as sql:
        await sql.value(catalog.MARKER)  # A closed primary might not flush its WAL that far.
    await watched(
        server.start(Role(upstream=primary, is_repairing=True)),
        _watch_recovery(server, standby, consistent_at),
    )
    # A server that refuses connections cannot be detached while it runs, so restart it without an
    # upstream.
    if server.lacks_sql:
        await _shut_down(server)
        await server.start()
    return await standby.detach()


async def _watch_recovery(server: Server, standby: Standby, consistent_at: int) -> None:
    """Raise `Unavailable` once the primary fails to supply the WAL that recovery waits for.

    A receiver starts only when the local WAL is used up, so its error means that recovery waits.
    """
    clock = server.clock
    served_s = clock.now_s()
    while True:
        await clock.sleep(WATCH_EVERY_S)
        if not server.process.is_alive():
            continue
        if server.wal_end >= consistent_at:  # It has had a whole round to accept connections.
            server.lacks_sql = True
        # `stream` has this node's positions as the primary's WAL sender sees them, or is None.
        before = server.stream
        await standby.ask_upstream(AGENT_ROLE)
        error = server.log.receiver_error()
        if not error or server.stream not in (None, before):
            served_s = clock.now_s()
        if is_removed_wal(error) or clock.now_s() - served_s >= SOURCE_SILENT_S:
            raise Unavailable(f"recovery gets no WAL: {error}", hint="The node will be copied.")


async def rewind(server: Server, standby: Standby, primary: NodeId, epoch: Epoch) -> None:
    """Rewind a running standby to the primary's history, and leave it running and detached."""
    seals = server.seals
    await standby.drain()
    with peer_pool(server.settings, primary) as sql:
        await sql.value("CHECKPOINT", within_s=START_S)
        login = {**SESSION, "dbname": sql.database}
    # With no restartpoint left to make, the shutdown records the true end of replay, which is as
    # far as pg_rewind looks for changed blocks.
    if server.lacks_sql:
        await _shut_down(server)
        await server.start()
    else:
        await server.sql.value("CHECKPOINT", within_s=START_S)
    control = await server.programs.control_data(server.layout.pgdata)
    is_known = int(control["Latest checkpoint's TimeLineID"]) == server.wal.history().timeline
    if not is_known and server.version < REWIND_READS_TIMELINE_VERSION:
        raise Conflict("its last timeline has no checkpoint", hint="The node will be copied.")
    await _shut_down(server)
    await to_its_end(seals.mark_rewinding, epoch)
    try:
        output = await _run_pg_rewind(server, primary, login)
    except Unavailable as error:
        if _BEFORE_ANY_CHANGE.search(error.what):
            await to_its_end(seals.mark_repaired)
        raise
    if "no rewind required" in output:
        raise Conflict("pg_rewind did not find the diverged WAL", hint="The node will be copied.")
    try:
        end = await _recover(server, standby, primary)
    except BaseException:
        await server.kill()
        raise
    # Record the new end of the log as the node's position, and that the data is no longer torn.
    await to_its_end(seals.reset_to, server.wal.position(end))
    await to_its_end(seals.mark_repaired)
