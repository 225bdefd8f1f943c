"""Watches the programs with which a node would next start its server.

A package manager replaces them under the running server, which then may fail to load its own
libraries. A vendor's fix can keep the version number, so the server's file is compared as well.

The engine calls `refresh` regularly, and `added_to` puts the result into its observation. A
*replacement* means that the installed server is not the running one. It is *settled* once the files
have not changed for `SETTLED_AFTER_S`, so that the package manager has probably finished.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from primacy.clock import Clock
from primacy.codes import FindingCode
from primacy.engines.api import Observation
from primacy.engines.installations import program_version
from primacy.engines.process import ServerProcess, file_stamp
from primacy.engines.programs import Owner
from primacy.engines.trust import LIBRARY_FOLDERS
from primacy.errors import Rejected
from primacy.model import Finding
from primacy.replication.records import Replacement
from primacy.runtime.files import last_change_ns

SETTLED_AFTER_S = 30.0


@dataclass(frozen=True, slots=True)
class _Reading:
    """The installed programs at one moment. `stamp` identifies the server's file."""

    directory: str = ""
    version: str = ""
    stamp: str = ""
    changed_ns: int = 0


class InstalledPrograms:
    """The last reading of the programs, compared with those of the running server."""

    def __init__(self, process: ServerProcess, clock: Clock) -> None:
        self._process = process
        self._clock = clock
        self._reading = _Reading()
        self._unchanged_since_s = clock.now_s()
        self._is_settled = False
        self._refusal: tuple[Finding, ...] = ()

    @property
    def version(self) -> str:
        """The installed version, or "" if the server's program is missing or does not run."""
        return self._reading.version

    @property
    def changed_ns(self) -> int:
        """When a program or library was last changed, on the wall clock."""
        return self._reading.changed_ns

    def refresh(self, find_server: Callable[[], str], owner: Owner) -> None:
        """Read the files. `find_server` raises `Rejected` if programs are missing. Blocks."""
        try:
            server = Path(find_server())
        except Rejected:
            directory = self._reading.directory
            reading = _Reading(directory, changed_ns=last_change_ns([Path(directory)]))
        else:
            prefix = server.resolve().parent.parent
            folders = filter(Path.is_dir, (prefix / name for name in ("bin", *LIBRARY_FOLDERS)))
            changed_ns = last_change_ns([server, server.parent, *folders])
            version = program_version(server, owner)
            reading = _Reading(str(server.parent), version, file_stamp(str(server)), changed_ns)
        now_s = self._clock.now_s()
        if reading != self._reading:
            self._unchanged_since_s = now_s
        self._is_settled = now_s - self._unchanged_since_s >= SETTLED_AFTER_S
        self._reading = reading

    def replacement(self, running_version: str) -> Replacement | None:
        """Describe the installed programs if they have replaced those of the running server.

        Returns None if the server runs these programs, or if none is running.
        """
        reading = self._reading
        if not (running_version and reading.directory):
            return None
        # `program_stamp` identifies the file that was started. An empty value is unknown, here and
        # in the version, and does not count as a difference.
        is_same_file = self._process.program_stamp in ("", reading.stamp)
        if is_same_file and reading.version in ("", running_version):
            return None
        return Replacement(reading.directory, self._is_settled)

    def refuse(self, what: str, hint: str) -> Rejected:
        """Return an error about a wrong major version, and show it as a finding until `accept`."""
        self._refusal = (
            Finding(
                "database",
                "critical",
                what,
                hint,
                is_problem=True,
                code=FindingCode.VERSION_REFUSED,
            ),
        )
        return Rejected(what, hint=hint)

    def accept(self) -> None:
        self._refusal = ()

    def added_to(self, seen: Observation) -> Observation:
        """Return the observation with what is known about the installed programs.

        If a wrong version keeps the server from running, a new copy of the data would not help.
        """
        return replace(
            seen,
            installed_version=self.version,
            replacement=self.replacement(seen.version),
            findings=(*self._refusal, *seen.findings),
            is_copy_useless=seen.is_copy_useless or bool(self._refusal and not seen.version),
        )
