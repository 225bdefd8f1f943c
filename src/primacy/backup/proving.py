"""Proves a base backup: restores it to the position of a sample, and compares. All calls block.

A *sample* is a set of fingerprints of live data. The replica that makes the proof takes these
steps:

1. It hashes random ranges of its own data for up to ten seconds, in one snapshot at a known
   position.
2. It stores the sample in the archive, and restores the newest backup to that position.
3. It hashes the same ranges in the result, and runs the engine's checks.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from primacy.backup.archive import Archive
from primacy.backup.catalog import SAMPLE, VERIFIED, Base
from primacy.backup.faults import LookUp, judge, record
from primacy.backup.inspection import recording_failure
from primacy.backup.restoring import plan_restore, replay
from primacy.backup.workspace import scratch_directory
from primacy.engines.archiving import ComparableRestorer, Target, abridged
from primacy.engines.programs import is_lack_of_host
from primacy.engines.seed import Report
from primacy.errors import Corrupt, Unavailable
from primacy.model import Position
from primacy.verification.model import Reader
from primacy.verification.samples import Sample, check_sample

MISMATCHES_SHOWN = 3


class ArchivedSample(msgspec.Struct, frozen=True, kw_only=True):
    """A sample with the node and the position at which it was taken."""

    format: int = 1
    node: str
    position: Position
    sample: Sample | None
    """None if no position of the archive describes the node's data exactly."""


@dataclass(frozen=True, slots=True)
class Prover:
    """Takes steps 2 and 3 with a sample that the caller has taken."""

    archive: Archive
    engine: ComparableRestorer
    reader: Callable[[Any], Reader]
    """Makes a reader from what `ComparableRestorer.opened` yields."""
    look_up: LookUp
    """Tells whether the live database has a fault too, in which case the backup is faithful."""
    report: Report

    def prove(self, base: Base, taken: ArchivedSample, parent: Path) -> str:
        """Prove `base` against the sample `taken`, and return the summary of the engine's checks.

        The data is restored below the directory `parent`, and the result is recorded in the
        archive. Raises `Corrupt` if the backup is at fault, and another error if nothing has been
        proven.
        """
        archive, engine = self.archive, self.engine
        catalog = archive.catalog()
        if not catalog.head.contains(taken.position):
            raise Unavailable(f"a failover discarded {taken.position}", hint="It is tried again.")
        archive.write(VERIFIED + base.id + SAMPLE, [msgspec.json.encode(taken)])
        with recording_failure(archive, base), scratch_directory(parent) as scratch:
            plan = plan_restore(catalog, Target(taken.position.sequence), base.id)
            engine.prepare_for_proof()  # Keeps primacy's own tables, as the node has them.
            replay(archive, plan, engine, scratch / "data", self.report)
            unreadable_tables = self._compare(base, taken, scratch / "data")
            verdict = judge(engine.check(scratch / "data", self.report), self.look_up)
        if unreadable_tables:
            summary = f"{verdict.summary}, not compared: {abridged(unreadable_tables)}"
            verdict = replace(verdict, summary=summary)
        record(archive, base.id, verdict)
        return verdict.summary

    def _compare(self, base: Base, taken: ArchivedSample, data: Path) -> list[str]:
        """Compare the restored data with the sample, and raise `Corrupt` if they differ.

        Returns the tables that were left out because they could not be read with their owners'
        rights.
        """
        if taken.sample is None:
            return []
        self.report("comparing the restored data")
        with self.engine.opened(base.info, data) as access:
            mismatches = check_sample(self.reader(access), taken.sample)
        unreadable_tables = sorted({each.table for each in mismatches if each.is_withheld})
        mismatches = [each for each in mismatches if not each.is_withheld]
        # A host that lacks disk space, memory or a library says nothing about the backup.
        if shortage := next((each for each in mismatches if is_lack_of_host(each.reason)), None):
            raise Unavailable(f"the comparison failed at {shortage}", hint="It is tried again.")
        if mismatches:
            listed = "; ".join(map(str, mismatches[:MISMATCHES_SHOWN]))
            raise Corrupt(
                f"at {taken.position}, the restored data differs from that of {taken.node} in"
                f" {len(mismatches)} of {len(taken.sample.ranges)} ranges: {listed}",
                hint="Compare the nodes with `primacy verify`.",
            )
        return unreadable_tables
