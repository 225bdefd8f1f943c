"""Applications that connect with the URL that `primacy deploy` prints."""

import itertools
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from urllib.parse import parse_qsl, urlsplit

import psycopg
import pymysql

import primacy
from primacy.config import Config
from primacy.deploy.servers import server_of
from primacy.errors import PrimacyError
from primacy.model import Address

USER = "app"
PASSWORD = secrets.token_hex(16)
ERRORS = (PrimacyError, primacy.Error, psycopg.Error, pymysql.Error)
ROW_BYTES = 3000  # A row does not fit into one packet.
WRITE_EVERY_S = 0.2
TIMEOUTS_S = {"sqlite": 10 + 10, "postgresql": 10 + 4, "mariadb": 30 + 4, "mysql": 30 + 4}
"""How long a client takes, by the manual, to give up a silent connection and then a new one."""

_row_ids = itertools.count(1)


def connect(
    config: Config,
    addresses: Sequence[Address],
    *,
    is_direct: bool = False,
    is_bulk: bool = False,
    read_s: int = 0,
):
    """Connect with the printed URL, in which only the password and the hosts are replaced.

    `read_s` replaces PyMySQL's `read_timeout` too.
    """
    server = server_of(config)
    printed = (server.bulk_url if is_bulk else server.url)(config, USER)
    parts = urlsplit(
        printed.replace(config.tls.ca_file, str(config.directory / config.tls.ca_file))
    )
    url = parts._replace(netloc=f"{USER}:{PASSWORD}@{','.join(map(str, addresses))}").geturl()
    if parts.scheme == "primacy":
        database = primacy.connect(f"{url}&target=any" if is_direct else url, isolation_level=None)
        if is_bulk:
            database.execute("PRAGMA time_limit_s = 3600")
        return database
    if parts.scheme == "postgresql":
        return psycopg.connect(url, autocommit=True)

    options = dict(parse_qsl(parts.query)) | ({"read_timeout": read_s} if read_s else {})
    ca_file = options.pop("ssl_ca")

    def connect_to(address: Address) -> pymysql.Connection:
        return pymysql.connect(
            host=address.host,
            port=address.port,
            user=USER,
            password=PASSWORD,
            database=parts.path.removeprefix("/"),
            ssl={"ca": ca_file},
            autocommit=True,
            **{name: int(value) for name, value in options.items()},
        )

    # A MySQL URL has one host, so the application must try the others.
    for address in addresses[:-1]:
        with suppress(pymysql.OperationalError):
            return connect_to(address)
    return connect_to(addresses[-1])


def rows_on(config: Config, node: str) -> set[int]:
    """Read a node's own copy, without a router."""
    with closing(connect(config, [config.node(node).database_address], is_direct=True)) as database:
        cursor = database.cursor()
        cursor.execute("SELECT id FROM writes")
        return {row for (row,) in cursor.fetchall()}


class Writer(threading.Thread):
    """Inserts rows on one connection, and opens another after an error."""

    def __init__(self, config: Config, first_host: str, log: Callable[[str], None]) -> None:
        super().__init__(name=f"the client that tries {first_host} first", daemon=True)
        self.acknowledged: dict[int, float] = {}
        """The time at which each row was acknowledged."""
        self.newest_sent_s = 0.0
        """The time at which the newest acknowledged row was sent."""
        self.stopping = threading.Event()
        self.resting_until_s = 0.0
        """Until this time it keeps its connection, but writes nothing."""
        hosts = sorted(config.members, key=lambda name: name != first_host)
        self._addresses = [config.node(name).rw for name in hosts]
        self._config = config
        self._log = log

    def run(self) -> None:
        while not self.stopping.wait(WRITE_EVERY_S):
            try:
                with closing(connect(self._config, self._addresses)) as database:
                    self._write(database.cursor())
            except ERRORS as error:
                self._log(f"{self.name}: {error!r}")

    def _write(self, cursor) -> None:
        while not self.stopping.is_set():
            row, sent_s = next(_row_ids), time.monotonic()
            payload = secrets.token_urlsafe(ROW_BYTES)[:ROW_BYTES]
            cursor.execute(f"INSERT INTO writes VALUES ({row}, '{payload}')")
            self.acknowledged[row] = time.monotonic()
            self.newest_sent_s = sent_s
            self.stopping.wait(max(WRITE_EVERY_S, self.resting_until_s - time.monotonic()))

    def longest_pause_s(self, since_s: float) -> float:
        times_s = [at_s for at_s in list(self.acknowledged.values()) if at_s > since_s]
        marks_s = [since_s, *times_s, time.monotonic()]
        return max(later - earlier for earlier, later in itertools.pairwise(marks_s))
