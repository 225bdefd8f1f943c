"""Rounds on linked sites, at each of which clients count, load tables and change them."""

import json
import random
import time
from contextlib import closing
from dataclasses import replace
from functools import partial

from tests.integration.crash.dialects import column, query
from tests.integration.crash.groups.bed import GroupBed
from tests.integration.crash.ledger import COMMITS, Rows, read_tables
from tests.integration.crash.work import Work, commit_row, next_key

import primacy
from primacy.health.drill.connections import open_connection
from primacy.replication.suspicion import CRASHED

WORK = ("update", "delete", "rewrite", "drop", "index", "truncate", "savepoints", "contention")
MARIADB_WORK = ("copy", "partition", "large-value")
STATEMENT_BYTES_MAX = 4 << 20


class SiteWork(Work):
    def _transfer(self, site: str) -> None:
        """Add to a counter, and record that. MariaDB cannot merge, so each site has a row there."""
        bed = self._bed
        row = 0 if bed.server == "sqlite" else bed.nodes.index(site)
        with bed.routed(site) as connection:
            while not self._is_over.wait(self._rng.uniform(0, 2 * bed.setup.commit_every_s)):
                key = next_key()
                query(connection, "BEGIN", f"INSERT INTO transfers VALUES ({key}, {row})")
                query(connection, f"UPDATE accounts SET total = total + {key} WHERE id = {row}")
                with bed.increments.adding(key, (row,)):
                    query(connection, "COMMIT")
                bed.report.count("Work done", "increment")


class Sites(GroupBed):
    """Clients choose among `nodes`, which here are the sites."""

    kind = "sites"

    def prepare(self) -> None:
        work = WORK if self.server == "sqlite" else WORK + MARIADB_WORK
        bytes_max = min(self.setup.statement_bytes_max, STATEMENT_BYTES_MAX)
        self.setup = replace(self.setup, work=work, statement_bytes_max=bytes_max)
        self.increments = Rows()
        self.grow(3 if self.setup.shape == "ring" else 2)
        self.group.start()
        self._urls = {name: member.url for name, member in self.group.members.items()}
        self.nodes = list(self._urls)
        with self.routed() as connection:
            query(
                connection,
                *self.dialect.create(COMMITS),
                "CREATE TABLE accounts (id INTEGER PRIMARY KEY, total BIGINT NOT NULL)",
                "CREATE TABLE transfers (id INTEGER PRIMARY KEY, account INTEGER)",
                "INSERT INTO accounts VALUES (0, 0), (1, 0), (2, 0)",
            )
        if self.server == "sqlite":
            self.run("conflicts", "rule", "accounts.total", "counter")
        self.run("link", "verify")
        self.say(f"{self.server}, {self.setup}")

    def routed(self, first: str = "", *, migrates: bool = False):
        url = self._urls[first or self.nodes[0]]
        if self.server == "sqlite":
            return closing(primacy.connect(url, isolation_level=None))
        return closing(open_connection(url))

    def play(self, number: int) -> None:
        rng = random.Random(f"{self.setup.seed}/{number}")
        self.say(f"round {number}: a fault")
        work, victims = SiteWork(self, number), self.draw_victims(rng)
        with work.running():
            with work.busy():
                self.wait(work.has_loaded, "a bulk load is acknowledged")
                time.sleep(rng.uniform(0.2, 3))
                work.expects_errors = True
                self.strike(victims, sorted(set(work.under_way)), rng)
                time.sleep(rng.uniform(0, 3))  # The other sites go on.
            self.recover(victims, rng)
        self._check()

    def _commit_last(self, site: str) -> int:
        with self.routed(site) as connection:
            return self.dialect.finish_transactions(connection) and commit_row(self, connection)

    def _has_commits(self, site: str, keys: set[int]) -> bool:
        with self.routed(site) as connection:
            if keys <= set(column(connection, f"SELECT id FROM {COMMITS} WHERE id >= {min(keys)}")):
                return True
        links = json.loads(self.output_of(self.group.members[site], "link", "status").stdout)
        stopped = [each for each in links.get("links", ()) if each["state"] == "stopped"]
        if stopped and CRASHED in stopped[0]["error"]:  # Its log may lack a change.
            self.output_of(self.group.members[site], "link", "resolve", "--keep", site)
            return False
        assert not stopped, f"a link of {site} has stopped: {stopped[0]['error']}"
        return False

    def _catch_up(self) -> None:
        lasts = {self.wait(partial(self._commit_last, it), f"{it} commits") for it in self.nodes}
        for site in self.nodes:
            self.wait(partial(self._has_commits, site, lasts), f"{site} has all last commits")

    def _drop_undecided(self) -> None:
        """Drop the tables whose last change had no answer, if each site has one of its outcomes.

        A MariaDB site stops its links if its log may lack a change, such as one of partitions.
        The manual then has the operator make the sites equal.
        """
        undecided = {name: each for name, each in self.ledger.tables.items() if len(each) > 1}
        for site in self.nodes:
            with self.routed(site) as connection:
                copy = read_tables(connection, self.dialect)
            for name, states in undecided.items():
                assert copy.get(name) in states, f"at {site}, {name} has neither outcome"
        with self.routed() as connection, self.ledger.changing(dict.fromkeys(undecided)):
            query(connection, *(f"DROP TABLE IF EXISTS {name}" for name in undecided))
        self.report.count("Faults", "reported as missing from a site's log")

    def _check(self) -> None:
        """Every site has exactly what the ledger allows, once it has the last commit of each."""
        self._catch_up()
        self.watch()
        if self.logs.has_incomplete_log:
            self.logs.has_incomplete_log = False
            self._drop_undecided()
            self._catch_up()
        for site in self.nodes:
            with self.routed(site) as connection:
                copy = read_tables(connection, self.dialect)
                added = {key: (row,) for key, row in query(connection, "SELECT * FROM transfers")}
                totals = query(connection, "SELECT id, total FROM accounts")
            self.ledger.decide(copy)
            differences = list(self.ledger.differences(copy))
            assert not differences, f"at {site}, {'; '.join(differences)}"
            self.increments.decide(added)
            assert added == self.increments.rows, f"at {site}, increments are missing or surplus"
            for row, total in totals:
                expected = sum(key for key, each in added.items() if each == (row,))
                assert total == expected, f"at {site}, counter {row} is off by {total - expected}"
        self.watch()

    def finish(self) -> None:
        self.run("link", "verify")
