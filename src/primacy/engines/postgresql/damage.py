"""Reports the pages that have failed PostgreSQL's own checksums.

The server verifies every page that it reads for a query or a base backup, and counts the failures.
A user can raise an error with the same SQLSTATE, but cannot raise that count.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from primacy.engines.damage import NodeDamage, damaged_copy
from primacy.engines.postgresql.server import Server
from primacy.errors import PrimacyError
from primacy.telemetry import Sink

_FAILURES = """
SELECT coalesce(sum(checksum_failures), 0) || ' ' || coalesce(max(checksum_last_failure)::text, '')
  || '|' || coalesce(string_agg(coalesce(datname, '(shared)'), ', ' ORDER BY datname), '')
FROM pg_stat_database WHERE checksum_last_failure >= pg_postmaster_start_time()
"""
_AT_START = re.compile(
    r'invalid page in block|incorrect checksum in control file|pg_control": read \d+ of'
)
_IN_A_COPY = re.compile(r"checksum (error|verification fail)")


class PageDamage(NodeDamage):
    """Reports damage to the agent. The node's own check is a look at the server's count.

    `report`, from `NodeDamage`, keeps a description for the agent and ignores an empty one.
    """

    def __init__(self, server: Server, events: Sink) -> None:
        super().__init__(server.layout, self._new_failures, server.clock, events)
        self._server = server
        self._failures = ""

    async def look(self) -> None:
        """Report any checksum failures since the last look. The engine calls this regularly."""
        self.report(await self._new_failures())

    async def _new_failures(self) -> str:
        """Describe the failures since the server started, or return "" if nothing has changed.

        The description has no count or time, so reading a known page again is no new finding.
        """
        previous, self._failures = (self._failures, str(await self._server.sql.value(_FAILURES)))
        databases = self._failures.partition("|")[2]
        if not databases or self._failures == previous:
            return ""
        return f"a page has failed its checksum in the database {databases}"

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Report a server that cannot start because a page or the control file is damaged."""
        try:
            yield
        except PrimacyError as error:
            if _AT_START.search(error.what):
                self.report(error.what)
            raise

    @contextmanager
    def cloning(self, donor: str) -> Iterator[None]:
        """Wrap a clone: raise `DamagedCopy` if a page of the donor fails its checksum.

        After a successful clone, what was found in the previous data is forgotten.
        """
        try:
            yield
        except PrimacyError as error:
            if _IN_A_COPY.search(error.what):
                raise damaged_copy(donor, error.what) from error
            raise
        self.note_new_data()
