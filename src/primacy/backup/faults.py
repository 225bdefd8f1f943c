"""Decides whether a fault in restored data is the backup's or the database's. All calls block.

A faithful backup has the faults of its source. Another backup would have them too, so they are
reported as findings about the database, and the backup counts.

To tell the two apart, the object is checked in the live database too, on the proving node. On
PostgreSQL that check runs on the primary, in a transaction that is rolled back, and installs no
extension there. A lost TOAST value is looked for by reading the table. For an InnoDB index with the
wrong number of entries, the live check counts them, because `CHECK TABLE` would disable the index.
The findings of the last verification are kept in the archive.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from primacy.backup.archive import Archive
from primacy.backup.catalog import VERIFIED
from primacy.engines.archiving import Checked, Fault, Presence
from primacy.errors import Corrupt, NotFound, Unavailable
from primacy.model import Finding

FAULTS = VERIFIED + "faults"
"""The findings of the last verification. It exists only if there were any."""
FINDINGS_MAX = 20
MESSAGE_MAX = 500

LookUp = Callable[[Sequence[Fault]], Sequence[Presence]]
"""Looks for faults in the live database; see `BackupSource.look_up`."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a verification that the backup has passed."""

    summary: str
    findings: tuple[Finding, ...] = ()
    is_confirmed: bool = True
    """False if the live database could not be asked whether it has these faults too."""


def judge(checked: Checked, look_up: LookUp) -> Verdict:
    """Return the verdict on a restored backup, given the result of the engine's checks.

    Raises `Corrupt` if only the backup has a fault, and `Unavailable` if that is not known.
    *Advice* is a fault that an application can cause in an undamaged database. If there is only
    advice, the backup passes even though the live database cannot be asked.
    """
    if not (faults := sorted(checked.faults, key=lambda each: each.is_advice)):
        return Verdict(checked.summary)
    try:
        presences = look_up(faults)
    except Unavailable as error:
        if faults[0].is_advice:  # Advice sorts last, so there is nothing else.
            return Verdict(checked.summary, _findings(faults), is_confirmed=False)
        raise Unavailable(
            f"in the restored data, {faults[0].message}. Whether the live database has this fault"
            f" too is not known, because {error.what}",
            hint="Run `primacy backup verify` on a data node of the running cluster.",
        ) from error
    shared_faults = []
    for fault, presence in zip(faults, presences, strict=True):
        if presence is Presence.PRESENT:
            shared_faults.append(fault)
        elif presence is Presence.ABSENT and fault.is_conclusive:
            raise Corrupt(
                f"in the restored data, but not in the live database, {fault.message}",
                hint="Take a new base backup with `primacy backup create`.",
            )
    return Verdict(checked.summary, _findings(shared_faults))


def _findings(faults: Sequence[Fault]) -> tuple[Finding, ...]:
    return tuple(
        Finding(
            "",  # It belongs to no named check.
            "warning" if each.is_advice else "critical",
            each.message[:MESSAGE_MAX],
            each.repair,
            not each.is_advice,  # Whether it makes `primacy status` fail.
        )
        for each in faults[:FINDINGS_MAX]
    )


def record(archive: Archive, base_id: str, verdict: Verdict) -> None:
    """Note in the archive that a backup has passed, and what is wrong with the database."""
    if not verdict.findings:
        archive.storage.delete(FAULTS)
    elif verdict.is_confirmed:
        archive.write(FAULTS, [msgspec.json.encode(verdict.findings)])
    archive.write(VERIFIED + base_id, [verdict.summary.encode()])


def recorded_findings(archive: Archive) -> tuple[Finding, ...]:
    """Return the findings of the last verification, or none if their record is damaged."""
    with suppress(Corrupt, NotFound):
        return archive.load(FAULTS, tuple[Finding, ...])
    return ()
