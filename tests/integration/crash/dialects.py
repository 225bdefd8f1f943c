"""What differs between the engines: settings, SQL, catalogs and the documented reasons to clone."""

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import pymysql
from tests import servers
from tests.integration.partial.clients import PASSWORD, USER

from primacy.config import Config
from primacy.deploy.servers import server_of
from primacy.local.engines.postgresql import superuser

INSERT_BYTES = 500_000


def query(connection, *statements: str) -> list[tuple]:
    """Run the statements, and return the rows of the last one."""
    cursor = connection.cursor()
    for statement in statements:
        cursor.execute(statement)
    return list(map(tuple, cursor.fetchall())) if cursor.description else []


def column(connection, statement: str) -> list:
    return [row[0] for row in query(connection, statement)]


class Sqlite:
    """The other dialects inherit what they have in common with this one."""

    lacks: tuple[str, ...] = ("partition", "prepared", "computed")
    text = "TEXT"
    drops_max = 1
    version = "SELECT sqlite_version()"
    truncate = "DELETE FROM {table}"
    rewrite = "ALTER TABLE {table} ADD COLUMN {column} INTEGER DEFAULT {value}"
    repeat = "replace(hex(zeroblob({times})), '00', {text})"
    tables = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB '_primacy*'"
    tables += " AND name <> 'sqlite_sequence'"
    indexes = "SELECT name FROM sqlite_schema WHERE type = 'index' AND tbl_name = '{table}'"
    partitions = ""
    hold = ("BEGIN", "SELECT count(*) FROM commits")
    """What a reader runs on a replica."""
    conflict: tuple[str, ...] = ()
    """What must then run on the primary, for the reader to hold the replica back."""
    log_files = "data/log/*"
    irreversible = r"diverged: .*(DDL|schema|too large|can be undone)"
    """Matches the reasons for which a node with diverged transactions may be cloned."""
    log_is_gone = r"no longer (has|in)|purged|removed"
    short_log_bytes: float = 64 << 20
    short_log_s = math.inf
    """How much log is kept with small log files, and for how long."""
    numbered: tuple[str, ...] = ("numbered",)
    create_numbered: tuple[str, ...] = (
        "CREATE TABLE numbered (k INTEGER, automatic INTEGER PRIMARY KEY AUTOINCREMENT)",
    )
    add_numbered = "INSERT INTO numbered (k) VALUES ({key})"
    insert_unless_present = "INSERT INTO {table} VALUES {row} ON CONFLICT DO NOTHING"
    reserve_numbers = ""
    """A slow statement that takes values from a sequence, and stores none."""

    def settings(self, server: str, log_file_bytes: int | None) -> dict:
        return {"log_keep_mb": self.short_log_bytes >> 20} if log_file_bytes else {}

    def create_user(self, config: Config, primary: str) -> None:
        if config.users_path is None:
            server_of(config).create_user(config, primary, USER, PASSWORD)

    def create(self, table: str, options: str = "") -> list[str]:
        columns = f"id INTEGER PRIMARY KEY, n INTEGER, body {self.text}"
        return [f"CREATE TABLE {table} ({columns}) {options}"]

    def series(self, ids: range) -> str:
        step = f"SELECT id + 1 FROM s WHERE id < {ids[-1]}"
        return f"(WITH RECURSIVE s(id) AS (SELECT {ids[0]} UNION ALL {step}) SELECT id FROM s) s"

    def send_rows(self, connection, table: str, rows: Sequence[tuple]) -> None:
        """Load rows from the client, in one transaction."""
        query(connection, "BEGIN")
        count = INSERT_BYTES // len(repr(rows[-1]))
        for start in range(0, len(rows), count):
            values = ", ".join(map(repr, rows[start : start + count]))
            query(connection, f"INSERT INTO {table} (id, n, body) VALUES {values}")
        query(connection, "COMMIT")

    def run_as_foreign_text(self, connection, statement: str) -> None:
        """Send it in latin1, if the engine allows that, with a binary literal for `{png}`."""
        query(connection, statement.format(png="hex(x'89504E47')"))

    def cancel(self, connection, victim, *, also_waiting: bool) -> None:
        """Cancel the statement of `victim`, and perhaps those that wait for a replica."""
        victim.interrupt()

    def read_through(self, connection, table: str, index: str, key: str) -> list[tuple]:
        return query(connection, f"SELECT {key}, id FROM {table} INDEXED BY {index} ORDER BY {key}")

    def index_problems(self, connection, config: Config, node: str) -> list:
        """Have the server compare all indexes with their tables."""
        return [each for each in column(connection, "PRAGMA integrity_check") if each != "ok"]

    def log_file(self, connection, state_dir: Path) -> object:
        """Return something that changes when the node's log reaches the end of a file."""
        return max(state_dir.glob(self.log_files))

    def finish_transactions(self, connection) -> bool:
        """End the sessions of departed clients and commit what they prepared. True if none is left.

        SQLite has one writer, so its next commit comes after all of theirs.
        """
        return True


class Postgresql(Sqlite):
    lacks = ("computed",)
    drops_max = 10
    version = "SHOW server_version"
    truncate = "TRUNCATE {table}"
    rewrite = f"{Sqlite.rewrite}, ALTER n TYPE BIGINT USING n + 0"
    repeat = "repeat({text}, {times})"
    tables = """SELECT relname FROM pg_class WHERE relkind IN ('r', 'p') AND NOT relispartition
        AND relnamespace = 'public'::regnamespace"""
    indexes = "SELECT indexname FROM pg_indexes WHERE tablename = '{table}' AND indexname !~ 'pkey'"
    partitions = "SELECT inhrelid FROM pg_inherits WHERE inhparent = '{table}'::regclass"
    add_partition = (
        "CREATE TABLE {table}_{low} PARTITION OF {table} FOR VALUES FROM ({low}) TO ({high})"
    )
    commit_prepared = "COMMIT PREPARED '{name}'"
    hold = ("BEGIN", "SELECT count(*) FROM report")
    conflict = ("SET lock_timeout = '1s'", "TRUNCATE report")
    irreversible = r"diverged: .*(has been recycled|checkpoint)"
    short_log_bytes = 128 << 20
    create_numbered = (
        "CREATE SEQUENCE cached CACHE 20",
        """CREATE TABLE numbered (k INTEGER PRIMARY KEY, cached BIGINT DEFAULT nextval('cached'),
            automatic BIGSERIAL)""",
    )
    reserve_numbers = "SELECT nextval('cached'), pg_sleep(0.01) FROM generate_series(1, 100)"

    def settings(self, server: str, log_file_bytes: int | None) -> dict:
        programs = {}
        if server != "postgresql":
            programs = {"bin_dir": str(servers.directory(server) / "bin")}
        if not log_file_bytes:
            return {**programs, "initdb_options": []}
        sizes = {"min_wal_size": "2MB", "max_wal_size": "8MB", "max_slot_wal_keep_size": "128MB"}
        return {**programs, "initdb_options": ["--wal-segsize=1"], "settings": sizes}

    def create_user(self, config: Config, primary: str) -> None:
        super().create_user(config, primary)
        with superuser(config, primary, USER) as admin:
            admin.execute("CREATE SCHEMA checks; CREATE EXTENSION amcheck SCHEMA checks")

    def read_through(self, connection, table: str, index: str, key: str) -> list[tuple]:
        select = f"SELECT {key}, id FROM {table} ORDER BY {key}"
        query(connection, "SET enable_seqscan = off", "SET enable_sort = off")
        assert index in str(query(connection, f"EXPLAIN {select}"))
        return query(connection, select)

    def index_problems(self, connection, config: Config, node: str) -> list:
        """A problem raises an error."""
        indexes = "pg_class WHERE relkind = 'i' AND relnamespace = 'public'::regnamespace"
        with superuser(config, node, USER) as admin:
            admin.execute(f"SELECT checks.bt_index_check(oid, true) FROM {indexes}")
        return []

    def create(self, table: str, options: str = "") -> list[str]:
        uncompressed = f"ALTER TABLE {table} ALTER body SET STORAGE EXTERNAL"
        return [*super().create(table, options), uncompressed]

    def create_partitioned(self, table: str, high: int) -> list[str]:
        first = self.add_partition.format(table=table, low=0, high=high)
        return ["BEGIN", *self.create(table, "PARTITION BY RANGE (id)"), first, "COMMIT"]

    def prepare(self, name: str, statements: Iterable[str]) -> list[str]:
        return ["BEGIN", *statements, f"PREPARE TRANSACTION '{name}'"]

    def send_rows(self, connection, table: str, rows: Sequence[tuple]) -> None:
        with connection.cursor().copy(f"COPY {table} (id, n, body) FROM STDIN") as copy:
            for row in rows:
                copy.write_row(row)

    def run_as_foreign_text(self, connection, statement: str) -> None:
        text = statement.format(png=r"upper(encode('\x89504e47', 'hex'))")
        query(connection, "SET client_encoding = LATIN1", text, "RESET client_encoding")

    def cancel(self, connection, victim, *, also_waiting: bool) -> None:
        victim.cancel_safe()

    def log_file(self, connection, state_dir: Path) -> object:
        """Segments are recycled, so their files say nothing."""
        flushed = """CASE WHEN pg_is_in_recovery() THEN pg_last_wal_receive_lsn()
            ELSE pg_current_wal_flush_lsn() END"""
        size = "pg_size_bytes(current_setting('wal_segment_size'))"
        return query(connection, f"SELECT div({flushed} - '0/0', {size})")

    def finish_transactions(self, connection) -> bool:
        others = "pg_stat_activity WHERE usename = current_user AND pid <> pg_backend_pid()"
        if query(connection, f"SELECT pg_terminate_backend(pid) FROM {others}"):
            return False
        for name in column(connection, "SELECT gid FROM pg_prepared_xacts"):
            query(connection, self.commit_prepared.format(name=name))
        return True


class MariaDb(Sqlite):
    lacks = ()
    text = "LONGTEXT"
    insert_unless_present = "INSERT IGNORE INTO {table} VALUES {row}"
    drops_max = 10
    version = "SELECT version()"
    truncate = Postgresql.truncate
    rewrite = f"{Sqlite.rewrite}, ALGORITHM = COPY"
    repeat = Postgresql.repeat
    tables = "SHOW FULL TABLES WHERE table_type = 'BASE TABLE'"
    _of_table = "table_schema = database() AND table_name = '{table}'"
    indexes = f"""SELECT DISTINCT index_name FROM information_schema.statistics
        WHERE {_of_table} AND index_name <> 'PRIMARY'"""
    partitions = f"""SELECT 1 FROM information_schema.partitions
        WHERE {_of_table} AND partition_name IS NOT NULL"""
    add_partition = "ALTER TABLE {table} ADD PARTITION (PARTITION p{low} VALUES LESS THAN ({high}))"
    commit_prepared = "XA COMMIT '{name}'"
    hold = ("LOCK TABLES commits READ",)
    log_files = "data/binlog.[0-9]*"
    irreversible = r"diverged: .*(DDL|an event of kind|outside of transactions|are reversed)"
    short_log_bytes = math.inf
    short_log_s = 30
    numbered = ("numbered", "numbered_by_trigger")
    create_numbered = (
        "CREATE SEQUENCE cached CACHE 20",
        "CREATE SEQUENCE uncached NOCACHE",
        "CREATE SEQUENCE unlogged NOCACHE",
        """CREATE TABLE numbered (k INTEGER PRIMARY KEY, cached BIGINT DEFAULT NEXTVAL(cached),
            explicit BIGINT, short BIGINT, automatic SERIAL, KEY (cached))""",
        """CREATE TABLE numbered_by_trigger (k INTEGER PRIMARY KEY,
            unlogged BIGINT DEFAULT NEXTVAL(unlogged), KEY (unlogged))""",
        """CREATE TRIGGER noted AFTER INSERT ON numbered FOR EACH ROW
            INSERT INTO numbered_by_trigger (k) VALUES (NEW.k)""",
    )
    add_numbered = (
        "INSERT INTO numbered (k, explicit, short) VALUES ({key}, NEXTVAL(uncached), UUID_SHORT())"
    )
    reserve_numbers = "SELECT MAX(NEXTVAL(cached) + SLEEP(0.01)) FROM seq_1_to_200"

    def settings(self, server: str, log_file_bytes: int | None) -> dict:
        names = {"server": "mariadbd", "client": "mariadb", "install_db": "mariadb-install-db"}
        names |= {"backup": "mariadb-backup", "binlog": "mariadb-binlog"}
        programs = {key: servers.program(server, name) for key, name in names.items()}
        variables = {"log_bin_trust_function_creators": 1, **self._log_sizes(log_file_bytes)}
        return {**programs, "settings": variables}

    def _log_sizes(self, log_file_bytes: int | None) -> dict:
        if not log_file_bytes:
            return {}
        sizes = dict.fromkeys(("max_binlog_size", "max_relay_log_size"), log_file_bytes)
        return {**sizes, "binlog_expire_logs_seconds": self.short_log_s}

    def read_through(self, connection, table: str, index: str, key: str) -> list[tuple]:
        return query(connection, f"SELECT {key}, id FROM {table} FORCE INDEX ({index})")

    def index_problems(self, connection, config: Config, node: str) -> list:
        tables = ", ".join(column(connection, self.tables))
        return [row for row in query(connection, f"CHECK TABLE {tables}") if row[-1] != "OK"]

    def series(self, ids: range) -> str:
        return f"(SELECT seq AS id FROM seq_{ids[0]}_to_{ids[-1]}) s"

    def create_partitioned(self, table: str, high: int) -> list[str]:
        first = f"PARTITION p0 VALUES LESS THAN ({high})"
        return self.create(table, f"PARTITION BY RANGE (id) ({first})")

    def prepare(self, name: str, statements: Iterable[str]) -> list[str]:
        return [f"XA START '{name}'", *statements, f"XA END '{name}'", f"XA PREPARE '{name}'"]

    def run_as_foreign_text(self, connection, statement: str) -> None:
        connection.set_character_set("latin1")
        query(connection, statement.format(png="hex(_binary'\x89PNG')").encode("latin-1"))
        connection.set_character_set("utf8mb4")

    def cancel(self, connection, victim, *, also_waiting: bool) -> None:
        waiting = "SELECT id FROM information_schema.processlist WHERE state LIKE '%semi-sync ACK%'"
        for session in [victim.thread_id(), *(column(connection, waiting) if also_waiting else ())]:
            query(connection, f"KILL QUERY {session}")

    def finish_transactions(self, connection) -> bool:
        others = "information_schema.processlist WHERE id <> connection_id()"
        sessions = query(connection, f"SELECT id, command FROM {others}")
        for session, command in sessions:
            if command == "Sleep":
                with suppress(pymysql.OperationalError):  # It has ended meanwhile.
                    query(connection, f"KILL {session}")
        if sessions:
            return False
        for *_, name in query(connection, "XA RECOVER"):
            text = name if isinstance(name, str) else name.decode()
            query(connection, self.commit_prepared.format(name=text))
        return True


class MySql(MariaDb):
    irreversible = "diverged: "
    series = Sqlite.series
    numbered = Sqlite.numbered
    create_numbered = ("CREATE TABLE numbered (k INT PRIMARY KEY, short BIGINT, automatic SERIAL)",)
    add_numbered = "INSERT INTO numbered (k, short) VALUES ({key}, UUID_SHORT())"
    reserve_numbers = ""

    def settings(self, server: str, log_file_bytes: int | None) -> dict:
        variables = {"cte_max_recursion_depth": 1_000_000, **self._log_sizes(log_file_bytes)}
        return {"server": servers.program(server, "mysqld"), "settings": variables}

    def create_user(self, config: Config, primary: str) -> None:
        super().create_user(config, primary)
        socket = config.state_dir(primary) / "run" / config.engine.admin_socket
        with pymysql.connect(unix_socket=str(socket)) as admin:
            query(admin, f"GRANT XA_RECOVER_ADMIN ON *.* TO {USER}")


DIALECTS = {"sqlite": Sqlite(), "postgresql": Postgresql(), "mariadb": MariaDb(), "mysql": MySql()}
