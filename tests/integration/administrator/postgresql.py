"""A PostgreSQL administrator, who logs in with a superuser role of their own."""

import re
import secrets
import time
from contextlib import closing, suppress

import psycopg
from tests.integration.administrator import postgresql_actions, postgresql_statements
from tests.integration.administrator.administrator import WITHIN_S, Administrator, becomes_true
from tests.integration.administrator.checks import status

from primacy.engines.postgresql.programs import find_bin_dir
from primacy.local.engines.postgresql import superuser

ROLE = "dba"
HEARTBEAT = "SELECT number FROM primacy.heartbeat WHERE id = 1"
REPAIR_S = 20
OPTIONS = (
    f"-c statement_timeout={WITHIN_S}s -c lock_timeout=0 -c idle_session_timeout=0"
    " -c idle_in_transaction_session_timeout=0 -c default_transaction_read_only=off"
    r" -c default_transaction_isolation=read\ committed -c search_path=public"
)
"""Overrides the defaults that actions change."""


class PostgresAdministrator(Administrator):
    actions = postgresql_statements.actions | postgresql_actions.actions
    settings = {  # noqa: RUF012 - never changed.
        "postgresql": {"settings": {"max_connections": 50, "max_standby_streaming_delay": "15min"}}
    }

    def prepare(self):
        self.password = secrets.token_hex(12)
        with superuser(self.cluster.config, self.cluster.primary) as connection:
            connection.execute(f"CREATE ROLE {ROLE} SUPERUSER LOGIN PASSWORD '{self.password}'")
        self.sql(
            "CREATE TABLE orders (id serial PRIMARY KEY, note text)",
            "INSERT INTO orders (note) SELECT md5(n::text) FROM generate_series(1, 5000) n",
        )

    def login(self, node=None, database="app"):
        """Return a connection string that leads directly to a node, by default the primary."""
        port = self.cluster.config.node(node or self.cluster.primary).database_port
        return f"host=127.0.0.1 port={port} dbname={database} user={ROLE} password={self.password}"

    def session(self, node=None, database="app"):
        """Connect, waiting for a server that is starting. The session may die with its server."""
        deadline_s = time.monotonic() + WITHIN_S
        while True:
            try:
                login = self.login(node, database)
                return closing(psycopg.connect(login, autocommit=True, options=OPTIONS))
            except psycopg.OperationalError:
                if time.monotonic() > deadline_s:
                    raise
                time.sleep(0.2)

    def sql(self, *statements, node=None, database="app"):
        rows = []
        with self.session(node, database) as connection:
            for statement in statements:
                cursor = connection.execute(statement)
                rows = cursor.fetchall() if cursor.description else []
        return rows

    def follow(self, finding):
        found = re.fullmatch(r"In the database (\w+), run: (.+)", finding["remedy"])
        if found:
            self.sql(found[2], database=found[1])
        return bool(found)

    def check_heartbeat(self):
        """The heartbeat advances again by itself, or after the remedy that `status` gives."""
        numbers = set()

        def has_advanced():
            with suppress(psycopg.Error):
                numbers.update(self.sql(HEARTBEAT, database="postgres"))
            return len(numbers) > 1

        if not becomes_true(has_advanced, REPAIR_S):
            findings = status(self)["findings"]
            assert any(map(self.follow, findings)), f"the heartbeat stands still: {findings}"
            assert becomes_true(has_advanced), f"the remedy does not work: {findings}"

    def path(self, name):
        return find_bin_dir() / name

    def tool(self, name, *arguments, database="app"):
        """Run a client program against the primary."""
        argv = [self.path(name), "-d", self.login(database=database), *arguments]
        return self.program(*argv, env={"PGPASSWORD": self.password})


ADMINISTRATOR = PostgresAdministrator
