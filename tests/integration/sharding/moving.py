"""A sharded database whose move jobs a test runs step by step."""

import asyncio
import contextlib
import io
import json
from dataclasses import replace

import pytest

import primacy
from primacy.cli.main import exit_code_of
from primacy.clock import SystemClock
from primacy.coordination.jobs import Jobs
from primacy.sharding.map.storage import read_map
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.moves.job import GROUP, KIND, MoveJobs
from primacy.sharding.moves.planner import Planner
from primacy.sharding.sessions import open_session


class Database:
    def __init__(self, group, engine):
        self.group, self.engine, self.url = group, engine, ShardedUrl.parse(group.url)
        self.connection = self.connect()
        self._sessions = {}

    def close(self):
        for each in (self.connection, *self._sessions.values()):
            each.close()

    def _session(self, shard, purpose):
        if (shard, purpose) not in self._sessions:
            self._sessions[shard, purpose] = open_session(self.group.members[shard].url)
        return self._sessions[shard, purpose]

    def connect(self):
        return primacy.connect(self.url.render(), isolation_level=None)

    def sql(self, text):
        cursor = self.connection.execute(text)
        return cursor.fetchall() if cursor.description else None

    def on(self, shard, text):
        return list(self._session(shard, "application").execute(text).rows)

    def run(self, line, code=0):
        arguments = [*line.split(), "--json", "--config", str(self.group.first.config_path)]
        with (
            contextlib.redirect_stdout(io.StringIO()) as out,
            contextlib.redirect_stderr(io.StringIO()) as errors,
        ):
            assert exit_code_of(arguments) == code, errors.getvalue() or out.getvalue()
        return errors.getvalue() if code else json.loads(out.getvalue())

    def with_store(self, work):
        async def run():
            async with primacy.open_store(self.url.store) as store:
                return await work(store)

        return asyncio.run(run())

    def create(self, name, rows=20):
        """A table with ranges of its own, all on s1."""
        self.run(f"shard table {name} --key {name}_id --by range")
        self.sql(f"CREATE TABLE {name} ({name}_id int PRIMARY KEY, v int)")
        self.sql(f"INSERT INTO {name} VALUES " + ",".join(f"({n}, 0)" for n in range(rows)))

    def split_job(self, table):
        planner = Planner(self.with_store(read_map), lambda _: [], table)
        planner.split("s1", "s2", "10")
        # Without auto_resume, so that the agent does not compete with the test.
        arguments = KIND, "Split", {"moves": planner.moves, "max_pause_s": 2}
        return self.with_store(
            lambda store: Jobs(store, SystemClock()).create(*arguments, group=GROUP)
        )

    def crash_after(self, job, name):
        """Run the job through the named step, but fail before that is recorded."""

        async def run(store):
            steps = {step.name: step for step in MoveJobs(store, self.url).steps(job)}

            async def crash(job_run):
                await steps[name].run(job_run)
                raise InterruptedError

            changed = steps | {name: replace(steps[name], run=crash)}
            await Jobs(store, SystemClock()).run(job.id, list(changed.values()))

        with pytest.raises(InterruptedError):
            self.with_store(run)

    def stored(self, table):
        """The row count on each shard, which must hold nothing else of a move."""
        for shard in self.group.members:
            assert rows_of(self._session(shard, "mover")).leftovers() == []
        return [self.on(each, f"SELECT count(*) FROM {table}")[0][0] for each in self.group.members]
