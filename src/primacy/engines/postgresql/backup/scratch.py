"""Runs PostgreSQL's programs on restored data, without the configuration that came with it.

The server normally runs in single-user mode, in which it opens no socket, starts no subscription or
other worker, and ignores the settings of roles and databases.

Each `query` starts such a server, and finds the values of the column `result` in what it prints. A
value must be a single word, so other text is selected in hexadecimal and read with `names`.
`serving` runs a normal server instead, for comparisons.
"""

import io
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path

from primacy.engines.archiving import Settings, library_hint
from primacy.engines.postgresql.backup import parameters
from primacy.engines.postgresql.config_file import OVERRIDES_NAME
from primacy.engines.postgresql.programs import data_version
from primacy.engines.postgresql.text import decoded, encoded
from primacy.engines.programs import DIRECTORY, Sandbox, run_blocking, start_blocking
from primacy.errors import Rejected, Unavailable
lazy from primacy.engines.postgresql.readers import Access

_OPTIONS = (
    "--config-file=/dev/null",
    "--allow-in-place-tablespaces=on",
    "--dynamic-shared-memory-type=mmap",
    "--exit-on-error=on",
    "--fsync=off",  # The directory is synced once, at the end.
    "--hot-standby=off",
    "--jit=off",
    "--log-min-messages=warning",
    "--search-path=pg_catalog,pg_temp",
    "--shared-buffers=32MB",
)
_NEEDS_LIBRARY = re.compile(r"resource manager with ID \d+ not registered|shared_preload_libraries")
_PORT = "5432"
_NO_WORKERS = (
    *("--listen-addresses=", f"--port={_PORT}", "--ident-file=/dev/null", "--autovacuum=off"),
    *("--max-worker-processes=0", "--max-logical-replication-workers=0", "--exit-on-error=off"),
)
POLL_S = 0.1


def _is_ready(pid_file: Path) -> bool:
    return pid_file.read_bytes().rstrip().endswith(b"ready")


@dataclass(slots=True, kw_only=True)
class ScratchServer:
    """Runs programs on one data directory, as `owner`.

    `periods` has the settings under which the data's WAL was written.
    """

    pgdata: Path
    bin_dir: Path
    owner: tuple[int, int] | None
    periods: Sequence[Settings] = ()
    configured: Mapping[str, object] = field(default_factory=dict)
    """The parameters of the cluster's configuration file, if one was given."""
    _libraries: list[str] = field(default_factory=list)
    """The options that load the configured libraries, once the data has asked for one."""

    def run(self, name: str, *arguments: str, script: str = "") -> str:
        """Run a program in a sandbox, with `script` as its input, and return its output."""
        return run_blocking(
            [str(self.bin_dir / name), *arguments],
            self.pgdata,
            source=io.BytesIO(encoded(f"{script}\n")),
            owner=self.owner,
            sandbox=Sandbox(),
        )

    def control(self) -> dict[str, str]:
        """Return the fields of the control file, by their labels in pg_controldata."""
        return dict(re.findall(r"(?m)^(.+?): +(.*)$", self.run("pg_controldata", DIRECTORY)))

    def names(self, database: str | None, sql: str, *options: str) -> list[str]:
        """Like `query`, for a result that is encoded in hexadecimal."""
        return [decoded(bytes.fromhex(each)) for each in self.query(database, sql, *options)]

    def query(self, database: str | None, sql: str, *options: str) -> list[str]:
        """Run one line of SQL, and return the values of its column `result`.

        Without a database, it runs in any, since the user may have dropped the usual ones.
        """
        for usual in () if database else ("postgres", "template1"):
            try:
                return self._query(usual, sql, options)
            except Unavailable as error:
                if f'database "{usual}"' not in error.what:
                    raise
        return self._query(database or "template0", sql, options)

    @contextmanager
    def serving(self, superuser: str) -> Iterator[Access]:
        """Run a server with several connections, on a socket that only `owner` can reach."""
        with ExitStack() as stack:
            outer = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-")))
            (private := outer / "run").mkdir(mode=0o700)
            (private / "hba.conf").write_text("local all all trust\n")
            if self.owner:
                # The way in needs both IDs, since other programs may share one of them.
                os.chown(private, *self.owner)
                os.chown(outer, -1, self.owner[1])
                outer.chmod(0o710)
            argv = [str(self.bin_dir / "postgres"), "-D", DIRECTORY, *self.options(), *_NO_WORKERS]
            argv += [f"--unix-socket-directories={private}", f"--hba-file={private}/hba.conf"]
            stack.enter_context(self.without_overrides())
            server = stack.enter_context(
                start_blocking(argv, self.pgdata, owner=self.owner, sandbox=Sandbox((private,)))
            )
            while not any(_is_ready(each) for each in self.pgdata.glob("postmaster.pid")):
                with suppress(subprocess.TimeoutExpired):
                    server.process.wait(POLL_S)
                    raise server.failure()
            login = {"host": str(private), "port": _PORT, "user": superuser, "dbname": "postgres"}
            yield Access(lambda: nullcontext(login), lambda: data_version(self.pgdata))
            server.process.send_signal(signal.SIGINT)
            server.wait()

    def options(self) -> list[str]:
        recorded = parameters.options(self.control(), self.periods, data_version(self.pgdata))
        return [*_OPTIONS, *recorded, *self._libraries]

    def _query(self, database: str, sql: str, options: Sequence[str]) -> list[str]:
        """Run the SQL. If the data needs a library, try once more with the configured ones."""
        name = os.fsdecode(encoded(database))
        arguments = ("--single", "-D", DIRECTORY, *self.options(), *options, "--", name)
        try:
            with self.without_overrides():
                return re.findall(r'result = "(\w+)"', self.run("postgres", *arguments, script=sql))
        except Unavailable as error:
            if not _NEEDS_LIBRARY.search(error.what):
                raise
            if self._libraries or not self.configured.get(parameters.LIBRARIES):
                hint = library_hint(self.periods, f"postgresql.settings.{parameters.LIBRARIES}")
                raise Rejected(f"the data needs a library: {error.what}", hint=hint) from error
        wanted = (each for each in parameters.FROM_CONFIGURATION if each in self.configured)
        self._libraries = [f"--{name}={self.configured[name]}" for name in wanted]
        return self._query(database, sql, options)

    @contextmanager
    def without_overrides(self) -> Iterator[None]:
        """Hide what ALTER SYSTEM has set, which can name commands, libraries and directories."""
        hidden = self.pgdata / f"{OVERRIDES_NAME}.hidden"
        with suppress(FileNotFoundError):
            (self.pgdata / OVERRIDES_NAME).rename(hidden)
        try:
            yield
        finally:
            with suppress(FileNotFoundError):
                hidden.rename(self.pgdata / OVERRIDES_NAME)
