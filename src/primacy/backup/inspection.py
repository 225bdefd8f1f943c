"""Verifies an archive and searches its log. All calls block."""

import re
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from primacy.backup.archive import Archive
from primacy.backup.catalog import SPARE, Catalog
from primacy.backup.restoring import Plan, keys_at, read_chunks, replay, scratch_directory
from primacy.engines.archiving import LoggedTransaction, LogPoint, Restorer
from primacy.engines.seed import Report
from primacy.errors import Corrupt, NotFound

PROBLEMS_SHOWN = 20


def verify(
    archive: Archive, plan: Plan, engine: Restorer, parent: Path | None, report: Report
) -> tuple[LogPoint, str]:
    """Check every object that a restore could need, then restore `plan` and check the result."""
    catalog = plan.catalog
    if problems := [*catalog.problems, *catalog.missing_keys, *_damage(archive, catalog, report)]:
        more = f"; and {len(problems) - PROBLEMS_SHOWN} more" * (len(problems) > PROBLEMS_SHOWN)
        raise Corrupt(
            "; ".join(problems[:PROBLEMS_SHOWN]) + more,
            hint="Take a new base backup with `primacy backup create`.",
        )
    keys_at(archive, archive.catalog(), None)  # Those in `catalog` may have been pruned by now.
    with scratch_directory(parent) as scratch:
        reached = replay(archive, plan, engine, scratch / "data", report)
        return reached, engine.check(scratch / "data", report)


def _damage(archive: Archive, catalog: Catalog, report: Report) -> Iterator[str]:
    names = [name for base in catalog.whole_bases for name in base.part_names]
    names += [each.name for each in catalog.logs] + [name for name, _ in catalog.key_copies]
    names.append(catalog.head.name + SPARE)
    for number, name in enumerate(names):
        report(f"checking object {number + 1} of {len(names)}")
        try:
            deque(archive.read(name), maxlen=0)
        except NotFound:
            continue  # Pruned since the listing.
        except Corrupt as error:
            yield error.what


def find(
    archive: Archive, catalog: Catalog, engine: Restorer, text: str, since_s: float, report: Report
) -> Iterator[LoggedTransaction]:
    """Yield the recoverable transactions that contain `text`, with only the matching statements."""
    wanted = _normalized(text)
    for span in catalog.ranges:
        base = span.base
        for each in catalog.bases:
            if base.sequence < each.sequence <= span.last.sequence and each.time_s < since_s:
                base = each
        chunks = read_chunks(archive, catalog.logs_after(base.sequence), base.sequence, report)
        for found in engine.transactions(base.info, chunks):
            matches = tuple(sql for sql in found.statements if wanted in _normalized(sql))
            if matches and found.time_s >= since_s and found.before.sequence >= base.sequence:
                yield replace(found, statements=matches)


def _normalized(sql: str) -> str:
    return " ".join(re.sub(r"[\"`;\[\]]|\bif (not )?exists\b", "", sql.casefold()).split())
