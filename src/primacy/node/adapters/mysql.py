"""Connects the MySQL engine to the configuration and to the checks before a start.

The adapter is MariaDB's, except for the programs, their checks and the backups. `node/adapter.py`
describes the methods.
"""

import os
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from primacy.config import Config, Problem
from primacy.config.mariadb import BinlogServer
from primacy.engines.archiving import BackupSource
from primacy.engines.mariadb.installation import Version
from primacy.engines.mariadb.settings import Programs
from primacy.engines.mysql.settings import MySqlSettings
from primacy.engines.process import SEARCH_PATH
from primacy.engines.programs import server_owner
from primacy.model import NodeId
from primacy.node.adapters.mariadb import MariaDbAdapter, is_installed
from primacy.node.programs import output_of
lazy from primacy.engines.mysql.backup import MySqlBackupSource, MySqlRestorer
lazy from primacy.verification.statements.restored import judge

VERSION_MIN = (8, 4, 0)
INSTALL = (
    "Install MySQL 8.4 or later and set mysql.server to its full path. For example:"
    " micromamba create -p /opt/mysql -c conda-forge mysql-server=8.4 mysql-client=8.4"
)


class MySqlAdapter(MariaDbAdapter):
    """The `EngineAdapter` of MySQL."""

    server_units = ("mysql.service", "mysqld.service")
    settings_class = MySqlSettings
    engine_class = "primacy.engines.mysql.engine:MySqlEngine"
    check_arguments = ("--validate-config",)

    def section(self, config: Config) -> BinlogServer:
        return config.mysql

    def programs(self, config: Config) -> Programs:
        path = ":".join([*os.get_exec_path(), SEARCH_PATH])
        server = shutil.which(config.mysql.server, path=path) or config.mysql.server
        binlog = shutil.which(config.mysql.binlog, path=f"{Path(server).parent}:{path}")
        return Programs(server=server, binlog=binlog or config.mysql.binlog)

    def backup_source(self, config: Config, node: NodeId) -> BackupSource:
        return MySqlBackupSource(self.settings(config, node))

    def restorer(self, config: Config | None) -> MySqlRestorer:
        if config is not None:
            of_series = partial(self.programs_of, config)
            section = self.section(config)
            owner = server_owner(section.user)
            return MySqlRestorer(
                self.installed(config), of_series, section.variables, owner, judge=judge
            )
        programs = Programs(server=shutil.which("mysqld") or "mysqld")
        return MySqlRestorer(programs, owner=server_owner("mysql"), judge=judge)

    def versions(self, config: Config) -> list[str]:
        owner = server_owner(self.section(config).user)
        return [f"server {output_of(self.installed(config).server, '--version', owner=owner)}"]

    def _missing_programs(self, config: Config) -> Iterator[Problem]:
        programs = self.installed(config)
        for key, program in (("mysql.server", programs.server), ("mysql.binlog", programs.binlog)):
            if not is_installed(program):
                yield Problem(key, repr(program), f"not found. {INSTALL}")
            elif Path(program).resolve().name.startswith("mariadb"):
                yield Problem(key, repr(program), f"this is MariaDB's program. {INSTALL}")
        if not is_installed("tar"):
            yield Problem("MySQL's programs", "tar", "not found. Install GNU tar")

    def _version_problem(self, version: Version | None) -> str:
        return version_problem(version)


def version_problem(version: Version | None) -> str:
    if version is None or version >= VERSION_MIN:
        return ""
    return f"MySQL {'.'.join(map(str, version))} is not supported. {INSTALL}"
