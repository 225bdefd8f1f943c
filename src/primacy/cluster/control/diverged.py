"""List, show and dismiss transactions that were saved when a node's log diverged.

The store holds a record of each set. The files are on the node that saved them and remain there
after the record is dismissed. Damaged data that was replaced has such a record too, but its node
deletes it once it is dismissed.
"""

import itertools
from pathlib import Path

import msgspec

from primacy.cluster.control.answers import (
    DivergedAnswer,
    DivergedListAnswer,
    DivergedTextAnswer,
)
from primacy.cluster.control.requests import ControlContext
from primacy.cluster.suspects import read_suspects
from primacy.coordination.api import Delete, Put, Store, Txn, unchanged
from primacy.coordination.records import read_prefix
from primacy.errors import Conflict, NotFound, Rejected, Unavailable
from primacy.model import Epoch, NodeId
from primacy.replication.records import DIVERGED_PREFIX, DivergedRecord, decoded, encoded, node_key
from primacy.replication.suspicion import SUSPECTS_PREFIX, SuspectRecord

READABLE_NAME = "readable.sql"
"""The readable listing, saved next to the SQL file that replays the transactions."""
LINES_SHOWN_MAX = 500
LINE_SHOWN_MAX = 2000
"""Characters per line. A row can be megabytes long, and the agent must keep renewing its lease."""


async def list_diverged(store: Store) -> DivergedListAnswer:
    """List all entries, including dismissed ones, oldest first."""
    records = list((await read_prefix(store, DIVERGED_PREFIX, DivergedRecord)).values())
    records.sort(key=lambda each: (each.wall_s, each.ident))
    return DivergedListAnswer(diverged=[diverged_answer(each) for each in records])


async def find_diverged(store: Store, ident: str) -> DivergedAnswer:
    """Return the entry with this id, or raise `NotFound`."""
    known = list((await read_prefix(store, DIVERGED_PREFIX, DivergedRecord)).values())
    for record in known:
        if record.ident == ident:
            return diverged_answer(record)
    names = ", ".join(each.ident for each in known) or "none"
    raise NotFound(f"there is no diverged entry {ident!r}", hint=f"Known entries: {names}.")


async def dismiss(context: ControlContext, ident: str | None) -> DivergedListAnswer:
    """Hide an entry from `status`, or all entries if `ident` is None.

    If `ident` is the name of a node whose data is marked as suspected, that mark is removed
    instead.
    """
    if ident is not None:
        if (mark := (await read_suspects(context.store)).get(NodeId(ident))) is not None:
            return await _withdraw(context, mark)
        await find_diverged(context.store, ident)
    dismissed: list[DivergedAnswer] = []
    for item in (await context.store.range(DIVERGED_PREFIX, is_prefix=True)).items:
        record = decoded(DivergedRecord, item.value)
        if record.dismissed_wall_s or (ident is not None and record.ident != ident):
            continue
        seen = msgspec.structs.replace(record, dismissed_wall_s=context.clock.wall_s())
        written = await context.store.txn(
            Txn(compares=(unchanged(item.key, item.mod),), then=(Put(item.key, encoded(seen)),))
        )
        if not written.is_success:
            raise Conflict(
                f"{record.ident} was just updated by its node",
                hint="Review it again, then dismiss it.",
            )
        dismissed.append(diverged_answer(seen))
    return DivergedListAnswer(diverged=dismissed)


async def _withdraw(context: ControlContext, mark: SuspectRecord) -> DivergedListAnswer:
    """Remove the mark on a node's data, and answer with a stand-in entry for that node."""
    await context.store.txn(Txn(then=(Delete(node_key(SUSPECTS_PREFIX, mark.node)),)))
    record = DivergedRecord(
        ident=mark.node,
        node=mark.node,
        epoch=Epoch(0),
        count=0,
        wall_s=mark.wall_s,
        dismissed_wall_s=context.clock.wall_s(),
    )
    return DivergedListAnswer(diverged=[diverged_answer(record)])


def readable_path(answer: DivergedAnswer) -> Path:
    saved = Path(answer.path)  # PostgreSQL saves a text listing instead of SQL.
    return saved if saved.suffix == ".txt" else saved.parent / READABLE_NAME


def read_text(answer: DivergedAnswer) -> DivergedTextAnswer:
    """Read the first lines of an entry's readable file, with blocking I/O.

    Raises `Unavailable` if the file is not on this host.
    """
    if answer.why_replaced:
        return DivergedTextAnswer(facts=answer, text="", more_lines=0)
    path = readable_path(answer)
    try:
        with path.open(encoding="utf-8", errors="replace") as file:
            text = "".join(_shown(line) for line in itertools.islice(file, LINES_SHOWN_MAX))
            return DivergedTextAnswer(facts=answer, text=text, more_lines=sum(1 for _ in file))
    except FileNotFoundError:
        raise Unavailable(
            f"{path} is not on this host",
            hint=f"Node {answer.node} saved it: run this on that node's host, or ask its agent.",
        ) from None
    except PermissionError as error:
        raise Rejected(
            f"{path} cannot be read: {error.strerror}", hint="Run this as the agent's user."
        ) from error


def _shown(line: str) -> str:
    more = len(line) - LINE_SHOWN_MAX
    return line if more <= 0 else f"{line[:LINE_SHOWN_MAX]}... ({more} characters more)\n"


def diverged_answer(record: DivergedRecord) -> DivergedAnswer:
    return DivergedAnswer(
        id=record.ident,
        node=record.node,
        epoch=record.epoch,
        count=record.count,
        own_count=record.own_count,
        first=record.first,
        last=record.last,
        tables=list(record.tables),
        path=record.path,
        is_certain=record.is_certain,
        ended=record.ended,
        obstacle=record.obstacle,
        is_errant=record.is_errant,
        saved_at_s=record.wall_s,
        dismissed_at_s=record.dismissed_wall_s or None,
        why_replaced=record.why_replaced,
    )


def diverged_line(answer: DivergedAnswer) -> str:
    """Summarise an entry in one line for `status`."""
    if answer.is_uncompared:
        return f"{answer.node}: {answer.why_replaced}"
    if answer.why_replaced:
        kept = f"; the old files are in {answer.path}" if answer.path else ""
        return f"{answer.node}: repaired from the other nodes ({answer.why_replaced}){kept}"
    least = "" if answer.is_certain else "at least "
    how = ", written on it while it was a replica," if answer.is_errant else ""
    return (
        f"{answer.node}: {least}{answer.count} diverged transaction(s){how} saved in {answer.path}."
        f" `primacy diverged show {answer.id}`, then `dismiss`"
    )
