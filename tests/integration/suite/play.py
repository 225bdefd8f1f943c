"""Plays one file of the suite through the router, and compares the copies.

The files drop what they create, so the copies are compared before each statement that removes
something. At the first difference the file ends, and primacy has to repair it.
"""

import os
import re
import shutil
import subprocess
import threading
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pymysql
from pymysql.constants import ER
from tests.integration.suite import statements
from tests.integration.suite.copies import (
    LOCKED,
    Description,
    Difference,
    Server,
    Stopped,
    compare,
    quoted,
)
from tests.integration.suite.lane import Lane
from tests.integration.suite.scripts import Script
from tests.integration.suite.tap import Tap
from tests.integration.suite.testbed import Kept

FILE_S, STATEMENT_S, STATEMENTS_MAX = 40.0, 8.0, 2500
"""A file is cut short at these limits. What it has done until then is still judged."""
KEPT_PER_FILE = 2
LARGE_ROW_COUNT = 3000
"""After a write of that size, updates and deletes are left out until a table is dropped. Most of
the suite's tables have no key, so a replica would scan the table once for each changed row."""
SYNTAX_ERRORS_MIN, SYNTAX_ERROR_SHARE = 10, 0.2
"""MySQL counts as rejecting a file once it has had that many syntax errors, and that share."""
SANDBOX_ID = 64_999
"""A user and group that own nothing else. Debian allocates no such number."""
LOG_BYTES_MAX = 256 << 20
SKIPPED = 62
REFUSED = 1674
_ENDING = re.compile(rb"At line \d+: (.*)")
"""The client goes on after a statement's error, but not after one in its own commands."""

PASSING = ("equal", "refused", "repaired", "cloned", "not run")
FAILING = ("differing", "disputed", "failed")


@dataclass
class Result:
    file: str
    verdict: str = "equal"
    detail: str = ""
    is_cut_short: bool = False
    statements: int = 0
    errors: int = 0
    """The statements that the server answered with an error, whether the file expects it or not."""
    comparisons: int = 0
    restored_tables: int = 0
    took_s: float = 0.0


def shown(sql: bytes) -> str:
    return " ".join(sql.decode(errors="replace").split())[:300]


class Play:
    """One file on one cluster. The tap's threads call the methods of `Listener`."""

    def __init__(self, lane: Lane, script: Script) -> None:
        self.lane, self.script = lane, script
        self.log_in = lane.log_in
        self.result = Result(script.name)
        self.began_s = time.time()
        self.databases = {lane.database}
        self.differences: list[Difference] = []
        self.trouble = ""
        """Why the copies could not be compared, or what has disturbed the cluster."""
        self.sent: list[bytes] = []
        self._lock = threading.Lock()
        self._refusals: list[str] = []
        self._syntax_errors = self._kept_count = 0
        self._has_references = self._has_triggers = self._has_large_table = False

    @property
    def has_fault(self) -> bool:
        return bool(self.differences or self.trouble)

    def run(self) -> None:
        """After a fault, everything is left as it is, and `batch.py` gives the verdict."""
        if self.script.path is None:
            self.result.verdict, self.result.detail = "not run", "this version lacks the file"
            return
        shutil.rmtree(self.lane.folder, ignore_errors=True)
        self.script.write(self.lane.folder)
        try:
            self.lane.set_up(makes_accounts=self.script.makes_accounts)
            self._run_client()
            if not self.has_fault:
                self._compare_at_end()
            if not self.has_fault:
                self.lane.clean_up()
        except (Stopped, pymysql.Error, AssertionError) as error:  # The last is a timeout.
            self.trouble = self.trouble or f"{error!r:.500}"
        self.trouble = self.trouble or self.lane.bed.disturbance()
        self.result.took_s = round(time.time() - self.began_s, 2)

    # ---- the client

    def _run_client(self) -> None:
        scratch = self.lane.folder / "var"
        (scratch / "tmp").mkdir(parents=True)
        with closing(Tap(scratch / "tap.sock", self)) as tap, (scratch / "out").open("wb") as out:
            for each in (scratch, scratch / "tmp", scratch / "tap.sock"):
                os.chown(each, SANDBOX_ID, SANDBOX_ID)
            with self._start_client(scratch, out) as client:
                try:
                    self._watch(client, tap)
                finally:
                    client.kill()
        output, result = (scratch / "out").read_bytes(), self.result
        if client.returncode > 0 and (ending := _ENDING.findall(output)):
            result.is_cut_short, result.detail = True, shown(ending[-1])
        if client.returncode == SKIPPED or not result.statements:
            reason = shown(output[-300:].rpartition(b"reason:")[2])
            result.verdict, result.detail = "not run", reason or "it sends no statement"
        elif self._is_rejected():
            result.verdict, result.detail = "not run", "MySQL rejects its syntax"
        elif self._refusals:
            result.verdict, result.detail = "refused", "\n".join(dict.fromkeys(self._refusals))

    def _start_client(self, scratch: Path, out) -> subprocess.Popen:
        """The client has no network, can start no process, and owns only `scratch`."""
        sandbox = ["unshare", "--net", "setpriv", f"--reuid={SANDBOX_ID}", f"--regid={SANDBOX_ID}"]
        sandbox += ["--clear-groups", "--no-new-privs"]
        sandbox += ["prlimit", "--nproc=0", "--core=0", f"--fsize={LOG_BYTES_MAX}"]
        client = [
            self.lane.bed.installed / "usr/bin/mariadb-test",
            "--no-defaults",
            "--continue-on-error",
        ]
        client += [f"--socket={scratch}/tap.sock", "--user=root", "--database=test", "--sleep=0"]
        client += [
            f"--basedir={self.lane.folder}/",
            f"--suite-dir={self.lane.folder / self.script.home}/",
        ]
        client += [f"--logdir={scratch}", f"--tmpdir={scratch}/tmp", "--max-connect-retries=1"]
        environment = {
            "PATH": "/usr/bin",
            "LD_LIBRARY_PATH": str(next(self.lane.bed.installed.glob("usr/lib/*-linux-gnu"))),
            "MYSQLTEST_VARDIR": str(scratch),
            "MYSQL_TMP_DIR": str(scratch / "tmp"),
            "MYSQL_TEST_DIR": str(self.lane.folder),
            "MTR_SUITE_DIR": str(self.lane.folder / self.script.home),
            "MTR_COMBINATION_INNODB": "1",
            "MTR_COMBINATION_TIMESTAMP": "1",
            "MASTER_MYPORT": "0",
            "MASTER_MYSOCK": str(scratch / "tap.sock"),
            "TEST_VERSIONING_SO": "none",
        }
        return subprocess.Popen(
            [*sandbox, *client, f"--test-file={self.lane.folder / self.script.path}"],
            cwd=scratch,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=out,
        )

    def _watch(self, client: subprocess.Popen, tap: Tap) -> None:
        deadline_s = time.monotonic() + FILE_S
        while not (self.has_fault or self._is_rejected()):
            with suppress(subprocess.TimeoutExpired):
                client.wait(0.05)
                return
            is_late = time.monotonic() > deadline_s or tap.longest_wait_s() > STATEMENT_S
            if is_late or self.result.statements >= STATEMENTS_MAX:
                break
        self.result.is_cut_short = True

    def _is_rejected(self) -> bool:
        limit = max(SYNTAX_ERRORS_MIN, SYNTAX_ERROR_SHARE * self.result.statements)
        return self.lane.bed.engine == "mysql" and self._syntax_errors >= limit

    # ---- each statement

    def before(self, sql: bytes) -> bytes | None:
        sent = statements.rewritten(sql, bytes(self.script.suite / "std_data"), self.lane.database)
        if self._has_large_table and statements.searches_for_rows(sql):
            return None
        with self._lock:
            if sent is not None and not self.has_fault:
                try:
                    self._prepare_for(sent)
                except (Stopped, pymysql.Error) as error:
                    self.trouble = "" if error.args[0] in LOCKED else f"{error!r:.500}"
            if sent is None or self.has_fault:
                return None
            self.result.statements += 1
            self.sent.append(sent)
        return sent

    def failed(self, sql: bytes, code: int, message: str) -> None:
        self.result.errors += 1
        self._syntax_errors += code == ER.PARSE_ERROR
        if code == REFUSED and message.startswith("primacy:"):
            self._refusals.append(f"{message[9:70]}: {shown(sql)}")

    def changed(self, row_count: int) -> None:
        self._has_large_table |= row_count >= LARGE_ROW_COUNT

    def _prepare_for(self, sql: bytes) -> None:
        lowered = sql.lower()
        self._has_references |= b"references" in lowered
        self._has_triggers |= b"trigger" in lowered
        for database in (
            statements.databases_named(sql) - self.databases if self.lane.is_first else ()
        ):
            self.databases.add(database)
            with suppress(pymysql.OperationalError, pymysql.ProgrammingError):  # A bad name.
                self.lane.grant(database)
        if kind := statements.destroyed(sql):
            self._compare(kind, sql.decode(errors="replace"))
            self._has_large_table &= kind != "tables"
        if not self.differences and (table := statements.dropped_table(sql)):
            self._keep(table)

    def _describe(self, kind: str, sql: str, server: Server, *, by_checksum: bool) -> Description:
        if kind == "accounts":
            return server.accounts()
        found: Description = {}
        for database in self.databases:
            if kind != "tables" or self._has_triggers:
                found |= server.programs(database)
            for name in server.tables(database) if kind != "programs" else ():
                found["existence", database, name] = [name]
                if kind == "everything" or re.search(rf"(?<!\w){re.escape(name)}(?!\w)", sql):
                    found |= server.table(database, name, by_checksum=by_checksum)
        return found

    def _compare(self, kind: str, sql: str = "") -> None:
        found, replicas = [], self.lane.replicas
        if kind == "tables":  # These are frequent, so the replicas take turns.
            node = sorted(replicas)[self.result.comparisons % len(replicas)]
            replicas = {node: replicas[node]}
        for by_checksum in (True, False):
            describe = partial(self._describe, kind, sql, by_checksum=by_checksum)
            if not (found := compare(self.lane.primary, replicas, describe)):
                break
        self.differences += found
        self.result.comparisons += 1

    def _keep(self, table: str) -> None:
        """Move a table with rows aside for the restore, and leave the file an empty one to drop."""
        bed, primary, database = self.lane.bed, self.lane.primary, self.lane.database
        if self._has_references or self._has_triggers or self._kept_count >= KEPT_PER_FILE:
            return
        if table not in primary.tables(database):
            return
        if not primary.table(database, table).get(("rows", database, table)):
            return
        name = next(bed.kept_names)
        try:
            primary.rows(f"RENAME TABLE {quoted(database, table)} TO kept.{name}")
        except pymysql.Error:  # It is locked, or of a kind that cannot change its database.
            return
        self._kept_count += 1
        primary.rows(f"CREATE TABLE {quoted(database, table)} (id INT PRIMARY KEY)")
        bed.kept.append(Kept(name, self.result.file, time.time(), primary.table("kept", name)))

    def compare_again(self) -> list[Difference]:
        """Return what differs now. A clone has ended the sessions on its node."""
        for each in (self.lane.primary, *self.lane.replicas.values()):
            each.connect()
        self.differences = []
        self._compare_at_end()
        return self.differences

    def _compare_at_end(self) -> None:
        self.lane.end_sessions()
        self.databases |= self.lane.databases_of_file()
        with self.lane.waiting_for_locks():
            self._compare("everything")
            if self.script.makes_accounts:
                self._compare("accounts")
