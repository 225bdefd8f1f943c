"""What the nodes tell each other about their checks, through the store.

    key under cluster/checks/    value       written by
    reports/NODE                 Report      that node
    wanted                       a sequence  whoever waits for reports

Promotion does not depend on these records, since each node decides from its own log.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import Put, Store, Txn
from primacy.coordination.records import read
from primacy.errors import Unavailable
from primacy.model import Epoch, Incarnation, NodeId, Revision
from primacy.replication.records import PRIMARY_KEY, PrimaryRecord
from primacy.runtime.wait import wait_until
from primacy.verification.records import CHECKS_PREFIX
from primacy.verification.statements.pending import Entry

PREFIX = "cluster/checks/"
WANTED_KEY = "cluster/checks/wanted"
BACKUP_KEY = "cluster/backup/needed"
"""Written when the log may not give a restore the primary's result, to ask for a base backup."""
LISTED_MAX = 100
CHECKED_WITHIN_S = 60.0
"""How long a clone or a backup waits for its source to be checked."""


class UncheckedSource(Unavailable):
    """A node's data is not known to have the primary's results."""


class Report(msgspec.Struct, frozen=True, kw_only=True):
    incarnation: Incarnation
    epoch: Epoch
    examined: int
    """The sequence up to which the node has looked at its log and at the checks in it."""
    answers: Revision
    """The revision of the last request that the node had seen when it began to look."""
    entries: tuple[Entry, ...]
    """Up to `LISTED_MAX` of the entries that bar the copy or need the primary to act."""
    doubt_count: int


async def ask_for_reports(store: Store, sequence: int = 0) -> Revision:
    """Have every node report at once, and again when it has applied `sequence`."""
    return (await store.txn(Txn(then=(Put(WANTED_KEY, b"%d" % sequence),)))).revision


@asynccontextmanager
async def checked_source(store: Store, clock: Clock, node: NodeId) -> AsyncIterator[None]:
    """Raise `UncheckedSource` unless the node's data was checked throughout the block.

    The log of a copy begins after the statements whose results it has, so it could not know.
    """
    before = await _checked_report(store, clock, node)
    yield
    after = await _checked_report(store, clock, node)
    if (before and before.doubt_count) != (after and after.doubt_count):
        raise UncheckedSource(
            f"{node} has computed rows or changed its role while it was copied", hint="Try again."
        )


async def _checked_report(store: Store, clock: Clock, node: NodeId) -> Report | None:
    """Return None for the primary, whose results are the ones that count."""
    primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
    if primary is not None and primary.node == node:
        return None
    asked, reason = await ask_for_reports(store), "it does not report its checks"

    async def checked() -> Report | None:
        nonlocal reason
        report, _ = await read(store, CHECKS_PREFIX + node, Report)
        barring = [each for each in report.entries if each.bars_copy] if report else []
        reason = str(barring[0]) if barring else reason
        return report if report and report.answers >= asked and not barring else None

    if report := await wait_until(checked, clock, within_s=CHECKED_WITHIN_S, every_s=0.05):
        return report
    raise UncheckedSource(f"{node} cannot be copied: {reason}", hint="Try again.")
