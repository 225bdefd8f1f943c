"""Creates MySQL's data directory and the files that the server needs to start."""

import os
from pathlib import Path

from primacy.engines.mariadb.accounts import agent_user, start_sql
from primacy.engines.mariadb.directory import Directory
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.tables import DEFINITIONS, FIRST_ROWS
from primacy.engines.mysql.gtids import GtidNotes, new_uuid
from primacy.engines.mysql.settings import server_config
from primacy.runtime.files import sync_directory


class MySqlDirectory(Directory):
    """The files of one node. The methods block, so call them from a thread."""

    def hand_over(self, incoming: Path) -> None:
        """Give new data a new UUID, so that it never reuses a GTID, and make it durable."""
        notes = GtidNotes(uuid=new_uuid())
        notes.save(incoming)
        (incoming / "auto.cnf").write_text(f"[auto]\nserver-uuid={notes.uuid}\n")
        super().hand_over(incoming)
        for path in incoming.rglob("*"):
            if path.is_dir():
                sync_directory(path)
                continue
            with path.open("rb") as file:
                os.fsync(file.fileno())

    def _write_options(self, settings: MariaDbSettings) -> None:
        operator = f"'{agent_user()}'@'localhost'"
        statements = start_sql(settings) + (
            f"CREATE USER IF NOT EXISTS {operator} IDENTIFIED WITH auth_socket;\n"
            f"GRANT ALL ON *.* TO {operator} WITH GRANT OPTION;\n"
        )
        self._write_for_server(self._files.start_file, statements.encode())
        self._write_for_server(self._files.config_file, server_config(settings).encode())

    def _install(self, incoming: Path) -> None:
        script = self._files.root / "bootstrap.sql"
        statements = (*DEFINITIONS, *FIRST_ROWS, "DROP USER root@localhost")
        self._write_for_server(script, "".join(f"{each};\n" for each in statements).encode())
        fixed = ("lower_case_table_names", "innodb_page_size", "innodb_data_file_path")
        further = self._settings.further
        argv = [
            self._settings.programs.server,
            "--no-defaults",
            "--initialize-insecure",
            f"--init-file={script}",
            "--innodb-redo-log-capacity=16M",
            "--innodb-flush-method=nosync",  # `hand_over` syncs once, at the end.
            "--innodb-doublewrite=OFF",
            *(f"--{name}={further[name]}" for name in fixed if name in further),
        ]
        try:
            self._run_installer(argv, incoming)
        finally:
            script.unlink()
