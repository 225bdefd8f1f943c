"""A MySQL administrator."""

from tests.integration.administrator import binlog_actions, binlog_statements
from tests.integration.administrator.mariadb import MariaDbAdministrator


class MySqlAdministrator(MariaDbAdministrator):
    actions = binlog_statements.actions_of("mysql") | binlog_actions.actions_of("mysql")
    settings = {"mysql": {"settings": {"max_connections": 60}}}  # noqa: RUF012 - never changed.
    is_mysql = True
    client, dump_program = "mysql", ("mysqldump", "--set-gtid-purged=OFF")
    no_timeout = "max_execution_time = 0"


ADMINISTRATOR = MySqlAdministrator
