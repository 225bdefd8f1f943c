"""Rounds on a sharded database: transactions, schema changes and moves under crashes."""

import itertools
import json
import random
import time
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

from tests.integration.crash import contention
from tests.integration.crash.dialects import query
from tests.integration.crash.groups.bed import GroupBed
from tests.integration.crash.groups.clients import MOMENTS, Client
from tests.integration.crash.jobs import Job
from tests.integration.crash.ledger import COMMITS, CONTENDED, Table, read_tables
from tests.integration.crash.testbed import WITHIN_S
from tests.integration.crash.work import Work
from tests.integration.sharding.queries.connecting import command

import primacy
from primacy.local.cluster import run_blocking
from primacy.local.shards import local_shards
from primacy.node.store.access import store_of
from primacy.sharding.sessions import open_session
from primacy.sharding.status import read_status
from primacy.sqlwire.shards import GUARD_MESSAGE

WORK = ("update", "delete", "rewrite", "drop", "index", "truncate", "savepoints", "contention")
STATEMENT_BYTES_MAX = 640 << 10
"""With the keys and quotes of its rows, a statement must stay below the limit of 1 MB."""
DECLARED_PER_ROUND = 4
"""Any further table of a round is unsharded."""
MOMENT_WITHIN_S = 15.0
MARKS = "marks"
"""A reference table, to which each load adds a row in the same transaction."""

_mark_keys = itertools.count(1)


class ShardJob(Job):
    def __init__(self, name: str, connection, bed: Shards) -> None:
        super().__init__(name, connection, bed.dialect, bed.ledger, bed.setup)
        self._marks = bed.marks
        self._is_postgresql = bed.server.startswith("postgresql")

    def load(self) -> None:
        statement, rows = self._insertion(*self._shape())
        with self._loading(rows):
            query(self._connection, statement)

    def client_load(self) -> None:
        if not self._is_postgresql:
            return self.load()
        _, rows = self._insertion(*self._shape())
        text = "".join(f"{key}\t{n}\t{body}\n" for key, n, body in rows)
        with self._loading(rows):
            self._connection.execute(f"COPY {self.name} (id, n, body) FROM STDIN", text.encode())
        return None

    def update(self) -> None:
        """PostgreSQL can also change rows by a schema change that leaves the schema as it is."""
        if not self._is_postgresql or self.rng.random() < 0.5:
            return super().update()
        rows = {key: (n + 1, *rest) for key, (n, *rest) in self._table.rows.items()}
        statement = f"ALTER TABLE {self.name} ALTER n TYPE BIGINT USING n + 1"
        return self._run([statement], replace(self._table, rows=rows))

    @contextmanager
    def _loading(self, rows: Sequence[tuple]) -> Iterator[None]:
        key, after = next(_mark_keys), self._with(rows)
        query(self._connection, "BEGIN")
        yield
        query(self._connection, f"INSERT INTO {MARKS} VALUES ({key}, 0, '')")
        self._marks[key] = self.name, after
        self._run(["COMMIT"], after)
        self._marks[key] = None

    def _insertion(self, count: int, row_bytes: int) -> tuple[str, list[tuple]]:
        _, rows = super()._insertion(count, row_bytes)
        return f"INSERT INTO {self.name} (id, n, body) VALUES {', '.join(map(repr, rows))}", rows


class ShardWork(Work):
    def _new_job(self, name: str, connection) -> Job:
        return ShardJob(name, connection, self._bed)


class Shards(GroupBed):
    """Clients choose among `nodes`, which here are the driver and PostgreSQL's gateway."""

    kind = "shards"
    nodes = ("driver", "driver", "gateway")

    def prepare(self) -> None:
        bytes_max = min(self.setup.statement_bytes_max, STATEMENT_BYTES_MAX)
        self.setup = replace(self.setup, work=WORK, statement_bytes_max=bytes_max)
        self.options = replace(self.options, backup=self.root / "archive")
        self.marks: dict[int, tuple[str, Table] | None] = {}
        """For a load with an unknown outcome, its table and what that has if it has committed."""
        self._clients: set[Client] = set()
        self.grow(2)
        self.group.start()
        self._urls = {"gateway": self.group.describe().get("postgres_url") or self.group.url}
        self._url = self.group.url
        self._declare(COMMITS, *CONTENDED)
        command(self.group, "table", MARKS, "--reference")
        with self.routed() as connection:
            query(connection, *self.dialect.create(COMMITS), *self.dialect.create(MARKS))
            contention.create(connection, indexes={})
        self.say(f"{self.server}, {self.setup}")

    def _declare(self, *tables: str) -> None:
        for name in tables:
            command(self.group, "table", name, "--key", "id", "--by", "hash")

    @contextmanager
    def routed(self, first: str = "", *, migrates: bool = False) -> Iterator[Client]:
        with closing(Client(self._urls.get(first, self._url), self.root)) as client:
            self._clients.add(client)
            try:
                yield client
            finally:
                self._clients.discard(client)

    def play(self, number: int) -> None:
        rng = random.Random(f"{self.setup.seed}/{number}")
        operation = self._draw_operation(rng)
        moment = "random" if operation else self._draw_moment(rng)
        self.say(f"round {number}: {' '.join(map(str, operation)) or 'a fault'} at {moment}")
        self._declare(*(f"t{number}_{each}" for each in range(DECLARED_PER_ROUND)))
        work = ShardWork(self, number)
        victims = self.draw_victims(rng)
        with work.running(), ExitStack() as commands:
            work.expects_errors = True  # Deadlocks and moves end transactions too.
            with work.busy():
                self.wait(work.has_loaded, "a bulk load is acknowledged")
                doomed = [self._begin(operation, commands, rng)] if operation else []
                self._await_moment(moment, rng)
                self._strike_all(victims, doomed, work, rng)
            self.recover(victims, rng)
            since_s = time.monotonic()
            self.wait(lambda: work.newest_sent_s > since_s, "writes resume")
            self.wait(self._have_jobs_ended, "the jobs end", 3 * WITHIN_S)
        self._finish_schema_change()
        if operation[:1] == ("add",):
            self.run("shard", *operation)
        self._check()

    def _draw_moment(self, rng: random.Random) -> str:
        has_all_moments = self.server.startswith(("mariadb", "mysql"))
        moments = [each for each in MOMENTS if has_all_moments or each != "half-changed"]
        return rng.choice(["random", *moments])

    def _draw_operation(self, rng: random.Random) -> tuple:
        members = self.group.members
        if rng.random() < 0.55:
            return ()
        if len(members) == 2 and rng.random() < 0.5:
            self.grow(3)
            (new := members["s3"]).start()
            return "add", "s3", new.config_path, *["--single-node"] * (len(new.nodes) == 1)
        ranges = command(self.group, "status", "--no-counts")["ranges"]
        source = rng.choice(sorted({each["shard"] for each in ranges}))
        target = rng.choice(sorted(members.keys() - {source}))
        kind = rng.choice(["split", "merge", "rebalance"])
        return (kind,) if kind == "rebalance" else (kind, source, "--to", target)

    def _begin(self, operation: tuple, commands: ExitStack, rng: random.Random):
        """A schema change can be a good reason to refuse it."""
        before = self._job_states().keys()
        process = commands.enter_context(self.command("shard", *operation))

        def has_begun() -> bool:
            return process.poll() is not None or bool(self._job_states().keys() - before)

        self.wait(has_begun, "the job begins")
        time.sleep(rng.uniform(0, 3))
        is_running = "running" in self._job_states().values()
        self.report.count("Moments reached" if is_running else "Moments missed", operation[0])
        return process

    def _await_moment(self, moment: str, rng: random.Random) -> None:
        if moment == "random":
            return time.sleep(rng.uniform(0, 1.5))
        (trap := self.root / f"trap-{moment}").touch()
        deadline_s = time.monotonic() + MOMENT_WITHIN_S
        while trap.exists() and time.monotonic() < deadline_s:
            time.sleep(0.005)
        trap.unlink(missing_ok=True)
        is_reached = (self.root / "reached").exists()
        return self.report.count("Moments reached" if is_reached else "Moments missed", moment)

    def _strike_all(self, victims: list[str], doomed: list, work: Work, rng: random.Random) -> None:
        """The clients and the mover die with the hosts, instead of them, or not at all."""
        chance = rng.random()
        if chance < 0.6:
            self.say("  the clients and commands are killed")
            self.report.count("Faults", "kill-clients")
            for each in (*doomed, *self._clients.copy()):
                each.kill()
        if chance > 0.2:
            self.strike(victims, sorted(set(work.under_way)), rng)
        (self.root / "reached").unlink(missing_ok=True)

    def _job_states(self) -> dict[str, str]:
        async def read() -> dict[str, str]:
            async with store_of(self.config) as store:
                return {each.id: each.state for each in (await read_status(store)).jobs}

        return run_blocking(read())

    def _have_jobs_ended(self) -> bool:
        states = set(self._job_states().values())
        assert "failed" not in states, "a job has failed"
        return not states & {"running", "interrupted"}

    def _finish_schema_change(self) -> None:
        """Follow the remedy. None of the work's statements may be left to the operator."""

        def is_finished() -> bool:
            report = json.loads(self.output_of(self.group.first, "shard", "schema").stdout)
            if not report.get("pending"):
                return "pending" in report
            self.report.count("Unfinished schema changes", report["pending"].split()[0])
            assert "does not show" not in report["remedy"], report
            if "--resume" in report["remedy"]:
                self.output_of(self.group.first, "shard", "schema", "--resume")
            else:
                with self.routed() as connection:
                    query(connection, report["pending"])
            return False

        self.wait(is_finished, "the schema change is finished")

    # ---- checks

    def _check(self) -> None:
        with ExitStack() as stack:
            members = self.group.members.values()
            shards = [stack.enter_context(open_session(each.url)) for each in members]
            self.wait(lambda: not any(it.prepared() for it in shards), "nothing is in doubt")
            with self.routed() as connection:
                copy = self._check_rows(connection, "on the shards")
            for name, table in copy.items():
                stored = sum(self._count(each, name) for each in shards)
                assert stored == len(table.rows), f"the shards store {stored} rows of {name}"
            marks = [sorted(each.query(f"SELECT id FROM {MARKS}")) for each in shards]
        assert all(each == marks[0] for each in marks), "the copies of a reference table differ"
        status = self.output_of(self.group.first, "shard", "status")
        assert not status.returncode, json.loads(status.stdout)["problems"]
        self.watch()

    def _count(self, shard, table: str) -> int:
        """A guard refuses to read an unsharded table on the shards that do not hold it."""
        try:
            return shard.query(f"SELECT count(*) FROM {table}")[0][0]
        except primacy.Error as error:
            if GUARD_MESSAGE.format("") not in str(error):
                raise
            return 0

    def _check_rows(self, connection, where: str) -> dict[str, Table]:
        copy = read_tables(connection, self.dialect)
        present = copy.pop(MARKS).rows.keys()
        for key, unknown in list(self.marks.items()):
            if unknown is not None and copy.get(unknown[0]) != unknown[1]:
                del self.marks[key]
        self.marks.update(dict.fromkeys(self.marks))
        torn = present ^ self.marks.keys()
        assert not torn, f"{where}, the loads {torn} are lost or torn"
        self.ledger.decide(copy)
        differences = list(self.ledger.differences(copy))
        assert not differences, f"{where}, {'; '.join(differences)}"
        contention.check(connection, self.dialect, self.ledger, where, indexes={})
        return copy

    def finish(self) -> None:
        """The archives alone give the same data."""
        self.say("restoring the archives")
        self.run("backup", "create")
        self.stop()
        # A later point may not have reached the archives. The rows are checked in any case.
        self.run("restore", self.root / "archive", "-o", self.root / "restored", "--accept-loss")
        options = {"engine": self.options.engine, "settings": self.options.settings, "nodes": 1}
        with (
            warnings.catch_warnings(action="ignore"),  # About settings that an import leaves out.
            local_shards(
                len(self.group.members),
                directory=self.root / "check",
                source=self.root / "restored",
                **options,
            ) as restored,
            closing(primacy.connect(restored.url, autocommit=True)) as connection,
        ):
            self._check_rows(connection, "in the restored database")
        self.report.count("Checks passed", "restore")
