"""A MariaDB administrator, who logs in through each node's socket."""

import re
import time
from contextlib import contextmanager, suppress

import pymysql
from tests.integration.administrator import binlog_actions, binlog_statements
from tests.integration.administrator.administrator import WITHIN_S, Administrator

from primacy.engines.mariadb.accounts import agent_user

SESSION = "sql_select_limit = 1000000, sql_mode = '', sql_safe_updates = 0, sql_big_selects = 1"
"""Overrides the defaults that actions change."""


class MariaDbAdministrator(Administrator):
    actions = binlog_statements.actions_of("mariadb") | binlog_actions.actions_of("mariadb")
    settings = {"mariadb": {"settings": {"max_connections": 60}}}  # noqa: RUF012 - never changed.
    is_mysql = False
    client, dump_program = "mariadb", ("mariadb-dump",)
    no_timeout = "max_statement_time = 0"

    def prepare(self):
        self.sql(
            "CREATE DATABASE shop",
            "CREATE TABLE shop.orders (id INT AUTO_INCREMENT PRIMARY KEY, note TEXT)",
            "INSERT INTO shop.orders (note) VALUES " + ", ".join(["(UUID())"] * 500),
            "CREATE USER clerk IDENTIFIED BY 'Clerk-1234'",
            "GRANT SELECT ON shop.* TO clerk",
        )

    def socket(self, node=None):
        return str(self.cluster.config.state_dir(node or self.cluster.primary) / "run" / "db.sock")

    @contextmanager
    def session(self, node=None):
        """Yield a cursor, waiting for a server that is starting. It may die with its server."""
        deadline_s = time.monotonic() + WITHIN_S
        while True:
            try:
                connection = pymysql.connect(
                    unix_socket=self.socket(node),
                    user=agent_user(),
                    autocommit=True,
                    read_timeout=WITHIN_S,
                    ssl_disabled=True,
                    init_command=f"SET SESSION {SESSION}, {self.no_timeout}",
                )
                break
            except pymysql.OperationalError:
                if time.monotonic() > deadline_s:
                    raise
                time.sleep(0.2)
        try:
            yield connection.cursor()
        finally:
            with suppress(pymysql.Error):
                connection.close()

    def sql(self, *statements, node=None):
        with self.session(node) as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())

    def dump(self, *options, node=None):
        login = ("--no-defaults", f"--socket={self.socket(node)}")
        path = self.scratch / "dump.sql"
        name, *usual = self.dump_program
        self.program(name, *login, *usual, *options, f"--result-file={path}")
        return path

    def load(self, path):
        with path.open() as script:
            self.program(self.client, "--no-defaults", f"--socket={self.socket()}", stdin=script)

    def follow(self, finding):
        """Some remedies are to be run on a replica, which they name."""
        if named := re.search(r"` on (\w+)\.$", finding["remedy"]):
            self.sql(*re.findall(r"`([^`]+)`", finding["remedy"]), node=named[1])
        return named is not None


ADMINISTRATOR = MariaDbAdministrator
