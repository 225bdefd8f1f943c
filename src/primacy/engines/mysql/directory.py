"""Creates MySQL's data directory and the files that the server needs to start.

New data is built in the directory `incoming`, either empty or from a *seed*, which is an existing
server's data. `further` are the statements that create the first user. The class overrides the
steps of `mariadb/directory.py` that differ.
"""

from collections.abc import Sequence
from pathlib import Path

from primacy.engines.mariadb.accounts import agent_user, start_sql
from primacy.engines.mariadb.directory import Directory
from primacy.engines.mariadb.seed import remove_history
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.tables import DEFINITIONS, FIRST_ROWS
from primacy.engines.mysql.gtids import GtidNotes, new_uuid
from primacy.engines.mysql.settings import server_config
from primacy.runtime.files import replace_file, sync_tree


class MySqlDirectory(Directory):
    """The files of one node. The methods block, so call them from a thread."""

    def hand_over(self, incoming: Path) -> None:
        """Give new data a new UUID, so that it never reuses a GTID, and make it durable."""
        notes = GtidNotes(uuid=new_uuid())
        notes.save(incoming)
        replace_file(incoming / "auto.cnf", [f"[auto]\nserver-uuid={notes.uuid}\n".encode()])
        super().hand_over(incoming)
        sync_tree(incoming)

    def _write_options(self, settings: MariaDbSettings) -> None:
        # The agent's operating-system user can log in even if primacy's own accounts are damaged.
        operator = f"'{agent_user()}'@'localhost'"
        statements = start_sql(settings) + (
            f"CREATE USER IF NOT EXISTS {operator} IDENTIFIED WITH auth_socket;\n"
            f"GRANT ALL ON *.* TO {operator} WITH GRANT OPTION;\n"
        )
        self._write_for_server(self._files.start_file, statements.encode())
        self._write_for_server(self._files.config_file, server_config(settings).encode())

    def _install(self, incoming: Path, further: Sequence[str]) -> None:
        options = (
            "--initialize-insecure",
            "--innodb-redo-log-capacity=16M",
            "--innodb-flush-method=nosync",  # `hand_over` syncs once, at the end.
            "--innodb-doublewrite=OFF",
        )
        statements = (*DEFINITIONS, *FIRST_ROWS, *further, "DROP USER root@localhost")
        self._run_script(incoming, options, statements)

    def _convert_seed(self, incoming: Path, further: Sequence[str]) -> None:
        """Remove the seed's replication state, and give it new tables of primacy's own."""
        options = (
            *("--skip-networking", "--socket=seed.sock", "--mysqlx=OFF"),
            *("--skip-replica-start", "--event-scheduler=DISABLED"),
        )
        statements = (
            *("DROP DATABASE IF EXISTS primacy", *DEFINITIONS, *FIRST_ROWS, *further),
            f"DROP USER IF EXISTS '{agent_user()}'@'localhost'",  # Each start creates it.
            *("RESET REPLICA ALL", "RESET BINARY LOGS AND GTIDS", "SHUTDOWN"),
        )
        self._run_script(incoming, options, statements)
        remove_history(incoming)

    def _run_script(
        self, incoming: Path, options: Sequence[str], statements: Sequence[str]
    ) -> None:
        script = self.write_script(list(statements))
        try:
            self._run_installer([*self._bare_server(), *options, f"--init-file={script}"], incoming)
        finally:
            script.unlink()
