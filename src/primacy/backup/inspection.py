"""Verifies an archive and searches its log. All calls block.

- `verify` reads every object, restores a backup and runs the engine's checks on it.
- `spot_check` is the cheap, regular version, which tests whether some of the backups' parts exist.
- `find` lists the logged transactions that contain a text, to choose a restore's target.

Both checks *mark* what is damaged, with a note under `damaged/` in the archive, so that restores,
pruning and `status` learn of it. They remove the mark once the object is intact again.

A `Catalog` is a listing of one *history*: the backups and log between two restores in place. A
*base* is a base backup, whose *manifest* describes it and whose data is in *parts*, some of them
shared with earlier backups. A *range* is a stretch of log without a gap that follows a base. A mark
whose name begins with `VERIFIED` concerns a whole backup, such as one that could not be restored.
"""

import random
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn

from primacy.backup.archive import Archive
from primacy.backup.catalog import (
    DAMAGED,
    SPARE,
    VERIFIED,
    Base,
    Catalog,
    is_part,
)
from primacy.backup.downloading import read_chunks
from primacy.backup.faults import LookUp, Verdict, judge
from primacy.backup.parallel import SMALL_REQUESTS, in_order
from primacy.backup.restoring import Plan, replay
from primacy.backup.storage import Stored
from primacy.backup.workspace import scratch_directory
from primacy.engines.archiving import Fault, LoggedTransaction, LogPoint, Restorer
from primacy.engines.programs import ProgramFailed
from primacy.engines.seed import Report
from primacy.errors import Corrupt, NotFound, PrimacyError, Unavailable

SPOT_CHECKS = 64
"""About this many of the backups' own parts are sampled, and as many shared ones."""
_VERB_AND_NAME = re.compile(
    r"(drop (?:materialized )?\w+|alter table|insert into|delete from|update|truncate)"
    r"(?: table| concurrently| only)* (?:[\w$]+\.)?([\w$]+)"
)
"""Finds `drop table` and `orders` in `drop table shop.orders`."""
_SUMMARY_END = re.compile(r"( \((\d+ rows?|database .*)\))?")
"""What may follow the name in a summary: ` (3 rows)`, ` (database shop)` or nothing."""
PROBLEMS_SHOWN = 20


def _no_live_database(_faults: Sequence[Fault]) -> NoReturn:
    """Take the place of `look_up` on a host that cannot look for faults in the live database."""
    raise Unavailable("this host has no data node of the cluster", hint="")


def verify(
    archive: Archive,
    plan: Plan,
    engine: Restorer,
    parent: Path | None,
    report: Report,
    *,
    look_up: LookUp | None = None,
) -> tuple[LogPoint, Verdict]:
    """Check every object that a restore could need, then restore `plan` and check the result.

    A failure is recorded in the archive if that is writable, so that the cluster reports it.

    Returns the point that the restore has reached, and the verdict on the faults that the engine's
    check has found. `look_up` says whether the live database has them too. Raises `Corrupt` if an
    object is damaged or missing.
    """
    catalog = plan.catalog
    # This describes each object that turns out to be damaged or missing, by its name.
    damage: dict[str, str] = {}
    discarded = list(archive.discarded(catalog))
    for history in (catalog, *discarded):
        damage |= _damage(archive, history, report)
    # Add the problems that the listing alone shows, such as a gap in the log. The marks of earlier
    # checks are left out, because this check replaces their result. `objects` lists the whole
    # archive, so the same mapping serves every history.
    objects_without_marks = {k: v for k, v in catalog.objects.items() if not k.startswith(DAMAGED)}
    listing_problems = [
        problem
        for history in (catalog, *discarded)
        for problem in replace(history, objects=objects_without_marks).problems
    ]
    with suppress(Unavailable):
        archive.mark_some(damage)  # A limited number of marks is enough to have it reported.
    if problems := [*listing_problems, *catalog.missing_keys, *damage.values()]:
        surplus = len(problems) - PROBLEMS_SHOWN
        more = f"; and {surplus} more" if surplus > 0 else ""
        raise Corrupt(
            "; ".join(problems[:PROBLEMS_SHOWN]) + more,
            hint="Take a new base backup with `primacy backup create`.",
        )
    with recording_failure(archive, plan.base), scratch_directory(parent) as scratch:
        reached = replay(archive, plan, engine, scratch / "data", report)
        verdict = judge(engine.check(scratch / "data", report), look_up or _no_live_database)
    # No damage was found, so the marks on single objects are outdated. Of the marks on whole
    # backups, only that of the backup just restored is removed.
    repaired = [each for each in catalog.marked if not each.startswith(VERIFIED)]
    with suppress(Unavailable):
        archive.storage.delete_all(DAMAGED + each for each in [*repaired, VERIFIED + plan.base.id])
    return reached, verdict


def is_fault_of_backup(error: Exception) -> bool:
    """Whether a restore failed because of what it restored, and not of the host or the storage."""
    if isinstance(error, ProgramFailed):
        return not error.is_fault_of_host
    return isinstance(error, Corrupt)


@contextmanager
def recording_failure(archive: Archive, base: Base) -> Iterator[None]:
    """Mark a backup that cannot be restored, if the archive is writable."""
    try:
        yield
    except PrimacyError as error:
        if is_fault_of_backup(error):
            with suppress(Unavailable):
                archive.mark([VERIFIED + base.id])
        raise


def _damage(archive: Archive, catalog: Catalog, report: Report) -> dict[str, str]:
    """Read every object of one history, and describe the damaged ones by name."""
    names = [each.name for each in catalog.logs] + [name for name, _ in catalog.key_copies]
    # The history's head record is stored twice. The catalog was made from the first copy, so only
    # the spare one remains to be read.
    names += [catalog.head.name + SPARE]
    names += dict.fromkeys(name for base in catalog.bases for name in base.part_names)
    found = {}
    for number, error in enumerate(in_order(archive.damage_in, names)):
        report(f"checking object {number + 1} of {len(names)}")
        if isinstance(error, Corrupt) or (error and _is_lost_part(archive, catalog, names[number])):
            found[names[number]] = error.what + catalog.effect_of(names[number])
    return found


def _is_lost_part(archive: Archive, catalog: Catalog, name: str) -> bool:
    """Whether a missing object is a part of a backup whose manifest still exists.

    Any other missing object has been pruned or merged since the listing.
    """
    users = reversed(catalog.users_of(name))
    return is_part(name) and any(archive.storage.exists(each.name) for each in users)


def spot_check(
    archive: Archive, catalog: Catalog, rng: random.Random, known: dict[str, Stored] | None = None
) -> bool:
    """Look for some of the parts, read marked objects again, and return whether a mark changed.

    The first parts of the oldest and the newest backup are always among the candidates, since a
    bucket's lifecycle rule deletes a backup's first part first. `known` remembers the marked
    objects that have been read, until they are written again.
    """
    bases = catalog.whole_bases
    names = [each.part_name(0) for each in (*bases[:1], *bases[-1:])]
    for base in rng.sample(bases, min(len(bases), SPOT_CHECKS)):
        count = min(base.parts, max(1, SPOT_CHECKS // len(bases)))
        names += map(base.part_name, rng.sample(range(base.parts), count))
    # Sample the shared parts of the oldest backup, which uses all that remains of earlier ones.
    for base in bases[:1]:
        shared = base.part_names[base.parts :]  # A backup's own parts are listed first.
        names += shared[:1] + rng.sample(shared, min(len(shared), SPOT_CHECKS))
    names = list(dict.fromkeys(names))
    present = in_order(archive.storage.exists, names, SMALL_REQUESTS)
    absent = [name for name, is_present in zip(names, present, strict=True) if not is_present]
    lost = [name for name in absent[:PROBLEMS_SHOWN] if _is_lost_part(archive, catalog, name)]
    archive.mark(lost)
    marked = [each for each in catalog.marked if not each.startswith(VERIFIED)]
    intact = in_order(partial(_is_repaired, archive, {} if known is None else known), marked)
    repaired = [DAMAGED + name for name, is_intact in zip(marked, intact, strict=True) if is_intact]
    archive.storage.delete_all(repaired)
    return bool(lost or repaired)


def _is_repaired(archive: Archive, known: dict[str, Stored], name: str) -> bool:
    """Whether a marked object is intact now. It is read only if it differs from `known`."""
    with suppress(NotFound):
        stored = archive.storage.stat(name)
        if known.get(name) != stored:
            if archive.damage_in(name) is None:
                return True
            known[name] = stored
    return False


def find(
    archive: Archive, catalog: Catalog, engine: Restorer, text: str, since_s: float, report: Report
) -> Iterator[LoggedTransaction]:
    """Yield the recoverable transactions of which a statement contains `text`."""
    for span in catalog.ranges:
        base = span.base
        # Begin at the last backup before `since_s`, so that older log is not read.
        for each in catalog.bases:
            if base.sequence < each.sequence <= span.last.sequence and each.time_s < since_s:
                base = each
        chunks = read_chunks(archive, catalog.logs_after(base.sequence), base.sequence, report)
        for transaction in engine.transactions(base.info, chunks):
            if (
                transaction.time_s >= since_s
                and transaction.before.sequence >= base.sequence
                and any(is_match(text, sql) for sql in transaction.statements)
            ):
                yield transaction


def is_match(text: str, statement: str) -> bool:
    """Whether a logged statement contains `text`, ignoring case, spacing and quotes around names.

    Where the log has only a summary, such as `DELETE FROM t (3 rows)`, it is enough that `text`
    begins with the same verb and name.
    """
    wanted = _normalized(text)
    logged = _normalized(statement)
    if wanted in logged:
        return True
    asked = _VERB_AND_NAME.match(wanted)
    summary = _VERB_AND_NAME.match(logged)
    if asked is None or summary is None or not _SUMMARY_END.fullmatch(logged, summary.end()):
        return False
    return asked.groups() == summary.groups()


def _normalized(sql: str) -> str:
    """Put SQL in lower case with single spaces, without name quotes, `;` and IF [NOT] EXISTS."""
    return " ".join(re.sub(r"[\"`;\[\]]|\bif (not )?exists\b", "", sql.casefold()).split())
