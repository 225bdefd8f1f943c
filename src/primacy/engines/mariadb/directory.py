"""Creates MariaDB's data directory and the files that the server needs to start.

A directory that primacy did not create is never modified. A new one is put in place by an atomic
rename.

New data is built in `incoming` (see `engines/directory.py`), in one of three ways: by
`mariadb-install-db`, by a clone, or from a *seed*, which is an existing server's directory or the
output of a restore. A seed loses its logs and replication state, and gains primacy's tables and
accounts. `prepare` runs before every start, and writes the option file and the start script.

The *mark* is the file that says to which cluster, node and incarnation a directory belongs. An
argument `further` has additional SQL statements, such as those that create the first user.
`settings.further` has the server variables from the configuration.
"""

import os
import pwd
import subprocess
from collections.abc import Sequence
from pathlib import Path

import msgspec

from primacy.engines.api import ServerState
from primacy.engines.directory import DataDirectory, Mark, new_incarnation
from primacy.engines.lending import change_owner
from primacy.engines.mariadb import first_user, transaction_registry
from primacy.engines.mariadb.accounts import (
    PASSWORD_VERSIONS,
    agent_user,
    bootstrap_sql,
    configured_start_sql,
    start_sql,
    write_secrets,
)
from primacy.engines.mariadb.config_file import server_config
from primacy.engines.mariadb.option_names import is_one_of
from primacy.engines.mariadb.recovery.definition_files import remove_placeholders
from primacy.engines.mariadb.seed import remove_history
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.sites.identity import renew_identity
from primacy.engines.mariadb.tls import tls_files
from primacy.engines.mariadb.variables import STORED, unquoted
from primacy.engines.node_state import replace_durably
from primacy.engines.process import program_path
from primacy.engines.seed import copy_tree, discard_seed, move_seed, require_seed
from primacy.errors import Rejected, Unavailable
from primacy.model import ORIGIN, Epoch, Position
from primacy.runtime.activity import activity
from primacy.runtime.files import PRIVATE, replace_file

INSTALL_S = 300.0
"""How long the server may make no progress while it installs a directory or recovers a seed."""
OUTPUT_CHARS_MAX = 2000
FORMAT_VARIABLES = ("lower_case_table_names", "innodb_page_size", "innodb_data_file_path")
_CHOOSE_ENGINE = {"default_storage_engine", "default_tmp_storage_engine", "enforce_storage_engine"}
"""These are not passed to the installer, because they can name a plugin that it does not load."""


class ServerMark(Mark, frozen=True, kw_only=True):
    """The ownership mark, with facts about the data that the server does not keep."""

    pending_gtid: str = ""
    """A clone's position, to be given to the server at its first start."""
    base_epoch: int = 0
    base_sequence: int = 0
    """The position of the data after a clone or a rewind.

    The log begins there, so earlier epoch rows are in the tables but not in the log.
    """


class Directory(DataDirectory[ServerMark]):
    """The files of one node. The methods block, so call them from a thread."""

    def __init__(self, settings: MariaDbSettings) -> None:
        super().__init__(
            settings.layout,
            cluster=settings.cluster,
            node=settings.node,
            engine=settings.dialect.engine,
            marks=ServerMark,
        )
        self._settings = settings
        self._files = settings.layout

    @property
    def unix_user(self) -> str | None:
        """The user to run the server as, or None for the agent's own user."""
        return self._settings.unix_user if os.geteuid() == 0 else None

    def prepare(self, settings: MariaDbSettings | None = None) -> None:
        """Write folders, secrets and the option file, from `settings` if this start has its own."""
        layout = self._files
        layout.root.mkdir(parents=True, exist_ok=True)
        version = PASSWORD_VERSIONS[0]
        write_secrets(layout.secrets, self._settings.cluster_secret, self._settings.node, version)
        layout.guard.mkdir(mode=0o700, exist_ok=True)
        layout.run.mkdir(exist_ok=True)
        if self.unix_user is not None:
            os.chown(layout.run, 0, pwd.getpwnam(self.unix_user).pw_gid)
            layout.run.chmod(0o1770)  # The server may add its socket, but not replace the agent's.
        layout.temporary.mkdir(mode=0o700, exist_ok=True)
        self._chown_to_server(layout.temporary)
        if not layout.server_log.exists():
            layout.server_log.touch(mode=0o640)
        self._chown_to_server(layout.server_log)
        if files := tls_files(self._settings):
            files.install()
        self._write_options(settings or self._settings)

    def _write_options(self, settings: MariaDbSettings) -> None:
        sql = start_sql(settings)
        if not transaction_registry.has_registry(settings):
            sql += f"SET SESSION autocommit = 1;\n{transaction_registry.PROBE};\n"
        statements = sql.encode() + configured_start_sql(settings)
        self._write_for_server(self._files.start_file, statements)
        self._write_for_server(self._files.config_file, server_config(settings).encode())

    def begin_start_file_with(self, sql: str) -> None:
        """Add statements for the next start. `prepare` removes them again."""
        path = self._files.start_file
        self._write_for_server(path, sql.encode() + path.read_bytes())

    def write_script(self, statements: list[str]) -> Path:
        """Write a script for one start of the server, and return its path."""
        path = self._files.root / "bootstrap.sql"
        self._write_for_server(path, "".join(f"{each};\n" for each in statements).encode())
        return path

    def _write_for_server(self, path: Path, content: bytes) -> None:
        """Write a file that only agent and server can read, as it may contain passwords."""
        mode, owner = PRIVATE, None
        if self.unix_user is not None:
            mode = 0o640
            owner = (os.geteuid(), pwd.getpwnam(self.unix_user).pw_gid)
        is_present = path.exists() and path.stat().st_mode & 0o777 == mode
        if not is_present or path.read_bytes() != content:
            replace_file(path, [content], mode=mode, owner=owner)

    def make_empty(self) -> None:
        """Create the first data directory of a cluster, empty or from the seed."""
        self.check_is(ServerState.ABSENT)
        self.prepare()
        seed = self._settings.seed
        incoming = self.clear_incoming()
        user_statements = first_user.creations(self._settings)
        if seed is None:
            self._install(incoming, user_statements)
        else:
            require_seed(seed)
            copy_tree(seed, incoming)
            self._prepare_seed(incoming, user_statements)
        self.adopt_incoming()
        if seed is not None:
            discard_seed(seed)

    def adopt_seed(self, seed: Path) -> None:
        """Replace the data with the directory `seed`, which is moved."""
        self.prepare()
        incoming = self.clear_incoming()
        move_seed(seed, incoming)
        self._prepare_seed(incoming)
        self.adopt_incoming()

    def _prepare_seed(self, incoming: Path, further: Sequence[str] = ()) -> None:
        remove_history(incoming)
        self.hand_over(incoming)
        self._convert_seed(incoming, further)

    def adopt_incoming(self, *, pending_gtid: str = "") -> None:
        """Make `incoming` the data directory with a new incarnation, setting the old one aside."""
        remove_placeholders(self._files.incoming)
        mark = ServerMark(
            engine=self.engine,
            cluster=self._settings.cluster,
            node=self._settings.node,
            incarnation=new_incarnation(),
            pending_gtid=pending_gtid,
        )
        self.adopt(mark)

    def hand_over(self, incoming: Path) -> None:
        """Make the server's user the owner of everything in `incoming`."""
        if self.unix_user is None:
            return
        account = pwd.getpwnam(self.unix_user)
        change_owner(incoming, (account.pw_uid, account.pw_gid))

    @property
    def base(self) -> Position:
        """The position after which the log begins. `ORIGIN` if never cloned or rewound."""
        mark = self.mark()
        return Position(Epoch(mark.base_epoch), mark.base_sequence) if mark else ORIGIN

    @property
    def is_clone_pending(self) -> bool:
        """Whether the data is a clone whose position has not been given to the server yet."""
        mark = self.mark()
        return mark is not None and bool(mark.pending_gtid)

    def forget_pending_gtid(self, base: Position) -> None:
        """Record that the server has the clone's position and that its log begins after `base`."""
        mark = self.mark()
        if mark is not None and mark.pending_gtid:
            self.note_base(base)

    def note_base(self, base: Position) -> None:
        """Record that the data is at `base` and that the log begins after it."""
        mark = self.mark()
        if mark is not None:
            new_mark = msgspec.structs.replace(
                mark, pending_gtid="", base_epoch=base.epoch, base_sequence=base.sequence
            )
            self.replace_mark(new_mark)

    def last_output(self) -> str:
        """Return the last errors in the server's log."""
        try:
            with self._files.server_log.open("rb") as log:
                log.seek(max(log.seek(0, os.SEEK_END) - OUTPUT_CHARS_MAX * 4, 0))
                text = log.read().decode(errors="replace")
        except FileNotFoundError:
            return "it wrote no log"
        errors = [line for line in text.splitlines() if "[ERROR]" in line]
        return " / ".join(errors[-5:]) or "its log names no error"

    def _install(self, incoming: Path, further: Sequence[str]) -> None:
        script = self._files.secrets / "bootstrap.sql"
        statements = [*further, transaction_registry.DROP]
        replace_durably(script, bootstrap_sql(self._settings, statements).encode())
        argv = [
            self._settings.installed.install,
            "--no-defaults",
            "--auth-root-authentication-method=socket",
            f"--auth-root-socket-user={agent_user()}",
            "--skip-test-db",
            "--skip-name-resolve",
            "--innodb-buffer-pool-size=16M",
            f"--extra-file={script}",
            *self._stored_options(),
        ]
        try:
            self._run_installer(argv, incoming)
        finally:
            script.unlink()

    def _convert_seed(self, incoming: Path, further: Sequence[str]) -> None:
        """Forget the data's replication history, and add primacy's tables and accounts."""
        renew_identity(incoming, is_alone=len(self._settings.peers) == 1)
        user = agent_user()
        script = (
            "DROP DATABASE IF EXISTS primacy;\nDELETE FROM mysql.gtid_slave_pos;\n"
            f"{bootstrap_sql(self._settings, further)}"
            f"CREATE USER IF NOT EXISTS '{user}'@'localhost';\n"
            f"GRANT ALL ON *.* TO '{user}'@'localhost' WITH GRANT OPTION;\n"
            # IDENTIFIED VIA unix_socket fails with --bootstrap.
            "UPDATE mysql.global_priv SET Priv = JSON_SET(JSON_REMOVE(Priv, '$.auth_or'),"
            " '$.plugin', 'unix_socket', '$.authentication_string', '')"
            f" WHERE User = '{user}' AND Host = 'localhost';\n"
        )
        self._run_installer([*self._bare_server(), "--bootstrap"], incoming, script)

    def _bare_server(self) -> list[str]:
        """The server's command, with only the settings that the stored data depends on."""
        programs = self._settings.installed
        return [programs.server, "--no-defaults", *programs.server_options, *self._stored_options()]

    def _stored_options(self) -> list[str]:
        """The configured variables that affect how data is stored, as options."""
        return [
            f"--{name}={unquoted(text)}"
            for name, text in self._settings.further.items()
            if is_one_of(name, STORED - _CHOOSE_ENGINE)
        ]

    def _run_installer(self, argv: list[str], incoming: Path, script: str = "") -> None:
        user = self.unix_user
        self._chown_to_server(incoming)
        argv = [program_path(argv[0]), *argv[1:]]
        argv += [f"--datadir={incoming}", f"--tmpdir={self._files.temporary}"]
        if user is not None:
            argv.append(f"--user={user}")
        code, output = _run_while_it_progresses(argv, script)
        if code != 0:
            output_tail = output[-OUTPUT_CHARS_MAX:].strip()
            raise Rejected(
                f"{argv[0]} failed with code {code}: {output_tail}",
                hint=f"Check that {user or agent_user()} can write to {incoming}.",
            )

    def _chown_to_server(self, path: Path) -> None:
        """Make the server's user the owner of `path`."""
        if self.unix_user is not None:
            account = pwd.getpwnam(self.unix_user)
            os.chown(path, account.pw_uid, account.pw_gid)


def _run_while_it_progresses(argv: list[str], script: str) -> tuple[int, str]:
    """Run a program with `script` as its input, and return its exit code and output.

    It is killed, and `Unavailable` is raised, after `INSTALL_S` without progress.
    """
    pipe = subprocess.PIPE
    with subprocess.Popen(
        argv, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, errors="replace"
    ) as process:
        pending_input: str | None = script
        while True:
            earlier_activity = activity(process.pid)
            try:
                output, _ = process.communicate(pending_input, timeout=INSTALL_S)
            except subprocess.TimeoutExpired as error:
                pending_input = None  # `communicate` accepts input only in its first call.
                if not activity(process.pid).has_advanced(earlier_activity):
                    process.kill()
                    raise Unavailable(
                        f"{argv[0]} has made no progress for {INSTALL_S:.0f} s",
                        hint="Check the disk.",
                    ) from error
            else:
                return process.returncode, output
