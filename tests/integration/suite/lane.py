"""The account and the databases with which one file after another runs, beside other lanes."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pymysql
from pymysql.constants import CLIENT, ER
from tests.integration.suite.copies import quoted
from tests.integration.suite.testbed import TIMEOUT_S, Testbed
from tests.polling import until

LOCK_WAIT_S = 1
"""The files provoke lock timeouts, and some leave a lock behind that an error has kept."""
LOGIN_REFUSED = (ER.DBACCESS_DENIED_ERROR, ER.ACCESS_DENIED_ERROR, ER.BAD_DB_ERROR)
_ACCOUNTS = "SELECT User, Host FROM mysql.user"
_MADE_BY_FILES = (
    "USER NOT LIKE 'primacy%' AND USER NOT LIKE 'lane%' AND USER NOT LIKE 'mysql.%'"
    " AND USER NOT IN ('root', 'system user', 'event_scheduler', 'unauthenticated user')"
)
"""MySQL briefly lists any session that reads `information_schema` as `mysql.infoschema`."""


class Lane:
    """Only the first lane's files make databases and accounts. The others' `test` is renamed."""

    def __init__(self, bed: Testbed, number: int) -> None:
        self.bed, self.is_first = bed, number == 0
        self.database = "test" if self.is_first else f"lane{number}"
        self.folder = bed.folder / f"lane{number}"
        self.primary = bed.session(bed.primary)
        self.replicas = {node: bed.session(node) for node in bed.replicas}
        self._user = "suite" if self.is_first else self.database
        self._account, self._password = f"'{self._user}'@'%'", secrets.token_hex(8)
        self._databases_before = set(self.primary.texts("SHOW DATABASES"))
        self._accounts_before = set(self.primary.rows(_ACCOUNTS))

    def set_up(self, *, makes_accounts: bool) -> None:
        """The suite expects an empty database in latin1."""
        with self.waiting_for_locks():
            self.primary.rows(
                f"CREATE DATABASE {self.database} CHARACTER SET latin1;"
                f" CREATE USER {self._account} IDENTIFIED BY '{self._password}'"
            )
            self.grant(self.database)
            if makes_accounts:
                self.primary.rows(f"GRANT CREATE USER ON *.* TO {self._account}")

    def grant(self, database: str) -> None:
        name = quoted(database.replace("_", r"\_"))
        self.primary.rows(f"GRANT ALL ON {name}.* TO {self._account} WITH GRANT OPTION")

    def log_in(self, user: str, database: str) -> pymysql.Connection:
        """Log in through the router with an account that the file has made, or as the lane's."""
        is_made = user not in ("", "root", self.bed.url.username) and not user.startswith("primacy")
        database = self.database if database == "test" else database
        logins = [(user, "")] * is_made + [(self._user, self._password)]
        attempts = [(*login, wanted) for login in logins for wanted in (database or None, None)]
        for attempt in attempts[:-1]:
            try:
                return self._connect(*attempt)
            except pymysql.OperationalError as error:
                if error.args[0] not in LOGIN_REFUSED:
                    raise
        return self._connect(*attempts[-1])

    def _connect(self, user: str, password: str, database: str | None) -> pymysql.Connection:
        return pymysql.connect(
            host=self.bed.url.hostname,
            port=self.bed.url.port,
            user=user,
            password=password,
            database=database,
            charset="latin1",
            autocommit=None,
            local_infile=True,
            ssl_disabled=True,
            client_flag=CLIENT.MULTI_STATEMENTS,
            read_timeout=TIMEOUT_S,
            init_command=f"SET lock_wait_timeout = {LOCK_WAIT_S},"
            f" innodb_lock_wait_timeout = {LOCK_WAIT_S}",
        )

    def end_sessions(self) -> None:
        """End the file's sessions, and then the prepared XA transactions that outlast them."""
        users = _MADE_BY_FILES if self.is_first else f"USER = '{self._user}'"
        sessions = f"SELECT ID FROM information_schema.PROCESSLIST WHERE {users}"
        kill = "KILL SOFT" if self.bed.engine == "mariadb" else "KILL"

        def are_gone() -> bool:
            for number in (found := self.primary.texts(sessions)):
                with suppress(pymysql.OperationalError):  # It may have ended by itself.
                    self.primary.rows(f"{kill} {number}")
            return not found

        until(are_gone, "the file's sessions end")
        for form, length, _, data in self.primary.rows("XA RECOVER") if self.is_first else ():
            first, second = data[: int(length)].hex(), data[int(length) :].hex()
            with suppress(pymysql.OperationalError):  # One without changes answers with an error.
                self.primary.rows(f"XA ROLLBACK X'{first}', X'{second}', {int(form)}")

    def databases_of_file(self) -> set[str]:
        found = set(self.primary.texts("SHOW DATABASES")) - self._databases_before
        return {each for each in found if self._owns(each)}

    def _owns(self, name: str) -> bool:
        return not name.startswith("lane") if self.is_first else name == self.database

    def clean_up(self) -> None:
        with self.waiting_for_locks():
            for database in self.databases_of_file():
                self.primary.rows(f"DROP DATABASE {quoted(database)}")
            for user, host in set(self.primary.rows(_ACCOUNTS)) - self._accounts_before:
                if not self._owns(user.decode()):
                    continue
                if host or self.bed.engine == "mysql":
                    self.primary.rows("DROP USER %s@%s", user.decode(), host.decode())
                elif user == b"PUBLIC":
                    self.primary.rows("REVOKE ALL PRIVILEGES, GRANT OPTION FROM PUBLIC")
                else:
                    self.primary.rows(f"DROP ROLE {quoted(user.decode())}")
        position = self.primary.position()
        for each in self.replicas.values():
            each.catch_up(position)

    @contextmanager
    def waiting_for_locks(self) -> Iterator[None]:
        """Between two files, only primacy, the server and other lanes hold locks, briefly."""
        everyone = (self.primary, *self.replicas.values())
        for each in everyone:
            each.rows("SET @usual = @@lock_wait_timeout, lock_wait_timeout = 60")
        yield
        for each in everyone:
            each.rows("SET lock_wait_timeout = @usual")
