"""The catalog of a MariaDB or MySQL shard, from SHOW CREATE and SHOW GRANTS.

Each table, sequence, view, routine and trigger becomes an `Entry` (`base.py`), which is created by
two statements: a SET for the modes under which it is defined, and its CREATE. `mysql_accounts.py`
adds the accounts.

Equal objects must have equal texts, so whatever rightly differs between shards is removed: the next
AUTO_INCREMENT value, a DEFINER that is the shard's own registered user, and the SIGNAL that
`guards/mysql.py` has put in front of a routine's body.

The *registered user* is the one in the shard's URL, as whom primacy logs in.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Self

from primacy.errors import Rejected
from primacy.sharding.dumps import mysql_accounts
from primacy.sharding.dumps.base import Dump, Entry, Phase, Step
from primacy.sharding.query.catalog.model import is_internal
from primacy.sharding.query.catalog.mysql import GUARD_LABEL

_OBJECTS = """
SELECT IF(table_type IN ('VIEW', 'SEQUENCE'), table_type, 'TABLE'), table_name
FROM information_schema.tables WHERE table_schema = database() UNION ALL
SELECT routine_type, routine_name FROM information_schema.routines
WHERE routine_schema = database() ORDER BY 1, 2"""
_TRIGGERS = """
SELECT trigger_name, action_timing, event_manipulation, event_object_table, action_statement
FROM information_schema.triggers WHERE trigger_schema = database() ORDER BY action_order"""
_NAME = "`(?:[^`]|``)*`"
_DEFINER = re.compile(rf"^CREATE (?:ALGORITHM=\w+ )?(DEFINER={_NAME}(?:@{_NAME})? )")
"""Captures a clause such as "DEFINER=`app`@`%` " at the start of a CREATE statement."""
_GUARD = re.compile(rf"{GUARD_LABEL}: BEGIN SIGNAL [^;]*; (.*)\n; END$", re.DOTALL)
"""The block that a guard has put around a routine. It captures the original body."""


class MySqlDump(Dump):
    def read(self) -> None:
        self.session.query("SET sql_mode = '', foreign_key_checks = 0, time_zone = '+00:00'")
        [(database, user, collation, version)] = self.session.query(
            "SELECT database(), current_user(), @@collation_database, version()"
        )
        self._database = self.session.quote(database)
        self._user = "@".join(map(self.session.quote, user.rsplit("@", 1)))
        self._is_mariadb = "MariaDB" in version
        default = [f"ALTER DATABASE COLLATE {collation}"]
        objects = [self._object(*row) for row in self.session.query(_OBJECTS) if _is_users(row[1])]
        self._objects = [
            # This phase makes it precede the objects, which take their defaults from it.
            Entry("default collation", collation, default, Phase.ROLE_PROPERTY),
            *(each for each in objects if each.kind != "VIEW"),
            *_by_dependency([each for each in objects if each.kind == "VIEW"]),
            *self._triggers(),
        ]
        self.notes = []
        try:
            self._accounts = list(
                mysql_accounts.read_accounts(
                    self.session, database, self._user, is_mariadb=self._is_mariadb
                )
            )
        except Rejected:
            self._accounts = []
            self.notes = [
                "accounts and grants are neither compared nor copied, because"
                " the registered user lacks SELECT on mysql.*"
            ]

    def _object(self, kind: str, name: str) -> Entry:
        label = f"{kind.lower()} {name}"
        [row] = self.session.query(f"SHOW CREATE {kind} {self.session.quote(name)}")
        if kind in ("TABLE", "SEQUENCE"):
            sql = row[1].replace(f"nextval({self._database}.", "nextval(")
            return Entry(label, _comparable_table(sql), ["SET sql_mode = ''", sql], kind=kind)
        # SHOW CREATE VIEW has no column for the SQL mode.
        mode, sql, _, collation = ("", *row[1:4]) if kind == "VIEW" else row[1:5]
        if sql is None:
            return Entry(label, "code that the registered user may not see", (), kind=kind)
        if (definer := _DEFINER.match(sql)) and definer[1] == f"DEFINER={self._user} ":
            sql = sql[: definer.start(1)] + sql[definer.end(1) :]
        create = [f"SET sql_mode = '{mode}', collation_connection = '{collation}'"]
        create.append(_GUARD.sub(r"\1", sql))
        return Entry(label, "; ".join(create), create, kind=kind)

    def _triggers(self) -> Iterator[Entry]:
        """List the triggers, with a text that includes their place in the order of firing.

        SHOW CREATE TRIGGER repeats the author's spelling, so its parts are compared instead.
        """
        counts = Counter[object]()
        for name, *event, body in self.session.query(_TRIGGERS):
            if _is_users(name):
                entry = self._object("TRIGGER", name)
                counts[tuple(event)] += 1
                settings, sql = entry.create or ("", "")
                definer = (match := _DEFINER.match(sql)) and match[1]
                text = repr((settings, definer, event, counts[tuple(event)], body))
                yield replace(entry, text=text)

    def entries(self) -> list[Entry]:
        return [*self._objects, *self._accounts]

    def entries_for(self, other: Self) -> list[Entry]:
        """Return the entries that `other` must have, under its own database's name."""

        def renamed(text: str) -> str:
            return text.replace(f" {self._database}.", f" {other._database}.")

        accounts = [
            replace(
                each,
                label=renamed(each.label),
                text=renamed(each.text),
                create=list(map(renamed, each.create)),
            )
            for each in self._accounts
            # `other` has a note if its accounts could not be read.
            if not other.notes and each.role != other._user
        ]
        return [*self._objects, *accounts]

    def removal(self, entry: Entry) -> Sequence[str]:
        """Return the statements that remove an entry. Tables, sequences and accounts get none."""
        if entry.kind == "GRANT":
            return mysql_accounts.removal(entry)
        if entry.kind in ("", "ACCOUNT", "TABLE", "SEQUENCE"):
            return ()
        name = self.session.quote(entry.label.removeprefix(f"{entry.kind.lower()} "))
        return [f"DROP {entry.kind} IF EXISTS {name}"]

    def replacement(self, wanted: Entry, actual: Entry) -> tuple[Sequence[str], Sequence[str]]:
        """Replace in one statement where possible, so that a failure leaves the old version.

        The result has the statements that remove `actual`, and those that create `wanted`.
        """
        if wanted.kind == "ACCOUNT":
            return (), mysql_accounts.alter_user(wanted, actual)
        if not wanted.kind or not wanted.create:
            return (), wanted.create
        if wanted.kind in ("TABLE", "SEQUENCE", "GRANT"):
            return super().replacement(wanted, actual)
        settings, sql = wanted.create
        if self._is_mariadb or wanted.kind == "VIEW":
            return (), [settings, sql.replace("CREATE", "CREATE OR REPLACE", 1)]
        # MySQL cannot undo the DROP, so a temporary view first tests the right to use the definer.
        definer = match[1] if (match := _DEFINER.match(sql)) else ""
        trial = [f"CREATE OR REPLACE {definer}VIEW _primacy_trial AS SELECT 1"]
        return (), [*trial, "DROP VIEW _primacy_trial", *self.removal(actual), settings, sql]

    def run(self, steps: Sequence[Step]) -> None:
        for sql in [sql for step in steps for sql in step.executable()]:
            self.session.execute(sql)


def _is_users(name: str) -> bool:
    """Whether an object belongs to the application, as opposed to primacy."""
    return not is_internal(name)


def _comparable_table(sql: str) -> str:
    """Remove from CREATE TABLE what depends on the table's history and rows.

    That is the AUTO_INCREMENT value, character sets and collations that are implied, and the order
    of keys and constraints, whose lines start with a keyword instead of a quoted name.
    """
    sql = re.sub(r"(?m)^(\) ENGINE=\w+) AUTO_INCREMENT=\d+", r"\1", sql)
    sql = re.sub(r" CHARACTER SET \w+(?= COLLATE )", "", sql)
    if default := re.search(r"(?m)^\) ENGINE=.* COLLATE=(\w+)", sql):
        sql = re.sub(rf" COLLATE {default[1]}\b", "", sql)
    lines = [each.removesuffix(",") for each in sql.split("\n")]
    keys = [each for each in lines if re.match("  [A-Z]", each)]
    return "\n".join([*(each for each in lines if each not in keys), *sorted(keys)])


def _by_dependency(views: list[Entry]) -> Iterator[Entry]:
    """Order the views so that each comes after those that it mentions."""
    pending = {f"`{each.label.removeprefix('view ')}`": each for each in views}
    while pending:
        name = min(pending, key=lambda view: sum(other in pending[view].text for other in pending))
        yield pending.pop(name)
