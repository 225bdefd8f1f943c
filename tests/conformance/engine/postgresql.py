"""Five PostgreSQL nodes for the conformance suite."""

import asyncio
import subprocess
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import replace

import msgspec
import psycopg
from tests.conformance.engine.harness import MEMBERS, SPARES, A, Answer, Rubbish
from tests.ports import free_ports

from primacy import telemetry
from primacy.clock import SystemClock
from primacy.engines.directory import MARK_NAME, Mark, new_incarnation
from primacy.engines.postgresql.connection import Pool
from primacy.engines.postgresql.engine import PostgresEngine
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.errors import Unavailable
from primacy.model import Address, Position

TABLE = "public.t"
NODES = (*MEMBERS, *SPARES)
PATIENT_S, IMPATIENT_S = 30.0, 1.0
PARAMETERS = {"shared_buffers": "8MB", "dynamic_shared_memory_type": "mmap", "autovacuum": False}


class PostgresHarness:
    """Implements `Harness`."""

    observed_within_s = 2 * IMPATIENT_S

    def __init__(self, root, bin_dir=""):
        ports = free_ports(len(NODES))
        peers = {node: Address("127.0.0.1", port) for node, port in zip(NODES, ports, strict=True)}
        self.settings = {
            node: PostgresSettings(
                cluster="suite",
                node=node,
                peers=peers,
                state_dir=root / node,
                secret=b"test",
                bin_dir=bin_dir,
                initdb_options=("--wal-segsize=1", "--no-sync"),
                parameters=dict(PARAMETERS),
                health_s=PATIENT_S,
            )
            for node in NODES
        }
        self._template, self._rubbish = root / "template", Rubbish(root)
        self._engines, self._serving = {}, {}
        for node in NODES:
            self.restart_agent(node)

    async def make_template(self):
        await self.engine(A).initialise()
        self.data(A).rename(self._template)
        await self.wipe(A)

    def engine(self, node):
        return self._engines[node]

    def restart_agent(self, node):
        async def serve(engine):
            async with engine.serve():
                await asyncio.Event().wait()

        if node in self._serving:
            self._serving[node].cancel()
            self.engine(node).server.close_connections()
            if guardian := self.engine(node).guardian:
                guardian.detach()
        self._engines[node] = PostgresEngine(self.settings[node], SystemClock(), telemetry.ignore)
        self._serving[node] = asyncio.create_task(serve(self.engine(node)))

    def be_patient(self, node, *, is_patient):
        health_s = PATIENT_S if is_patient else IMPATIENT_S
        self.settings[node] = replace(self.settings[node], health_s=health_s)

    async def make(self, node):
        self.engine(node).server.make_directories()
        await asyncio.to_thread(
            subprocess.check_call, ["cp", "-a", self._template, self.data(node)]
        )
        mark = Mark(engine="postgresql", cluster="suite", node=node, incarnation=new_incarnation())
        (self.data(node) / MARK_NAME).write_bytes(msgspec.json.encode(mark))
        await self.engine(node).attach()

    async def wipe(self, node):
        await self.engine(node).kill()
        self.settings[node].page.unlink(missing_ok=True)
        if self.root(node).exists():
            await self._rubbish.throw(self.root(node))
        self.restart_agent(node)

    def root(self, node):
        return self.settings[node].layout.root

    def data(self, node):
        return self.settings[node].layout.data

    def pid(self, node):
        return self.engine(node).guardian.database.name.pid

    async def publish_more(self, node, count):
        seals = self.engine(node).server.seals
        said = seals.notes.published
        seals.note(published=Position(said.epoch, said.sequence + count))

    def serving(self, _node):
        return nullcontext()

    @asynccontextmanager
    async def applier_held(self, node):
        await self.sql(node, "SELECT pg_wal_replay_pause()")
        while await self.sql(node, "SELECT pg_get_wal_replay_pause_state()") != "paused":
            await asyncio.sleep(0.01)
        try:
            yield
        finally:
            with suppress(Unavailable):
                await self.sql(node, "SELECT pg_wal_replay_resume()")

    async def sql(self, node, statement):
        return await self.engine(node).server.sql.value(statement, within_s=PATIENT_S)

    async def define(self, node):
        await self.change(node, "CREATE ROLE app LOGIN PASSWORD 'app'")
        await self.change(node, "CREATE TABLE {t} (id bigint PRIMARY KEY); GRANT ALL ON {t} TO app")

    async def change(self, node, statement):
        await self.sql(node, statement.format(t=TABLE))

    def login(self, node):
        return self.settings[node].login(node) | {"user": "app", "password": "app", "options": ""}

    async def write(self, node, row, *, within_s):
        with suppress(Unavailable, TimeoutError):  # The tests are faster than the periodic task.
            async with asyncio.timeout(within_s):
                await self.engine(node).upkeep.checkpoint_new_timeline()
        pool = Pool(lambda: nullcontext(self.login(node)))
        is_applied = self.engine(node).server.role.ack_on == "applied"
        level, is_sent = "remote_apply" if is_applied else "on", False
        try:
            await pool.value(f"SET synchronous_commit = {level}", within_s=within_s)
            is_sent = True
            await pool.value(f"INSERT INTO {TABLE} VALUES ({row})", within_s=within_s)
        except Unavailable as error:
            is_refused = isinstance(error.__cause__, psycopg.errors.ReadOnlySqlTransaction)
            return Answer.UNKNOWN if is_sent and not is_refused else Answer.REFUSED
        finally:
            pool.close()
        return Answer.ACKNOWLEDGED

    async def read(self, node):
        return await self.sql(node, f"SELECT array_agg(id ORDER BY id) FROM {TABLE}") or []

    async def close(self):
        for node in NODES:
            await self.wipe(node)
            self._serving[node].cancel()
        await asyncio.wait(self._serving.values())
        await self._rubbish.gone()
