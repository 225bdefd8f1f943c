"""MySQL's checks before an upgrade. Its server upgrades the data by itself when it starts."""

from collections.abc import Iterator

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.settings import ChosenPrograms
from primacy.engines.mariadb.upgrader import NAMES_SHOWN, BinlogUpgrader
from primacy.replication.upgrade import Series, series_of

_LACKS_NATIVE_PASSWORDS = (9, 0)
_LAST_NUMBERED, _FIRST_YEAR = (9, 7), 26
"""After 9.7, MySQL's versions are named after their year and month."""
_NATIVE = (
    "SELECT CONCAT(User, '@', Host) AS name FROM mysql.user WHERE plugin = 'mysql_native_password'"
    f" LIMIT {NAMES_SHOWN}"
)


class MySqlUpgrader(BinlogUpgrader):
    check_arguments = ("--validate-config",)

    def _needed(self, programs: ChosenPrograms) -> list[str]:
        """Return the programs that the new installation must have."""
        return [programs.server, programs.binlog]

    def _of_versions(self, connection: Connection, running: Series, version: str) -> Iterator[str]:
        """Yield the reasons against an upgrade. A series is a tuple such as (8, 4)."""
        target = series_of(version)
        # Below version 9, an upgrade may raise the major number by one at most.
        if running[0] < target[0] - 1 and running[0] < _LACKS_NATIVE_PASSWORDS[0]:
            yield f"MySQL cannot skip version {running[0] + 1}. Upgrade to that first."
        # The versions that are named after years can be reached only from 9.7.
        if running < _LAST_NUMBERED < (_FIRST_YEAR,) <= target:
            yield "only MySQL 9.7 can be upgraded to a later version. Upgrade to that first."
        if running < target and rows(connection, "XA RECOVER"):
            yield "XA transactions are prepared. End those that XA RECOVER lists."
        is_dropped = running < _LACKS_NATIVE_PASSWORDS <= target
        if is_dropped and (names := [str(row["name"]) for row in rows(connection, _NATIVE)]):
            yield (
                f"the new version has no mysql_native_password, which {', '.join(names)} use."
                " Give them caching_sha2_password with ALTER USER."
            )
