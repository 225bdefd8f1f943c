"""Runs a temporary MariaDB or MySQL server on restored data, under the recorded settings.

It has no network, and starts neither events nor replication by itself.

The *recorded* settings are the primary's server variables, which the archive keeps with a backup.
The archive is not trusted, so only those that `variables.trusted` accepts are used. `lent` gives
directories to the server's user for the duration of a block.
"""

import os
import re
import secrets
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pymysql

from primacy.engines.lending import lent
from primacy.engines.mariadb import variables
from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.backup.recording import values_of
from primacy.engines.mariadb.backup.source import LONG_STATEMENT_S, connected
from primacy.engines.mariadb.connection import Connection, Target, connect, open_socket, rows
from primacy.engines.mariadb.installation import check_access
from primacy.engines.mariadb.recovery.orphaned_transactions import (
    ROLLBACK_OPTIONS,
    have_prevented_start,
)
from primacy.engines.mariadb.settings import Programs
from primacy.engines.mariadb.upgrade_step import upgrade_tables
from primacy.engines.process import program_path
from primacy.engines.programs import BlockingProgram, Owner, Sandbox, run_blocking, start_blocking
from primacy.errors import Unavailable

POLL_S = 0.1
ACCOUNT = "primacy_restore"
# The server ID is the highest, which no node has, so that the applier skips no event as its own.
_OPTIONS = (
    "--skip-networking",
    "--skip-log-bin",
    "--server-id=4294967295",
    "--relay-log=relay",
    "--event-scheduler=OFF",
    "--max-allowed-packet=1G",
    "--innodb-flush-log-at-trx-commit=0",
    "--innodb-buffer-pool-load-at-startup=OFF",
    "--innodb-strict-mode=OFF",  # It only refuses, and the log does not say if a client lifted it.
    "--log-bin-trust-function-creators=ON",
    "--sql-mode=",
)


@dataclass(frozen=True, slots=True)
class Running:
    """A temporary server that is ready, with an open connection in `sql`."""

    program: BlockingProgram
    sql: Connection
    socket: Path
    account: Login
    unmet: dict[str, str]
    """The recorded values that this server does not accept."""

    def pause(self) -> None:
        _pause(self.program)

    def connect(self) -> Connection:
        """Open a further connection."""
        target = Target(
            login=self.account, where=self.socket, connect_s=60.0, read_s=LONG_STATEMENT_S
        )
        with ExitStack() as stack:
            connection = connect(target, stack.enter_context(open_socket(target)))
            stack.pop_all()
        return connection


@dataclass(frozen=True, slots=True, kw_only=True)
class ScratchServer:
    programs: Programs
    options: Sequence[str]
    values: Mapping[str, str]
    """The settings that the archive has recorded."""
    configured: Mapping[str, str] | None
    """Variables from the cluster's configuration. Without one, no plugin can be loaded."""
    owner: Owner = None

    @contextmanager
    def running(self, data: Path, *, is_upgrading: bool = False) -> Iterator[Running]:
        """Run a server that only its own user can reach, and shut it down cleanly.

        With `is_upgrading`, its system tables are first upgraded to the version of the programs.
        """
        # The prefix satisfies password policies that demand both cases and a symbol.
        account = Login(ACCOUNT, f"Aa-{secrets.token_hex(14)}")
        name = f"{ACCOUNT}@localhost"
        with ExitStack() as stack:
            private = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-")))
            (private / "start.sql").write_text(
                f"CREATE USER {name} IDENTIFIED BY '{account.password}';\n"
                f"GRANT ALL ON *.* TO {name};\n"
            )
            socket = private / "db.sock"
            # The system's temporary directory may be in memory, and too small for a sort.
            sorts = Path(stack.enter_context(tempfile.TemporaryDirectory(".tmp", dir=data.parent)))
            (private / "tmp").symlink_to(sorts)  # The option would split a path at its colons.
            sandbox = Sandbox((private, sorts), variables.environment(self.values))
            argv = [*self._command(private), f"--datadir={data}", f"--socket={socket}"]
            program = program_path(argv[0])
            owner = stack.enter_context(lent(self.owner, program, data, private, sorts))
            check_access(argv[0], data, owner, advised=data.parent)
            if owner is None and os.geteuid() == 0:
                argv.append("--user=root")

            def start(*options: str) -> BlockingProgram:
                starting = start_blocking([*argv, *options], data, owner=owner, sandbox=sandbox)
                return stack.enter_context(starting)

            try:
                server = _when_ready(start())
            except Unavailable as error:
                if not have_prevented_start(error):
                    raise
                # The data has prepared transactions that no log decides. The start that rolls them
                # back may exit afterwards (`recovery/orphaned_transactions.py`).
                try:
                    server = _when_ready(start(*ROLLBACK_OPTIONS))
                except Unavailable:
                    server = _when_ready(start())
            if is_upgrading:
                upgrade_tables(self.programs, account, socket, data, owner)
            with connected(socket, account, LONG_STATEMENT_S) as sql:
                yield Running(server, sql, socket, account, self._complete_settings(sql))
                rows(sql, f"DROP USER IF EXISTS {name}")
            server.process.terminate()
            server.wait()

    def _command(self, private: Path) -> list[str]:
        argv = [self.programs.server, "--no-defaults", *self.programs.server_options]
        recorded = variables.trusted(self.values)
        argv += [f"--loose-{name}={text}" for name, text in recorded.items() if text]
        if self.configured is None:
            argv.append(f"--plugin-dir={self._own_plugins(private / 'plugins')}")
        argv += [f"--{name}={text}" for name, text in (self.configured or {}).items()]
        argv += [*_OPTIONS, *self.options]
        argv += [f"--init-file={private}/start.sql", f"--tmpdir={private}/tmp"]
        return [*argv, f"--secure-file-priv={private}"]

    def _own_plugins(self, directory: Path) -> Path:
        """Make a plugin directory with only the libraries that primacy's options name.

        Otherwise the server would load every library that the data's own tables name.
        """
        directory.mkdir()
        for name in variables.OWN_LIBRARIES:
            if any(name in each for each in self.options):
                (directory / name).symlink_to(_plugin_directory(self.programs, self.owner) / name)
        return directory

    def _complete_settings(self, sql: Connection) -> dict[str, str]:
        """Set what has no option, and return the values in which the server still differs."""
        recorded = variables.trusted(self.values)

        def differences() -> dict[str, str]:
            actual = values_of(sql)
            return {name: text for name, text in recorded.items() if actual.get(name, text) != text}

        for name, text in differences().items():
            with suppress(pymysql.MySQLError):
                rows(sql, f"SET GLOBAL {name} = %s", int(text) if text.isdecimal() else text)
        return differences()


@cache
def _plugin_directory(programs: Programs, user: Owner) -> Path:
    argv = [programs.server, "--no-defaults", *programs.server_options, "--verbose", "--help"]
    with tempfile.TemporaryFile() as text, lent(user, program_path(argv[0])) as owner:
        run_blocking(argv, Path("/"), sink=text, owner=owner)
        text.seek(0)
        return Path(os.fsdecode(re.findall(rb"(?m)^plugin-dir +(.+)$", text.read())[-1]))


def _when_ready(server: BlockingProgram) -> BlockingProgram:
    while "ready for connections" not in server.output():
        _pause(server)
    return server


def _pause(server: BlockingProgram) -> None:
    """Wait for `POLL_S`, and raise if the server exits."""
    with suppress(subprocess.TimeoutExpired):
        server.process.wait(POLL_S)
        raise server.failure()
