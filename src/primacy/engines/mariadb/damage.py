"""Notices damaged InnoDB pages, and checks tablespaces with the server's own `innochecksum`.

A server that reads a damaged page says so in its log, and MySQL then crashes. Clients can get text
into that log, so a message only starts the check. The files are passed on standard input, because a
running server has locked them. A page that is being written can look damaged, so it must fail
twice.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from primacy.clock import Clock
from primacy.engines.damage import NodeDamage, damaged_copy
from primacy.engines.mariadb.recovery.definition_files import lost_definition
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.process import program_path
from primacy.engines.programs import run_collecting
from primacy.errors import Rejected
from primacy.telemetry import Sink

LOOK_EVERY_S = 1.0
READ_BYTES_MAX = 1 << 20
CONFIRM_AFTER_S = 0.5

COMPLAINT = re.compile(
    r"page corruption|Failed to read page|is corrupted|Page read from tablespace is corrupted",
    re.IGNORECASE,
)
_AT_START = re.compile(
    r"Binlog has bad magic number|Found \d+ prepared transactions|Data structure corruption"
)
"""Recovery has failed, because it cannot read the binary log or InnoDB's own files."""
_TABLESPACE = re.compile(r"'\./([^']+\.ibd)'")
_BAD_PAGE = re.compile(r"Fail: page:* ?(\d+) invalid")
_FLAGS_AT = 54
"""The offset of a tablespace's flags in its first page."""
_ENCRYPTED_IN_MYSQL = 1 << 13
"""MySQL's innochecksum cannot check a tablespace with this flag."""


class InnoDbDamage(NodeDamage):
    """Checks the local server's files.

    The base class schedules `_check_data` and reports its result, which describes the damage or is
    empty.
    """

    def __init__(self, settings: MariaDbSettings, clock: Clock, events: Sink) -> None:
        super().__init__(settings.layout, self._check_data, clock, events)
        self._settings = settings
        self._named: set[str] = set()
        """The tablespaces that the log has named since the last check."""
        self.further_check: Callable[[], Awaitable[str]] | None = None
        """Looks for damage that only this kind of server can have, once all pages have passed."""

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Report a server that cannot start because one of its files is damaged."""
        try:
            yield
        except Rejected as error:
            if match := _AT_START.search(error.what):
                self.report(f'its server cannot recover, and says "{match[0]}"')
            raise

    async def watch_log(self) -> None:
        log = self._settings.layout.server_log
        offset = log.stat().st_size if log.exists() else 0
        while True:
            await self._clock.sleep(LOOK_EVERY_S)
            with suppress(OSError):
                if log.stat().st_size != offset:
                    text, offset = await asyncio.to_thread(_read_from, log, offset)
                    self._read_complaints(text)

    def _read_complaints(self, text: str) -> None:
        for line in filter(COMPLAINT.search, text.splitlines()):
            self._named.update(_TABLESPACE.findall(line))
            self.request_check("the server has logged a damaged page")

    async def check_definitions(self) -> str:
        """Describe an empty definition file, or return an empty string.

        It looks twice, because a file that the server is just writing is empty too.
        """
        data = self._settings.layout.data
        if not await asyncio.to_thread(lost_definition, data):
            return ""
        await self._clock.sleep(CONFIRM_AFTER_S)
        return await asyncio.to_thread(lost_definition, data)

    async def _check_data(self) -> str:
        if lost := await self.check_definitions():
            return lost
        data = self._settings.layout.data
        named, self._named = {data / each for each in self._named}, set()
        files = await asyncio.to_thread(_tablespaces, data)
        files.sort(key=lambda path: path not in named)
        damage = await self._first_damage(data, files, named)
        return damage or (await self.further_check() if self.further_check else "")

    async def check_copy(self, folder: Path, donor: str) -> None:
        """Raise `DamagedCopy` if a page in `folder` fails its checksum."""
        files = await asyncio.to_thread(_tablespaces, folder)
        if damage := await self._first_damage(folder, files):
            raise damaged_copy(donor, damage)

    async def _first_damage(
        self, folder: Path, files: Iterable[Path], named: Container[Path] = ()
    ) -> str:
        for path in files:
            if (page := await self._bad_page(path, is_named=path in named)) is None:
                continue
            await self._clock.sleep(CONFIRM_AFTER_S)
            if await self._bad_page(path, is_named=path in named) == page:
                return f"page {page} of {path.relative_to(folder)} fails its checksum"
        return ""

    async def _bad_page(self, path: Path, *, is_named: bool) -> int | None:
        """Return the number of a page that fails its checksum, or None if none is found.

        MariaDB can write a new tablespace's other pages before its first. Without the format that
        the first page states, they all look damaged. Such a file is therefore checked only if the
        server's log has named it (`is_named`).
        """
        is_mysql = self._settings.dialect.engine == "mysql"
        with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            header = os.pread(file.fileno(), _FLAGS_AT + 4, 0)
            if is_mysql and int.from_bytes(header[_FLAGS_AT:]) & _ENCRYPTED_IN_MYSQL:
                return None
            if not (is_mysql or is_named or any(header)):
                return None
            argv = [self._program(), "-"]
            _, output = await run_collecting(argv, stdin=file, owner=self._settings.owner)
            return int(match[1]) if (match := _BAD_PAGE.search(output)) else None
        return None

    def _program(self) -> str:
        """Prefer the program of the server's own installation."""
        folder = Path(program_path(self._settings.installed.server)).parent
        beside = (each / "innochecksum" for each in (folder, folder.with_name("bin")))
        return str(next((each for each in beside if each.exists()), "innochecksum"))


def _tablespaces(folder: Path) -> list[Path]:
    return sorted(folder.rglob("*.ibd"))


def _read_from(log: Path, offset: int) -> tuple[str, int]:
    """Return the next whole lines and the offset after them. A log that has shrunk is new."""
    with log.open("rb") as file:
        start = offset if offset <= file.seek(0, os.SEEK_END) else 0
        file.seek(start)
        content = file.read(READ_BYTES_MAX)
    # A line that fills the whole read is taken as it is, so that reading goes on.
    whole = content.rfind(b"\n") + 1 or (len(content) if len(content) == READ_BYTES_MAX else 0)
    return content[:whole].decode(errors="replace"), start + whole
