"""Ordinary database servers, set up without primacy."""

import shutil
import signal
import subprocess
import time
from contextlib import contextmanager, suppress
from urllib.parse import quote

import psycopg
import pymysql
from tests import servers
from tests.ports import free_ports

from primacy.engines.postgresql.programs import find_bin_dir

PASSWORD = "p@ss 'w\"o:r#d\\%s"
DRIVER_ERRORS = (pymysql.MySQLError, psycopg.Error)


def eventually(attempt):
    deadline = time.monotonic() + 180
    while time.monotonic() < deadline:
        with suppress(*DRIVER_ERRORS):
            if result := attempt():
                return result
        time.sleep(0.1)
    result = attempt()
    assert result
    return result


class Plain:
    """Has the superuser `admin`, and `app`, who owns the database `shop`."""

    stop_signal = signal.SIGTERM

    def __init__(self, root, port):
        self.root, self.port, self.data, self.process = root, port, root / "data", None
        self.url = f"{self.engine}://admin:{quote(PASSWORD, safe='')}@127.0.0.1:{port}"
        root.mkdir()
        shutil.chown(root, "nobody")

    def spawn(self, *argv):
        with (self.root / "log").open("ab") as log:
            return subprocess.Popen(argv, user="nobody", cwd=self.root, stdout=log, stderr=log)

    def start(self, *options):
        self.process = self.spawn(*self.command(), *options)
        eventually(lambda: self.process.poll() is not None or self.admin("SELECT 1"))
        assert self.process.poll() is None, (self.root / "log").read_text()

    def stop(self):
        if self.process is not None:
            self.process.send_signal(self.stop_signal)
            self.process.wait(120)

    def query(self, *statements, **login):
        with self.connect(**login) as connection:
            cursor = connection.cursor()
            for statement in statements:
                cursor.execute(statement)
            return [row[0] for row in cursor.fetchall()] if cursor.description else None

    def admin(self, *statements):
        return self.query(*statements, user="admin", database=None)

    @contextmanager
    def replica(self):
        """Run a replica of this server, and yield the words with which an adoption names it."""
        replica = type(self)(self.root.with_name("replica"), *free_ports(1))
        try:
            yield replica.follow(self)
        finally:
            replica.stop()


class MariaDb(Plain):
    engine = "mariadb"
    options = ("--innodb-log-file-size=8M", "--character-set-server=utf8mb4")
    change_source = (
        "CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT = {port}, MASTER_USER = 'admin',"
        " MASTER_PASSWORD = '{password}'"
    )
    list_replicas = "SHOW SLAVE HOSTS"
    description = "server id 22 at 127.0.0.1"

    def __init__(self, root, port):
        super().__init__(root, port)
        self.program = servers.program(self.engine, f"{self.engine}d")
        self.settings = [f"{self.engine}.server={self.program}"]

    def command(self):
        places = [f"--datadir={self.data}", f"--tmpdir={self.root}", f"--socket={self.root}/socket"]
        network = ["--bind-address=127.0.0.1", f"--port={self.port}", "--skip-name-resolve"]
        return [self.program, "--no-defaults", *places, *network, "--log-bin=log", *self.options]

    def installer(self):
        return ["mariadb-install-db", "--no-defaults", "--skip-test-db", *self.options]

    def create(self):
        places = (f"--datadir={self.data}", f"--tmpdir={self.root}")
        assert self.spawn(*self.installer(), *places).wait() == 0
        password = f"IDENTIFIED BY '{pymysql.converters.escape_string(PASSWORD)}'"
        (self.root / "init.sql").write_text(
            f"CREATE USER admin {password}, app {password};\nCREATE DATABASE shop;\n"
            "GRANT ALL ON *.* TO admin WITH GRANT OPTION;\nGRANT ALL ON shop.* TO app;\n"
        )
        self.start(f"--init-file={self.root}/init.sql")

    def connect(self, host="127.0.0.1", port=None, user="app", database="shop"):
        login = {"user": user, "password": PASSWORD, "database": database, "read_timeout": 120}
        return pymysql.connect(host=host, port=port or self.port, autocommit=True, **login)

    def back_up(self):
        login = ("-H127.0.0.1", f"--port={self.port}", "--user=admin", f"--password={PASSWORD}")
        backup = self.spawn("mariadb-backup", "--no-defaults", "--backup", "--target-dir=b", *login)
        assert backup.wait() == 0, (self.root / "log").read_text()
        return self.root / "b"

    def follow(self, source):
        self.create()
        password = pymysql.converters.escape_string(PASSWORD)
        change = self.change_source.format(port=source.port, password=password)
        self.admin("SET GLOBAL server_id = 22", change, "START REPLICA IO_THREAD")
        eventually(lambda: source.admin(self.list_replicas))
        return self.description


class MySql(MariaDb):
    engine = "mysql"
    options = (
        "--gtid-mode=ON",
        "--enforce-gtid-consistency",
        "--mysqlx=OFF",
        "--character-set-server=utf8mb4",
    )
    change_source = (
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {port},"
        " SOURCE_USER = 'admin', SOURCE_PASSWORD = '{password}', GET_SOURCE_PUBLIC_KEY = 1"
    )
    list_replicas = "SHOW REPLICAS"
    description = "server id 22"

    def command(self):
        """With --no-defaults, the server would ignore what SET PERSIST has stored."""
        program, _, *options = super().command()
        return [program, "--defaults-file=/dev/null", *options]

    def installer(self):
        return [self.program, "--no-defaults", "--initialize-insecure"]

    def create(self):
        super().create()
        self.admin("INSTALL PLUGIN clone SONAME 'mysql_clone.so'")


class Postgres(Plain):
    engine = "postgresql"
    stop_signal = signal.SIGINT
    settings = ("postgresql.superuser=admin",)

    def command(self):
        network = ["-h", "127.0.0.1", "-p", str(self.port), "-k", self.root]
        return [find_bin_dir() / "postgres", "-D", self.data, *network]

    def create(self):
        servers.directory("postgresql")
        (self.root / "password").write_text(PASSWORD)
        options = ("-NUadmin", "-Ascram-sha-256", "--pwfile=password", "--wal-segsize=1", "-EUTF8")
        assert self.spawn(find_bin_dir() / "initdb", *options, self.data).wait() == 0
        self.start()
        self.admin(f"CREATE USER app PASSWORD $${PASSWORD}$$", "CREATE DATABASE shop OWNER app")

    def connect(self, host="127.0.0.1", port=None, user="app", database="shop"):
        login = {"user": user, "password": PASSWORD, "dbname": database or "postgres"}
        return psycopg.connect(host=host, port=port or self.port, autocommit=True, **login)

    def follow(self, source):
        url = f"{source.url}?application_name=standby"
        options = ("-R", "--no-sync", "--checkpoint=fast", "-d", url, "-D", self.data)
        assert self.spawn(find_bin_dir() / "pg_basebackup", *options).wait() == 0
        self.start()
        eventually(lambda: source.admin("SELECT 1 FROM pg_stat_replication"))
        return "standby at 127.0.0.1"
