"""The durable record of a crash whose checks have not finished. All methods block.

The server's recovery erases the signs of a crash, and the agent may itself die before it has
checked the result. `checks.py`, or MySQL's `xa_check.py`, therefore saves this record before it
launches the server, and removes it only after the checks. A record of another incarnation is
ignored, because that data has been replaced. An unreadable one counts as damage.
"""

from contextlib import suppress

import msgspec

from primacy.engines.damage import NodeDamage
from primacy.engines.layout import Layout
from primacy.engines.mariadb.recovery.truncation import CutLimit
from primacy.engines.node_state import replace_durably
from primacy.engines.seals import Seals
from primacy.runtime import checked_json
from primacy.runtime.files import sync_directory

NOTE_NAME = "crash.json"
EARLIER_XA_MARKER = "primacy-xa-recovery"
"""Data of releases up to 0.6.0 has `xa_from` in this file of the data directory."""


class Crash(msgspec.Struct, frozen=True, kw_only=True):
    """What the checks need to know from before the server's recovery. Repeated crashes add up."""

    incarnation: str
    is_checked: bool = False
    finding: str = ""
    """The damage that the checks have found. The record remains until the store has it."""
    xa_from: str = ""
    """The first log file that may have an unfinished XA statement, if there is one."""
    cut_limits: frozenset[CutLimit] = frozenset()
    """The transactions that a truncation of the log must not have removed."""


class CrashRecord:
    def __init__(self, layout: Layout, seals: Seals) -> None:
        self._path = layout.notes / NOTE_NAME
        self._xa_marker = layout.data / EARLIER_XA_MARKER
        self._seals = seals
        self._crash: Crash | None = None
        self._is_read = False
        self._has_reported = False
        """Whether this agent has passed the record's finding on."""

    @property
    def crash(self) -> Crash | None:
        """The crash of the present copy of the data, if one is recorded."""
        incarnation = self._seals.notes.incarnation
        if not self._is_read:
            self._crash, self._is_read = self._read(incarnation), True
        return self._crash if self._crash and self._crash.incarnation == incarnation else None

    def save(self, crash: Crash) -> None:
        replace_durably(self._path, checked_json.encode(crash))
        self._crash, self._is_read = crash, True
        self._remove_xa_marker()

    def remove(self) -> None:
        self._remove_xa_marker()
        with suppress(FileNotFoundError):
            self._path.unlink()
            sync_directory(self._path.parent)
        self._crash = None

    def close(self, damage: NodeDamage) -> None:
        """Note that the checks are done. The record remains only if damage has been reported."""
        if damage.finding:
            incarnation = self._seals.notes.incarnation
            self.save(Crash(incarnation=incarnation, is_checked=True, finding=damage.finding))
            self._has_reported = True
        else:
            self.remove()

    def report_finding(self, damage: NodeDamage) -> None:
        """Report damage that an earlier agent has found, and forget it once the store has it."""
        with suppress(OSError):  # The next observation tries again.
            if (crash := self.crash) is None or not crash.finding:
                return
            if not self._has_reported:
                damage.report(crash.finding)
                self._has_reported = True
            # The finding is cleared once the store has its mark.
            elif crash.is_checked and not damage.finding:
                self.remove()

    def _remove_xa_marker(self) -> None:
        with suppress(FileNotFoundError):
            self._xa_marker.unlink()
            sync_directory(self._xa_marker.parent)

    def _read(self, incarnation: str) -> Crash | None:
        with suppress(FileNotFoundError):
            return Crash(incarnation=incarnation, xa_from=self._xa_marker.read_text())
        try:
            return checked_json.decode(self._path.read_bytes(), Crash)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError as error:
            return Crash(incarnation=incarnation, finding=f"{self._path} cannot be read: {error}")
