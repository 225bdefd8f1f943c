"""Keeps `mariadb-backup` from leaving out a table that was loaded with IMPORT TABLESPACE.

The redo log records the preceding DISCARD as a deletion, and nothing for the import. A backup that
begins at an earlier checkpoint therefore deletes the file, and reports success.
"""

import re
from pathlib import Path

import pymysql

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.errors import code_of
from primacy.errors import Unavailable

_UNKNOWN_VARIABLE = 1193
_TRACKED = re.compile(r'DDL tracking : (create|rename|delete) (\d+) (?:"[^"]*",)?"([^"]*)"')
"""Matches `DDL tracking : delete 12 "./shop/t.ibd"`, for example. The groups are the action, the
tablespace's ID and the file, which for a rename is the new one."""


def make_checkpoint(connection: Connection) -> None:
    """Have InnoDB make a checkpoint, so that a backup begins after any earlier DISCARD.

    An older server lacks the variable, and makes one when it sees fit.
    """
    try:
        rows(connection, "SET GLOBAL innodb_log_checkpoint_now = ON")
    except pymysql.MySQLError as error:
        if code_of(error) != _UNKNOWN_VARIABLE:
            raise


class DeletedFiles:
    """Finds out from the messages of `mariadb-backup` which files it has deleted."""

    def __init__(self) -> None:
        self._space_id_by_file: dict[str, str] = {}
        self._deleted: set[str] = set()

    def feed(self, messages: str) -> None:
        for action, space_id, name in _TRACKED.findall(messages):
            if action != "delete":
                self._space_id_by_file[name] = space_id
                self._deleted.discard(name)
            # A deletion does not count if another tablespace has taken the name.
            elif self._space_id_by_file.pop(name, space_id) == space_id:
                self._deleted.add(name)

    def check(self, data: Path) -> None:
        """Raise `Unavailable` if the backup deleted a file that the server has."""
        if lost := sorted(name for name in self._deleted if (data / name).exists()):
            raise Unavailable(
                f"the copy lacks the imported tablespace {lost[0]}",
                hint="A copy that begins after InnoDB's next checkpoint will have it.",
            )
